#!/bin/bash
# Starts a Kubernetes cluster in namespaces of its own, runs the tests or another command in it, and removes it.
#
#   tests/kubernetes/run.sh [-k PATTERN]          all tests, or those whose names contain PATTERN
#   tests/kubernetes/run.sh --exec COMMAND...     a command instead of the tests
#
# Cgroups and loop devices outlive namespaces, so this script removes them. It finds its loop devices by $RUN_ID in the paths of their images.
set -euo pipefail
shopt -s nullglob
HERE=$(dirname "$(realpath "$0")")
TREE=$(realpath "$HERE/../..")
TOOLS=$TREE/target/kubernetes
LOGS=${LOGS:-$TREE/target/kubernetes-logs}
LUNA_BIN=$(realpath -m "${LUNA_BIN:-$TREE/target/debug/luna}")
LUNA_CSI_BIN=$(realpath -m "${LUNA_CSI_BIN:-$TREE/target/debug/luna-csi}")
cgroups=()
cluster=

fail() {
    echo "test-kubernetes: $*" >&2
    exit 1
}

check_prerequisites() {
    local file
    [ "$(id -u)" = 0 ] || fail "the kubelets need root; run this with sudo"
    [ -e /sys/fs/cgroup/memory/tasks ] ||
        fail "this host has no cgroup v1, which only the test needs; boot Debian 12 with systemd.unified_cgroup_hierarchy=0"
    for file in "$TOOLS/complete" "$TREE/target/guest/modules" "$LUNA_BIN" "$LUNA_CSI_BIN"; do
        [ -e "$file" ] || fail "$file is missing; run 'make test-kubernetes'"
    done
}

create_cgroups() {
    local controllers
    local path
    local dir
    while IFS=: read -r _ controllers path; do
        [ -n "$controllers" ] || continue
        dir=/sys/fs/cgroup/${controllers#name=}${path%/}/$RUN_ID
        mkdir "$dir"
        cgroups+=("$dir")
        [ "$controllers" != cpuset ] || cp "$dir"/../cpuset.{cpus,mems} "$dir"
    done </proc/self/cgroup
}

# The kubelet keeps each block volume open with a loop device of its own, which must go first.
detach_loop_device() {
    local upper
    for upper in $(losetup --noheadings --output NAME --associated "$1"); do
        detach_loop_device "$upper"
    done
    # A device that clears itself may be gone by now, and its number may have a new owner.
    [ "$(cat "/sys/block/${1#/dev/}/loop/autoclear" 2>/dev/null)" != 0 ] || losetup --detach "$1"
}

clean_up() {
    local attribute
    set +e
    [ -z "$cluster" ] || { kill "$cluster"; wait "$cluster"; }
    for attribute in /sys/block/loop*/loop/backing_file; do
        ! grep -qs "$RUN_ID" "$attribute" || detach_loop_device "/dev/$(cut -d / -f 4 <<<"$attribute")"
    done
    [ ${#cgroups[@]} = 0 ] || find "${cgroups[@]}" -depth -type d -exec rmdir {} +
    rm -rf "$WORK"
}

# The environment is emptied, so that no proxy, kubeconfig or credential of the caller reaches the cluster.
run_cluster() {
    local dir
    for dir in "${cgroups[@]}"; do
        echo $BASHPID >"$dir/cgroup.procs"
    done
    exec env -i PATH="$WORK/bin:$TOOLS/bin:$PATH" HOME="$WORK" TMPDIR="$WORK" \
        PYTHONPATH="$HERE:$TREE/tests/csi:$TREE/target/grpcio" PYTHONDONTWRITEBYTECODE=1 \
        HERE="$HERE" TREE="$TREE" TOOLS="$TOOLS" WORK="$WORK" LOGS="$LOGS" RUN_ID="$RUN_ID" CGROUPS="${cgroups[*]}" \
        timeout --verbose --kill-after 30 "${LIMIT_SECONDS:-2700}" unshare --net --cgroup --uts --ipc "$TREE/tests/contain.sh" "$HERE/cluster.sh" "$@"
}

if [ "${1:-}" = --exec ]; then
    command=("${@:2}")
else
    command=(python3 "$HERE/main.py" "$@")
fi
check_prerequisites
RUN_ID=luna-$(openssl rand -hex 4)
LOGS=$(realpath -m "$LOGS/$RUN_ID")
WORK=$(mktemp -d -t luna-kube.XXXX)
trap clean_up EXIT
mkdir -p "$LOGS" "$WORK/bin"
# A build must not replace the daemon before the test restarts it.
cp "$LUNA_BIN" "$WORK/bin/luna"
ln -s "$(python3 -c 'import sys; print(sys.executable)')" "$WORK/bin/python3"
"$HERE/images.sh" "$LUNA_CSI_BIN" "$WORK/images"
create_cgroups
echo "test-kubernetes: starting the cluster; its logs are in $LOGS"
run_cluster "${command[@]}" &
cluster=$!
status=0
wait $cluster || status=$?
cluster=
[ $status = 0 ] || fail "failed with status $status; the logs are in $LOGS"
