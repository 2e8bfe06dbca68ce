#!/bin/bash
# A host loses both paths while its kernel has a write in flight. Another host recovers it and writes the same block. Then the paths
# work again. The old write must not reach the disk.
#   san.sh run -n 2 -s 16G cases/late-write.sh                 the daemon runs; it gets the time that paths need to fail over
#   SAN_killed=1 san.sh run -n 2 -s 16G cases/late-write.sh    the daemon is killed too
#   SAN_attached=1 ...                                         the write comes from an attached disk
. check
. disks
lunas
is "paths of this SAN fail over in 13 s" "failover=13s" luna tune /mnt/h1 failover=13s
head -c 1M /dev/zero >/mnt/h1/vm; sync /mnt/h1/vm; put /mnt/h1/vm first
is "both hosts read it" "first" get /mnt/h2/vm
vm=/mnt/h1/vm; [ -z "${SAN_attached:-}" ] || { vm=$(luna attach --lock none --bypass-writes $vm); is "the kernel serves it" "\[0\]" direct "$vm"; }
put "$vm" second
san cut h1 a; san cut h1 b; put "$vm" OLD 2>/dev/null &
sleep 1; t=$(now)
[ -z "${SAN_killed:-}" ] || kill -9 "$(pgrep -f 'mount --daemon /dev/san/h1 ')"
is "the other host recovers it and writes" "\[0\]" put /mnt/h2/vm NEW
echo "        after $(($(now) - t)) ms"
is "and reads what it wrote" "^NEW" get /mnt/h2/vm
is "it unmounts" "\[0\]" luna umount /mnt/h2
is "the LUN stays reserved, because the first host has not returned" "all registrants" san reservation h2
san heal h1 a; san heal h1 b
for ((i = 0; i < 20; i++)); do sleep 1; san paths h1 | grep -q ' F ' || break; done; sleep 2
is "it mounts again" "\[0\]" timeout 60 luna mount /dev/san/h2 /mnt/h2 --name h2
is "the old write did not reach the disk" "^NEW" get /mnt/h2/vm
[ -n "${SAN_killed:-}" ] || is "the status shows the eviction and the next steps" "has stopped using.*luna umount" luna status /mnt/h1
umount -l /mnt/h1
is "the first host mounts again" "\[0\]" timeout 60 luna mount /dev/san/h1 /mnt/h1 --name h1
is "and reads what the others wrote" "^NEW" get /mnt/h1/vm
for h in h1 h2; do is "umount $h" "\[0\]" luna umount /mnt/$h; done
is "the last one took the reservation away" "NO reservation held" san reservation h2
is "fsck" "clean.*\[0\]" luna fsck -n /dev/san/h2
exit $failed
