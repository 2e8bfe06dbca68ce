#!/bin/bash
# Runs some tests of fstests on a new pair of volumes. run.sh starts it as the first process of new mount, network and PID namespaces.
#
#   job.sh FSTESTS LUNS RESULTS TEST...
#
# Invariant: the fstests tree, the programs and the kernel settings of the host stay unchanged. The exit status says whether check reached its end
# and both volumes are consistent; run.sh judges the outcomes of the tests.
set -euo pipefail
[ $$ = 1 ] || { echo "job.sh changes the mounts of its namespace; start it through run.sh" >&2; exit 2; }
here=$(dirname "$(realpath "$0")")
tree=$1
luns=$2
results=$3
shift 3
# The name of the run is part of the path, so that run.sh recognizes the loop devices of its tests.
export LUNA_JOB_DIR
LUNA_JOB_DIR=/run/$(basename "$(dirname "$luns")")

# This copy of the mount table would keep the FUSE mounts and loop devices of other programs busy.
detach_foreign_mounts() {
    local target
    findmnt --raw --noheadings --output FSTYPE,SOURCE,TARGET | awk '$1 ~ /^fuse(\.|blk|$)/ || $2 ~ /^\/dev\/loop/ { print $3 }' | sort -r |
        while read -r target; do
            target=$(printf '%b' "$target")
            case "$here/ $tree/ $luns/ $results/ $(realpath "$LUNA_BIN")" in *"${target%/}/"*) continue ;; esac
            umount --internal-only --lazy --no-canonicalize --no-mtab "$target" 2>/dev/null || true
        done
}

# The tests run as several users, who must all reach the tree. The job has its own /run, so that the control sockets of Luna are private too.
make_directories() {
    mount --no-mtab -t tmpfs -o mode=755 none /run
    mkdir -p "$LUNA_JOB_DIR"/{source,changes/{common,src},overlay,fstests,luns,results,sbin,bin,tmp,test,scratch}
    touch "$HOST_OPTIONS"
    chmod 1777 "$LUNA_JOB_DIR/tmp"
    mount --bind "$tree" "$LUNA_JOB_DIR/source"
    mount --bind "$luns" "$LUNA_JOB_DIR/luns"
    mount --bind "$results" "$LUNA_JOB_DIR/results"
    cp "$here"/{hooks.sh,volumes.sh,drop_caches.py} "$LUNA_JOB_DIR"
}

# The changes are made in an overlay of the tree.
adapt_tree() {
    local changes=$LUNA_JOB_DIR/changes
    { cat "$tree/common/rc" && echo ". $LUNA_JOB_DIR/hooks.sh"; } >"$changes/common/rc"
    # FUSE cannot report STATX_DIOALIGN, so this program would guess the page size, and the tests of direct I/O within a block would not run.
    printf '#!/bin/sh\necho 512\n' >"$changes/src/min_dio_alignment"
    chmod +x "$changes/src/min_dio_alignment"
    mount -t overlay -o "lowerdir=$LUNA_JOB_DIR/source,upperdir=$changes,workdir=$LUNA_JOB_DIR/overlay" none "$LUNA_JOB_DIR/fstests"
}

install_helpers() {
    local sbin=$LUNA_JOB_DIR/sbin
    local name
    cp "$LUNA_BIN" "$sbin/luna"
    for name in mount.luna umount.fuse.luna; do ln -s luna "$sbin/$name"; done
    # fstests mounts with the type fuse or fuse.luna. It expects set-user-ID bits and device nodes to work, unless a test turns them off.
    cat >"$sbin/mount.fuse" <<END
#!/bin/sh
exec mount.luna -o "suid,dev,name=fstests,listen=127.0.0.1:0,log=$LUNA_JOB_DIR/results/luna.log" "\$@"
END
    chmod +x "$sbin/mount.fuse"
    ln -s mount.fuse "$sbin/mount.fuse.luna"
    mount -t overlay -o "lowerdir=$sbin:$(realpath /sbin)" none /sbin
    # fstests uses extensions of GNU awk.
    ln -s "$(command -v gawk)" "$LUNA_JOB_DIR/bin/awk"
    PATH=$LUNA_JOB_DIR/bin:$PATH
}

# Some tests change sysctls or take CPUs offline, and many drop the caches of the whole host.
protect_host() {
    local path
    for path in /proc/sys /sys; do mount --rbind -o ro "$path" "$path"; done
    touch "$LUNA_JOB_DIR/drop_caches"
    mount --bind "$LUNA_JOB_DIR/drop_caches" /proc/sys/vm/drop_caches
    python3 "$LUNA_JOB_DIR/drop_caches.py" "$LUNA_JOB_DIR/drop_caches" "$TEST_DIR" "$SCRATCH_MNT" &
    cache_dropper=$!
}

export FSTYP=fuse
export FUSE_SUBTYP=.luna
export TEST_DEV=nbd://127.0.0.1:10811/test
export TEST_DIR=$LUNA_JOB_DIR/test
export SCRATCH_DEV=nbd://127.0.0.1:10810/scratch
export SCRATCH_MNT=$LUNA_JOB_DIR/scratch
export RESULT_BASE=$LUNA_JOB_DIR/results
# Unless this is a regular file, fstests looks for another configuration, and would overwrite the devices that it names.
export HOST_OPTIONS=$LUNA_JOB_DIR/empty.config

umask 022
ip link set lo up
detach_foreign_mounts
make_directories
adapt_tree
install_helpers
protect_host
export TMPDIR=$LUNA_JOB_DIR/tmp
# shellcheck source=tests/fstests/volumes.sh
. "$LUNA_JOB_DIR/volumes.sh"
make_volume "$TEST_DEV" >/dev/null
make_volume "$SCRATCH_DEV" >/dev/null

cd "$LUNA_JOB_DIR/fstests"
# Whole lines keep the output of concurrent jobs readable. check fails even if all failures are expected.
./check "$@" 2>&1 | tee "$RESULT_BASE/output" | grep --line-buffered '^generic/' || true
if ! grep -q '^Ran:' "$RESULT_BASE/output" || grep -q '^Interrupted!' "$RESULT_BASE/output"; then
    tail "$RESULT_BASE/output" >&2
    exit 1
fi
kill "$cache_dropper"
for lun in "$TEST_DEV" "$SCRATCH_DEV"; do luna fsck -n "$lun" 2>&1 | tee -a "$RESULT_BASE/fsck.log"; done
