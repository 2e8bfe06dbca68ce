#!/bin/sh
# Runs a command in mount and PID namespaces of its own, with a temporary directory of its own and without standard input.
#
#   tests/contain.sh COMMAND [ARGS...]
#
# Invariant: when the command exits, or when this script or its parent is killed by any signal, none of the command's processes and mounts
# remain. Otherwise, a process that waits for a stopped FUSE daemon would survive even SIGKILL, and block every pipe that it has open.
#
# The script runs as three processes: the caller's child, which only waits; PID 1 of the namespace, which cleans up; and the command. PID 1
# never accesses a FUSE mount, and has its own session, so that it outlives a SIGKILL of the caller's process group.
set -u
CAP_SYS_ADMIN=21

can_create_namespaces() {
    while read -r key value; do
        [ "$key" != CapEff: ] || return $((!(0x$value >> CAP_SYS_ADMIN & 1)))
    done </proc/self/status
}

# Sets $connections to the numbers of the FUSE connections that are mounted in this namespace.
find_fuse_connections() {
    connections=$(awk '/ - fuse(blk)?[. ]/ { sub(/.*:/, "", $3); printf " %s ", $3 }' /proc/self/mountinfo)
}

# A copy of a mount would keep its daemon running after the volume is unmounted outside. The mount that holds this tree must stay.
drop_inherited_luna_mounts() {
    awk '/ - fuse\.luna/ { gsub(/\\/, "&0", $5); print $5 }' /proc/self/mountinfo | while read -r escaped; do
        mount_point=$(printf '%b' "$escaped")
        case $PWD/ in "$mount_point"/*) ;; *) umount -qilcn "$mount_point" ;; esac
    done
}

# Killing the daemons is not enough if a test is its own daemon: its waiting thread keeps /dev/fuse open.
abort_own_fuse_connections() {
    find_fuse_connections
    for connection in $connections; do
        case $inherited_connections in *" $connection "*) continue ;; esac
        [ -d "/sys/fs/fuse/connections/$connection" ] || mount -n -t fusectl none /sys/fs/fuse/connections
        echo 1 >"/sys/fs/fuse/connections/$connection/abort"
    done
}

# Loop devices belong to no namespace.
detach_own_loop_devices() {
    for attribute in /sys/block/loop*/loop/backing_file; do
        read -r backing_file <"$attribute" || continue
        device=${attribute#/sys/block/}
        case $backing_file in "$TMPDIR"/*) losetup --detach "/dev/${device%%/*}" ;; esac
    done
}

# Without device-mapper, an attached image is a loop device whose size limit names its daemon's PID namespace (sys/src/bare_loop.rs).
detach_own_images() {
    namespace=$(($(stat -L -c %i /proc/self/ns/pid) % 2048))
    for link in /dev/mapper/luna-*; do
        device=$(readlink "$link") || continue
        read -r mark <"/sys/block/${device##*/}/loop/sizelimit" || continue
        [ $(((((mark - 5600000000000000000) >> 22) - 4096) >> 20)) != $namespace ] || { rm "$link" && losetup --detach "$device"; }
    done
}

# A test that has failed or was interrupted leaves its logs in the temporary directory, which is then kept.
clean_up() {
    trap '' TERM
    kill -KILL -1
    abort_own_fuse_connections
    detach_own_loop_devices
    detach_own_images
    rmdir "$TMPDIR"
} 2>/dev/null

run_as_init() {
    [ $$ = 1 ] || exit 2
    trap 'exit 143' TERM
    [ -d /run/luna ] && [ -d /run/netns ] || mkdir -p /run/luna /run/netns || exit
    mount -n -t proc proc /proc || exit
    # Tests, Luna and faketime put process IDs into names, and these are now unique only within the namespace.
    mount -n -t tmpfs -o mode=755 none /run/luna || exit
    mount -n -t tmpfs -o mode=755 none /run/netns || exit
    # A tree or temporary directory in /dev/shm must stay visible.
    case :$PWD:${TMPDIR:-} in *:/dev/shm*) ;; *) mount -n -t tmpfs -o size=100% none /dev/shm || exit ;; esac
    # The name is short, because the path of a Unix socket has at most 107 bytes.
    TMPDIR=$(mktemp -d -t ltXXXX) || exit
    chmod 1777 "$TMPDIR"
    export TMPDIR TMUX_TMPDIR="$TMPDIR"
    find_fuse_connections
    [ -z "$connections" ] || { drop_inherited_luna_mounts; find_fuse_connections; }
    inherited_connections=$connections
    trap clean_up EXIT
    # The shell makes its background jobs ignore these two signals.
    env --default-signal=INT,QUIT "$@" &
    wait $!
}

# The first child after unshare(2) becomes PID 1.
wait_for_init() {
    setsid setpriv --pdeathsig TERM "$0" --init "$@" &
    trap 'kill -TERM $!; wait $!; exit' HUP INT QUIT TERM
    wait $!
}

case ${1:-} in
'' | -h | --help)
    echo "usage: tests/contain.sh COMMAND [ARGS...]" >&2
    exit 2
    ;;
--init) shift && run_as_init "$@" ;;
--wait) shift && wait_for_init "$@" ;;
*)
    # Without this capability, the tests that need root fail or are skipped, and the others must still run.
    can_create_namespaces || exec "$@"
    exec setpriv --pdeathsig KILL unshare --mount --pid --propagation private "$0" --wait "$@"
    ;;
esac
