#!/bin/bash
# The pool of a thin LUN is full: writes wait without an error, and continue when there is space.
#   san.sh run -n 1 -s 4G cases/thin.sh
. check
export DM_DISABLE_UDEV=1; modprobe dm-thin-pool
truncate -s 32M /dev/shm/meta; truncate -s 1G /dev/shm/data
losetup /dev/loop1 /dev/shm/meta; losetup /dev/loop2 /dev/shm/data
pool() { echo "0 $(($1 * 2048)) thin-pool /dev/loop1 /dev/loop2 128 0 1 error_if_no_space"; }
dmsetup create pool --table "$(pool 200)"; dmsetup message pool 0 "create_thin 0"
dmsetup create thin --table "0 $((4 << 21)) thin /dev/mapper/pool 0"
is "mkfs" "\[0\]" luna mkfs -y -f --undelete off /dev/mapper/thin
mkdir -p /mnt/h1; is "mount" "\[0\]" luna mount /dev/mapper/thin /mnt/h1 --name h1 -o fence=lease
put /mnt/h1/small before
head -c 400M /dev/urandom >/dev/shm/random
dd if=/dev/shm/random of=/mnt/h1/big bs=1M oflag=direct status=none & writer=$!
for ((i = 0; i < 300; i++)); do grep -q "no space left for this thin-provisioned LUN" /run/luna/*.log && break; sleep 0.2; done
is "the log says that the pool is full" "no space left for this thin-provisioned LUN" cat /run/luna/*.log
sleep 15
is "longer than the lease: the writer waits" "\[0\]" kill -0 $writer
is "writes that need no space still work" "\[0\]" timeout 10 bash -c 'printf %-4096s after | dd of=/mnt/h1/small bs=4096 count=1 oflag=direct conv=notrunc status=none'
dmsetup reload pool --table "$(pool 1000)"; dmsetup suspend pool; dmsetup resume pool
wait $writer; status=$?
is "with more space, the writer continues without an error" "^0" echo $status
is "all data is there" "\[0\]" cmp /dev/shm/random /mnt/h1/big
is "umount" "\[0\]" luna umount /mnt/h1
is "fsck" "clean.*\[0\]" luna fsck -n /dev/mapper/thin
exit $failed
