#!/bin/bash
# A repair loses its paths while a write is in flight. Another host repairs the volume and uses it. Then the paths work again. The first
# repair must not write any more.
#   san.sh run -n 2 -s 16G cases/repairs.sh
. check
lunas
put /mnt/h1/f before; sync /mnt/h1/f
pkill -9 -f 'mount --daemon'; umount -l /mnt/h1 /mnt/h2
luna fsck -y /dev/san/h1 >/run/first 2>&1 & first=$!
for ((i = 0; i < 100; i++)); do grep -q waiting /run/first && break; sleep 0.2; done
is "the first repair waits until the leases of the killed hosts have expired" "waiting" cat /run/first
san cut h1 a; san cut h1 b
is "another host repairs the volume" "clean.*\[[01]\]" timeout 120 luna fsck -y /dev/san/h2
is "mounts it" "\[0\]" timeout 60 luna mount /dev/san/h2 /mnt/h2 --name h2
put /mnt/h2/f after
san heal h1 a; san heal h1 b
wait $first; status=$?; cat /run/first
is "the first repair ends with an error that says why" "(fenced|another one).*\[0\]" cat /run/first
is "and its exit status says so" "^8" echo $status
is "later writes are there" "^after" get /mnt/h2/f
is "umount" "\[0\]" luna umount /mnt/h2
is "fsck" "clean.*\[0\]" luna fsck -n /dev/san/h2
exit $failed
