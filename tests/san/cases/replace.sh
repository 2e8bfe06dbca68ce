#!/bin/bash
# The volume moves to another LUN of the SAN while two hosts write. Then one host is killed, and must be fenced at the new LUN.
#   san.sh run -n 2 -s 4G cases/replace.sh
. check
. disks
# two slots: the guest has one slow processor, and journals are moved too
san second 4G
is "mkfs" "\[0\]" luna mkfs -y -f --slots 2 /dev/san/h1
# both hosts are one machine here, which sees the new LUN several times, so each must be told which device is its own
for h in h1 h2; do mkdir -p /mnt/$h; is "mount $h" "\[0\]" luna mount /dev/san/$h /mnt/$h --name $h -o lun=/dev/san/${h}n; done
put_random /mnt/h1/f "${SAN_file_size:-100M}"
head -c 4M /dev/zero >/mnt/h2/disk; D=$(luna attach --lock none --bypass-writes /mnt/h2/disk); is "the kernel of the other host serves a disk" "\[0\]" direct "$D"
(while [ ! -e /tmp/stop ]; do hammer run "$D" /run/state 1024 2 1 "${SAN_pause:-0}" >/dev/null || echo disk >>/tmp/errors; done) &
for h in h1 h2; do (n=0; while [ ! -e /tmp/stop ]; do put /mnt/$h/$h $((n += 1)) || { echo "$h" >>/tmp/errors; exit; }; echo $n >/tmp/$h; pause; done) & done
is "the volume moves" "\[0\]" luna volume replace --force /mnt/h1 /dev/san/h1 /dev/san/h1n
touch /tmp/stop; wait
is "no writer got an error" "No such file" cat /tmp/errors
is "one LUN is left" "(/dev/san/h2n|$(readlink /dev/san/h2n)).*\[0\]" luna volume status /mnt/h2
for h in h1 h2; do is "the last write of $h" "^$(cat /tmp/$h) " get /mnt/h1/$h; done
is "the attached disk has moved too" "\[0\]" hammer check /mnt/h1/disk /run/state 1024
is "  and the kernel serves it again" "\[0\]" direct "$D"
is "  from the new LUN" "-lun: [0-9 ]+linear $(stat -L -c %Hr:%Lr /dev/san/h2n) " dmsetup table
is "what was there before" "\[0\]" cmp /mnt/h1/f /mnt/h2/f
is "the old LUN has no reservation" "NO reservation held" san reservation h1
is "  and takes a new volume" "\[0\]" soon luna mkfs -y -f --slots 1 /dev/san/h2
is "  which does not disturb the attached disk" " 0 wrong, 0 errors" hammer run "$D" /run/state 1024 2 1
[ ! -e /dev/mapper/h2 ] || is "  its map can be removed, as by multipath -f" "\[0\]" dmsetup remove h2
kill -9 "$(pgrep -f 'mount --daemon /dev/san/h1 ')"
is "the other host continues" "\[0\]" bash -c 'echo y >/mnt/h2/h1'
is "the killed host is fenced at the new LUN" "EBADE" pr /dev/san/h1n write 1048576 1
umount -l /mnt/h1
is "it mounts again, by the address of the new LUN" "\[0\]" timeout 60 luna mount /dev/san/h1n /mnt/h1 --name h1
for h in h1 h2; do is "umount $h" "\[0\]" luna umount /mnt/$h; done
is "fsck" "clean.*\[0\]" luna fsck -n /dev/san/h2n
exit $failed
