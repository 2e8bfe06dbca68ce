#!/bin/bash
# Starts a LUN, the control plane and two nodes, and then runs its arguments as a command. Only run.sh may call this, in new namespaces.
#
# The cluster has no route out, and cannot change the host's root file system or sysctls. Its addresses are reserved for documentation.
set -euo pipefail
: "${CGROUPS:?start the cluster with tests/kubernetes/run.sh}"
# shellcheck source=tests/kubernetes/wait.sh
. "$HERE/wait.sh"
# The API server listens on the address of its own service, so pods reach it without kube-proxy.
SERVICE_NETWORK=192.0.2.128/25
API_ADDRESS=192.0.2.129
export KUBECONFIG=$WORK/kubeconfig
export LUN="nbd+unix:///lun?socket=$WORK/lun.sock"

show_only_own_cgroups() {
    local dir
    local controllers
    mount --mkdir -t tmpfs none cgroup
    for dir in $CGROUPS; do
        controllers=$(cut -d / -f 5 <<<"$dir")
        mount --mkdir --bind "$dir" "cgroup/$controllers"
    done
    find /sys/fs/cgroup -maxdepth 1 -type l -exec cp -P {} cgroup \;
    umount --recursive /sys/fs/cgroup
    mount --move cgroup /sys/fs/cgroup
}

# The kubelet insists on these values, and would set them for the whole host. It gets plain files instead.
mask_sysctls() {
    local setting
    mount -o bind,ro /proc/sys /proc/sys
    mount --bind /proc/sys/net /proc/sys/net
    mount -o remount,bind,rw /proc/sys/net
    mkdir sysctl
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        echo "${setting#*=}" >"sysctl/${setting##*/}"
        mount --bind "sysctl/${setting##*/}" "/proc/sys/${setting%=*}"
    done
}

isolate() {
    mount --bind "$WORK" "$WORK"
    mount --bind "$LOGS" "$LOGS"
    cd "$WORK"
    show_only_own_cgroups
    mask_sysctls
    touch resolv.conf
    mount --bind resolv.conf /etc/resolv.conf
    mount -o remount,bind,ro /
    hostname localhost
    ip link set lo up
    ip address add $API_ADDRESS/32 dev lo
}

create_credentials() {
    local token
    local new_certificate=(openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes)
    "${new_certificate[@]}" -keyout ca.key -out ca.crt -subj /CN=ca
    "${new_certificate[@]}" -keyout api.key -out api.crt -subj /CN=api -CA ca.crt -CAkey ca.key \
        -addext subjectAltName=IP:$API_ADDRESS -addext basicConstraints=CA:FALSE
    token=$(openssl rand -hex 16)
    echo "$token,admin,1,system:masters" >tokens.csv
    kubectl config set-cluster test --server https://$API_ADDRESS --certificate-authority ca.crt
    kubectl config set-credentials test --token "$token"
    kubectl config set-context test --cluster test --user test --namespace "$RUN_ID"
    kubectl config use-context test
}

start_control_plane() {
    local controllers=attachdetach,daemonset,deployment,garbagecollector,job,nodelifecycle,persistentvolume-binder,persistentvolume-expander
    controllers+=,pv-protection,pvc-protection,replicaset,root-ca-cert-publisher,serviceaccount
    # These two act on the out-of-service taint.
    controllers+=,podgc,taint-eviction-controller
    mount --mkdir -t tmpfs -o mode=700 none etcd
    etcd --data-dir etcd &>"$LOGS/etcd.log" &
    kube-apiserver --etcd-servers http://127.0.0.1:2379 --bind-address $API_ADDRESS --advertise-address $API_ADDRESS --secure-port 443 \
        --tls-cert-file api.crt --tls-private-key-file api.key --token-auth-file tokens.csv --authorization-mode RBAC \
        --service-account-key-file api.crt --service-account-signing-key-file api.key --service-account-issuer https://$API_ADDRESS \
        --service-cluster-ip-range $SERVICE_NETWORK --kubelet-preferred-address-types InternalIP --allow-privileged &>"$LOGS/api-server.log" &
    wait_until kubectl get --raw /readyz
    kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 --root-ca-file ca.crt \
        --flex-volume-plugin-dir "$WORK/flex" --controllers $controllers &>"$LOGS/controller-manager.log" &
    kube-scheduler --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 &>"$LOGS/scheduler.log" &
    kubectl create namespace "$RUN_ID" >/dev/null
}

create_volume() {
    truncate --size 8G lun.img
    luna serve lun.img --socket "$WORK/lun.sock" --export lun &>"$LOGS/lun.log" &
    wait_until test -S lun.sock
    luna mkfs "$LUN" --label vms --yes >"$LOGS/mkfs.log"
}

isolate
create_credentials &>"$LOGS/credentials.log"
create_volume
start_control_plane
for number in 1 2; do
    # The namespace must outlive the daemon. As its last process, a killed daemon would unmount the claims, and wait forever for itself.
    touch node$number.namespace
    unshare --mount=node$number.namespace --uts "$HERE/node.sh" $number &>"$LOGS/node$number.log" &
    echo $! >node$number.pid
done
wait_until kubectl wait --for condition=Ready node/node1 node/node2
wait_until kubectl get serviceaccount default
echo "test-kubernetes: both nodes are ready after $SECONDS s"
trap 'kubectl get events --all-namespaces &>"$LOGS/events.log"' EXIT
"$@"
