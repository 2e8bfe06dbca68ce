#!/bin/bash
# Speed of a file and of attached disks, each in turns with the bare LUN. The thin disk has SAN_snapshots snapshots and thousands of pieces.
#   SAN_windows=400 san.sh run -n 1 -s 8G cases/attach-speed.sh
. check
. disks
lunas
# free space at the end of the LUN
at=$(($(blockdev --getsize64 /dev/san/h1) - (200 << 20)))
for f in file plain thin; do dd if=/dev/zero of=/mnt/h1/$f bs=1M count=32 oflag=direct status=none; done
for ((n = 0; n < ${SAN_snapshots:-100}; n++)); do
    luna snapshot /mnt/h1/thin --name s$n >/dev/null || failed=1
    hammer run /mnt/h1/thin /run/state 8192 8 0.3 >/dev/null || failed=1
done
plain=$(luna attach /mnt/h1/plain) thin=$(luna attach /mnt/h1/thin)
measure() { # NAME DISK WHAT...
    local name=$1 disk=$2 what depth; shift 2
    for what in "$@"; do for depth in ${SAN_depths:-1 32 128}; do
        [ "$what" != flush ] || [ "$depth" = 1 ] || continue
        printf '%s: ' "$name"; compare /dev/san/h1 $at "$disk" 0 "$what" "$depth" "${SAN_windows:-40}" || failed=1
    done; done
}
SAN_windows=10 measure file /mnt/h1/file read write flush
is "direct" "\[0\]" direct "$plain"; measure attached "$plain" read write flush
is "direct" "\[0\]" direct "$thin"; echo "thin: $(dmsetup table | grep -c -- '-lun: ') pieces"
measure "thin, lent" "$thin" read
dd if=/dev/zero of="$thin" bs=1M count=32 oflag=direct status=none
for ((n = 0; n < 8; n++)); do dd if="$thin" of=/dev/null bs=4k count=400 iflag=direct status=none; sleep 1; done
measure "thin, own" "$thin" write flush
# From here on, in turns with the file.
for depth in 1 32; do for way in slow direct; do
    f=/mnt/h1/$way$depth; truncate -s 33M "$f" "$f.file"; dd if=/dev/zero of="$f" bs=1M seek=32 count=1 conv=notrunc status=none
    disk=$(luna attach "$f"); [ $way = slow ] || direct "$disk" || failed=1
    printf 'first, %s: ' $way; compare "$f.file" 0 "$disk" 0 write $depth 20 || failed=1
done; done
for f in file plain; do luna limit /mnt/h1/$f --iops 1000000 >/dev/null; done; sleep 1
for what in read write; do printf 'with a limit: '; compare /mnt/h1/file 0 "$plain" 0 $what 1 20 || failed=1; done
finish
