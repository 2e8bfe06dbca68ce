#!/bin/bash
# A host is killed while it writes. The others fence it by persistent reservation, so it cannot write any more.
#   san.sh run -n 3 -s 16G cases/takeover.sh
. check
lunas
is "the mounts fence by reservation" "reservation" luna status /mnt/h2
put_random /mnt/h1/f 8M
is "the others read what one host wrote" "\[0\]" cmp /mnt/h1/f /mnt/h3/f
(while echo x >>/mnt/h1/log; do :; done) 2>/dev/null &
sleep 1; daemon=$(pgrep -f 'mount --daemon /dev/san/h1 ')
kill -9 "$daemon"; t=$(now); echo "        killed at $(date -u +%T.%3N)"
is "another host continues in the same file" "\[0\]" bash -c 'echo y >>/mnt/h2/log'
echo "        after $(($(now) - t)) ms"
[ "${SAN_vendor:-}" != ARRAY ] || is "an unknown array gets ABORT, and time for its other controllers" \
    'time to complete.*command=.?PREEMPT AND ABORT.? ms=([5-9][0-9]{3}|[0-9]{5})' grep -h 'key of the host' /run/luna/*.log
is "the killed host is fenced" "EBADE" pr /dev/san/h1 write 1048576 1
umount -l /mnt/h1
is "it mounts again" "\[0\]" timeout 60 luna mount /dev/san/h1 /mnt/h1 --name h1
is "and reads its old data" "\[0\]" cmp /mnt/h1/f /mnt/h2/f
for h in h1 h2 h3; do is "umount $h" "\[0\]" luna umount /mnt/$h; done
is "the last one took the reservation away" "NO reservation held" san reservation h1
is "fsck" "clean.*\[0\]" luna fsck -n /dev/san/h2
exit $failed
