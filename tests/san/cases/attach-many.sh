#!/bin/bash
# Many attached disks at a restart and an unmount; and a file system on an attached disk that is written while the machine has little memory.
#   SAN_disks=200 san.sh run -n 1 -s 8G -m 1280M cases/attach-many.sh
# shellcheck disable=SC1091,SC2034
. check
. disks
lunas
truncate -s 400M /mnt/h1/big; D=$(luna attach --lock none --bypass-writes /mnt/h1/big)
mkdir /mnt/guest; is "ext4 on a thin disk" "\[0\]" bash -c "mkfs.ext4 -q -E nodiscard $D && mount $D /mnt/guest"
# of these 300 MiB, the array takes 220 for the data
mount -t tmpfs -o size=100% full /media; free=$(awk '/MemAvailable/ { print int($2 / 1024) }' /proc/meminfo); fallocate -l $((free - 300))M /media/full
is "  is written with little memory" "\[0\]" timeout 200 bash -c "tr '\0' x </dev/zero | dd of=/mnt/guest/f bs=1M count=220 iflag=fullblock conv=fsync status=none"
grep -E "MemFree|MemAvailable" /proc/meminfo | xargs echo "       "
umount /media /mnt/guest; is "  and is whole" "\[0\]" e2fsck -fn "$D"
is "  no allocation has failed" "^0 " bash -c "dmesg | grep -ci 'out of memory\|allocation failure'"
for ((n = 0; n < ${SAN_disks:-200}; n++)); do
    put /mnt/h1/d$n "disk $n"; truncate -s 1M /mnt/h1/d$n
    D=$(luna attach --lock none --bypass-writes /mnt/h1/d$n) || failed=1
    ((n % 10)) || direct "$D" || failed=1
done
is "all are attached" "^$((n + 1)) " bash -c "luna status /mnt/h1 | grep -c 'as /dev/mapper.*active'"
is "a restart" "now runs.*\[0\]" shown soon luna restart /mnt/h1
is "  keeps them all" "^$((n + 1)) " bash -c "luna status /mnt/h1 | grep -c 'as /dev/mapper.*active'"
is "  with their data" "^disk$((n - 1)) " get "$D"
begun=$(now); is "umount" "\[0\]" luna umount /mnt/h1; echo "        after $(($(now) - begun)) ms"
is "it mounts again" "\[0\]" luna mount /dev/san/h1 /mnt/h1 --name h1
finish
