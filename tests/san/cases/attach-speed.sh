#!/bin/bash
# Speed and CPU time of ext4, a file and attached disks, in turns with the bare LUN. The thin disk has SAN_snapshots snapshots and over 10,000
# pieces. ext4 is on a second LUN of the same array, because the mount claims the first one.
#   SAN_windows=400 san.sh run -n 1 -s 8G cases/attach-speed.sh
# shellcheck disable=SC1091,SC2034
. check
. disks
MIB=48 BLOCKS=$((MIB * 256)) SNAPSHOTS=${SAN_snapshots:-100}
san second 256M; mkdir /mnt/ext4
is "ext4" "\[0\]" bash -c "mkfs.ext4 -q -b 4096 -E lazy_itable_init=0 /dev/san/h1n && mount /dev/san/h1n /mnt/ext4"
# The thin image must stay fragmented.
lunas -o noautodefrag
# free space at the end of the LUN; the array would read holes faster than data
at=$(($(blockdev --getsize64 /dev/san/h1) - (200 << 20)))
dd if=/dev/zero of=/dev/san/h1 bs=1M seek=$((at >> 20)) count=$MIB oflag=direct status=none
for f in ext4/file h1/file h1/plain h1/thin; do dd if=/dev/zero of=/mnt/$f bs=1M count=$MIB oflag=direct conv=fsync status=none; done
# neighbours belong to different snapshots
for ((n = 0; n < SNAPSHOTS; n++)); do
    hammer scatter /mnt/h1/thin $n $BLOCKS "$SNAPSHOTS" && luna snapshot /mnt/h1/thin --name s$n >/dev/null || failed=1
done
plain=$(luna attach --lock none --bypass-writes /mnt/h1/plain) thin=$(luna attach --lock none --bypass-writes /mnt/h1/thin)
measure() { # WHAT DEPTH...
    local depth
    for depth in "${@:2}"; do
        SAN_span=$MIB compare /dev/san/h1 $at /mnt/ext4/file 0 /mnt/h1/file 0 "$plain" 0 "$thin" 0 "$1" "$depth" "${SAN_windows:-40}" >/run/lines || failed=1
        printf '%-9s\n' ext4: file: attached: thin: | paste -d ' ' - /run/lines
    done
}
has_pieces() { local count; count=$(pieces "$thin"); is "the thin disk has $count pieces for $1" "\[0\]" test "$count" -ge 10000; }
read -ra depths <<<"${SAN_depths:-1 32 128}"
is "direct" "\[0\]" direct "$plain"; is "direct" "\[0\]" direct "$thin"
has_pieces reads; measure read "${depths[@]}"
is "detach" "\[0\]" luna detach /mnt/h1/thin
for ((n = 0; n < 4; n++)); do hammer scatter /mnt/h1/thin $((n * 3 % 4)) $BLOCKS 4 || failed=1; done
thin=$(luna attach --lock none --bypass-writes /mnt/h1/thin); is "direct" "\[0\]" direct "$thin"
has_pieces overwrites; measure write "${depths[@]}"; measure flush 1
umount /mnt/ext4
# From here on, in turns with the file.
for depth in 1 32; do for way in slow direct; do
    f=/mnt/h1/$way$depth; truncate -s 33M "$f" "$f.file"; dd if=/dev/zero of="$f" bs=1M seek=32 count=1 conv=notrunc status=none
    disk=$(luna attach --lock none --bypass-writes "$f"); [ $way = slow ] || direct "$disk" || failed=1
    printf 'first, %s: ' $way; compare "$f.file" 0 "$disk" 0 write $depth 20 || failed=1
done; done
for f in file plain; do luna limit /mnt/h1/$f --iops 1000000 >/dev/null; done; sleep 1
for what in read write; do printf 'with a limit: '; compare /mnt/h1/file 0 "$plain" 0 $what 1 20 || failed=1; done
finish
