#!/bin/bash
# Puts the programs of the test cluster into target/kubernetes. Nothing is installed, so no service starts. tests/setup.sh calls this.
set -euo pipefail
cd "$(dirname "$0")/../.."
# Later kubelets refuse cgroup v1 by default.
KUBERNETES_VERSION=1.34.3
HELM_VERSION=4.2.0
tools=$PWD/target/kubernetes

if ! command -v micromamba >/dev/null; then
    echo "setup: Kubernetes and Helm come from conda-forge, but micromamba is missing; put it on PATH (https://mamba.readthedocs.io)" >&2
    exit 1
fi
rm -rf "$tools"
mkdir -p "$tools/debian"
cd "$tools"
micromamba create -q -y -p "$tools/conda" --override-channels -c conda-forge \
    kubernetes-{client,node,server}=$KUBERNETES_VERSION kubernetes-helm=$HELM_VERSION

# The Debian release determines these versions, because its archive drops those that an update has replaced.
download() { apt-get -qq -o APT::Sandbox::User=root download containerd containernetworking-plugins etcd-server runc; }
download || { apt-get -qq update && download; }
for package in *.deb; do
    dpkg -x "$package" debian
    rm "$package"
done

mkdir bin
ln -sr conda/bin/{helm,kubectl,kubelet,kube-apiserver,kube-controller-manager,kube-scheduler} bin
ln -sr debian/usr/bin/{containerd,containerd-shim-runc-v2,ctr,etcd} debian/usr/sbin/runc bin
touch complete
