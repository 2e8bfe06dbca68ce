#!/bin/bash
# Shows that a host which is only busy is not evicted. Three hosts work on a slow LUN, while other programs take all processors, and more
# memory than there is. Run it as root; `make busy` does.
#
#   LUNA_BIN=path/to/luna tests/busy.sh [MINUTES]
#
# The hosts and these programs are in a control group with little memory, and swap to a file of this script. The server of the LUN stays outside,
# as an array would. The exit status is 0 only if no host was evicted, no program got an error or wrong data, and the machine did swap.
set -euo pipefail
seconds=$((${1:-60} * 60))
luna=${LUNA_BIN:?the path of luna}
hosts=(a b c)
memory_mib=1024

dir=$(mktemp -d /var/tmp/luna-busy.XXXXXX)
lun="nbd+unix:///lun?socket=$dir/lun.sock"
if [ -d /sys/fs/cgroup/memory ]; then
    group=/sys/fs/cgroup/memory/${dir##*/} limit=memory.limit_in_bytes
else
    group=/sys/fs/cgroup/${dir##*/} limit=memory.max
fi

fail() {
    echo "busy: FAILED: $*"
    tail -n 15 "$dir"/*.log
    exit 1
}

clean_up() {
    set +e
    xargs -r kill -9 <"$group/cgroup.procs"
    jobs -p | xargs -r kill
    for host in "${hosts[@]}"; do umount -i -l "$dir/$host"; done
    wait
    swapoff "$dir/swap"
    rmdir "$group"
    rm -rf --one-file-system "$dir"
} 2>/dev/null
trap clean_up EXIT

in_group() (
    echo $BASHPID >"$group/cgroup.procs"
    exec "$@"
)

swapped_pages() { sed -n 's/^pswpout //p' /proc/vmstat; }

mkdir "$group"
echo "${memory_mib}M" >"$group/$limit"
(umask 077 && fallocate -l $((3 * memory_mib))M "$dir/swap")
mkswap -q "$dir/swap"
swapon "$dir/swap"

"$luna" serve "$dir/lun.img" --create 4G --socket "$dir/lun.sock" --export lun --delay 20ms --flush-delay 200ms >"$dir/serve.log" 2>&1 &
for _ in $(seq 100); do [ -S "$dir/lun.sock" ] || sleep 0.1; done
"$luna" mkfs "$lun" --slots 4 --yes
for host in "${hosts[@]}"; do
    mkdir "$dir/$host"
    in_group "$luna" mount "$lun" "$dir/$host" --name "$host" --listen 127.0.0.1:0 --log "$dir/$host.log"
done
mkdir "$dir/a/shared"

swapped=$(swapped_pages)
programs=()
in_group stress-ng --quiet --cpu $((4 * $(nproc))) --vm 2 --vm-bytes $((memory_mib * 5 / 4))M --vm-keep --vm-method flip --timeout "$seconds" &
programs+=($!)
for host in "${hosts[@]}"; do
    # a guest, and a program for which the hosts pass the lock of a directory around
    in_group fio --output "$dir/fio-$host.log" --time_based --runtime "$seconds" \
        --name guest --filename "$dir/$host/$host.raw" --size 128M --rw randwrite --bs 16k --direct 1 --ioengine libaio --iodepth 64 --fsync 500 \
        --verify crc32c --verify_backlog 1000 --verify_state_save 0 \
        --name "files-$host" --directory "$dir/$host/shared" --nrfiles 20 --filesize 4k --rw write --create_on_open 1 --fsync_on_close 1 \
        --openfiles 1 --unlink_each_loop 1 &
    programs+=($!)
done
for program in "${programs[@]}"; do wait "$program" || fail "a program has failed"; done
swapped=$((($(swapped_pages) - swapped) * $(getconf PAGESIZE) >> 20))

if "$luna" events "$dir/a" | grep evicted; then fail "a host was evicted"; fi
[ "$swapped" -gt 0 ] || fail "the machine has not swapped"
for host in "${hosts[@]}"; do "$luna" umount "$dir/$host" || fail "$host has not left the cluster"; done
"$luna" fsck -n "$lun" || fail "the volume has errors"
grep -H -m 1 -E '^ +lat \(' "$dir"/fio-*.log | sed "s|^$dir/||"
echo "busy: held for $((seconds / 60)) min; $swapped MiB were swapped out"
