#!/bin/bash
# A LUN with 4 KiB sectors is added while a write of an attached image is stuck. The command does not wait for that write, and the device keeps
# its sector size.
#   san.sh run -n 1 -s 2G cases/attach-add-lun.sh
# shellcheck disable=SC1091
. check
. disks
F=/mnt/h1/disk
SAN_second_sector=4096 san second 2G
lunas -o lun=/dev/san/h1n
head -c 1M /dev/urandom >$F; D=$(luna attach --lock none --bypass-writes $F)
is "FUSE bypass" "\[0\]" direct "$D"
stick_write "$D"
is "a LUN is added beside a stuck write" "\[0\]" timeout 100 luna volume add --force /mnt/h1 /dev/san/h1n
is "  which is still waiting" "\[0\]" kill -0 "${stuck:?}"
dmsetup resume "${writes:?}"; wait "$stuck"
is "  and completes later" "^stuck" get $F
sleep 11
is "the device still accepts 512 bytes" "\[0\]" dd if=/dev/urandom of="$D" bs=512 seek=9 count=300 oflag=direct status=none
sleep 2
is "  because it gets no FUSE bypass" "loop path: .* has sectors of 4096 bytes" luna status /mnt/h1
truncate -s 2M $F; luna attach --lock none $F >/dev/null 2>&1
is "  even after it has grown" "^512 " blockdev --getss "$D"
luna detach $F; D=$(luna attach --lock none --bypass-writes $F)
is "a new device has FUSE bypass" "\[0\]" direct "$D"
is "  and the larger sectors" "^4096 " blockdev --getss "$D"
# for fsck, which sees the second LUN twice here
export SAN_real_luna=${SAN_luna:?} PATH=${SAN_lab:?}/guest/two-luns:$PATH
finish
