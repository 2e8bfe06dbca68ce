#!/bin/bash
# The speed of an attached image with Linux AIO and with io_uring, in turns with the bare LUN that is used in the same way.
#   SAN_windows=200 san.sh run -n 1 -s 2G cases/attach-engines.sh        also nvme.sh, and with SAN_luns=2
# shellcheck disable=SC1091,SC2034
. check
. disks
echo "        Linux $(uname -r)"
lunas
# free space at the end of the LUN; the array would read holes faster than data
at=$(($(blockdev --getsize64 /dev/san/h1) - (200 << 20)))
dd if=/dev/zero of=/dev/san/h1 bs=1M seek=$((at >> 20)) count=32 oflag=direct status=none
dd if=/dev/zero of=/mnt/h1/disk bs=1M count=32 oflag=direct conv=fsync status=none
D=$(luna attach --lock none --bypass-writes /mnt/h1/disk); is "FUSE bypass" "\[0\]" direct "$D"
for engine in native io_uring; do for what in read write; do for depth in 1 32; do
    printf '%-9s' $engine; SAN_engine=$engine compare /dev/san/h1 $at "$D" 0 $what $depth "${SAN_windows:-60}" || failed=1
done; done; done
finish
