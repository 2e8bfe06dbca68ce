#!/bin/bash
# Runs the node with the number $1: a Luna mount, containerd, and the kubelet, which takes over this process.
# Only cluster.sh may call this, in new mount and UTS namespaces. A test boots the node again in the same mount namespace.
set -euo pipefail
: "${CGROUPS:?start the cluster with tests/kubernetes/run.sh}"
# shellcheck source=tests/kubernetes/wait.sh
. "$HERE/wait.sh"
name=node$1
address=192.0.2.$1
pod_network=198.51.100.$(($1 * 64))/26

hostname "$name"
ip address replace "$address/32" dev lo
if [ ! -e "$WORK/$name.has-booted" ]; then
    touch "$WORK/$name.has-booted"
    for dir in /var/lib /var/log; do
        mount -t tmpfs -o mode=755 tmpfs $dir
    done
fi
mount -t tmpfs -o mode=755 tmpfs /run
mount --make-rshared /
mkdir -p /var/lib/luna/mounts/vms /run/cni "$LOGS/$name-pods"
luna mount "$LUN" /var/lib/luna/mounts/vms --listen "$address:0" --log "$LOGS/$name-luna.log"

cat >/run/cni/pods.conflist <<END
{
  "cniVersion": "0.4.0",
  "name": "pods",
  "plugins": [{
    "type": "ptp",
    "ipam": {"type": "host-local", "subnet": "$pod_network", "routes": [{"dst": "192.0.2.0/24"}, {"dst": "198.51.100.0/24"}]}
  }]
}
END
cat >/run/containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]

[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/toolbox:test"
restrict_oom_score_adj = true
disable_apparmor = true
device_ownership_from_security_context = true
cni.bin_dir = "$TOOLS/debian/usr/lib/cni"
cni.conf_dir = "/run/cni"
END
cat >/run/kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
podLogsDir: $LOGS/$name-pods
volumePluginDir: /run/flex
syncFrequency: 10s
# No pod resolves names, but without a server, each would get warnings.
clusterDNS: [$address]
# Only the cluster's network namespace can reach this server.
address: $address
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
healthzPort: 0
# The kubelet shares the host, and must not manage its resources.
protectKernelDefaults: true
failSwapOn: false
oomScoreAdj: 0
cgroupsPerQOS: false
enforceNodeAllocatable: []
localStorageCapacityIsolation: false
makeIPTablesUtilChains: false
evictionHard: {memory.available: 1Mi}
END

containerd --config /run/containerd.toml &>>"$LOGS/$name-containerd.log" &
wait_until ctr version
for archive in "$WORK"/images/*.tar; do
    ctr --namespace k8s.io images import "$archive"
done
exec kubelet --config /run/kubelet.yaml --kubeconfig "$KUBECONFIG" --node-ip "$address"
