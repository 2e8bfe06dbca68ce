#!/bin/bash
# Both paths of a host fail at random moments, while its attached disk gets shortcuts and loses them. At last the host is evicted with
# requests in flight.
#   SAN_rounds=10 san.sh run -n 2 -s 8G cases/attach-paths.sh
# shellcheck disable=SC1091
. check
. disks
F=/mnt/h1/thin.raw BLOCKS=4096
lunas
is "paths of this SAN fail over in 30 s" "\[0\]" luna tune /mnt/h1 failover=30s
truncate -s 16M $F; D=$(luna attach --lock none --bypass-writes $F)
for ((round = 0; round < ${SAN_rounds:-4}; round++)); do
    hammer run "$D" /run/state $BLOCKS 8 4 2 >/run/guest & guest=$!
    (sleep 1; luna snapshot --wait $F --name "s$round" >/run/snapshot 2>&1) & snapshot=$!
    sleep "$((RANDOM % 2 + 1)).$((RANDOM % 10))"; san cut h1 a; san cut h1 b
    sleep $((round % 2 ? 11 : 3)); san heal h1 a; san heal h1 b
    wait $guest; is "round $round: the guest has only waited" " 0 wrong, 0 errors" shown cat /run/guest
    wait $snapshot; is "  and so has the snapshot" "\[0\]" test -e "$F@s$round"
    soon bash -c "! san paths h1 | grep -q ' F '"
done
is "direct" "\[0\]" direct "$D"
hammer run "$D" /run/state $BLOCKS 8 600 2 >/run/guest & guest=$!
sleep 2; san cut h1 a; san cut h1 b
is "the other host evicts it, and finds all that was flushed" "\[0\]" hammer flushed /mnt/h2/thin.raw /run/state $BLOCKS
head -c 16M /dev/urandom >/run/new; dd if=/run/new of=/mnt/h2/thin.raw bs=1M oflag=direct conv=notrunc status=none
san heal h1 a; san heal h1 b
wait $guest; is "the old guest gets errors" "[1-9][0-9]* errors" shown cat /run/guest
is "  and none of its writes arrives" "\[0\]" cmp /run/new /mnt/h2/thin.raw
is "the status shows it" "\[0\]" soon bash -c "luna status /mnt/h1 | grep 'thin.raw as.*failed'"
luna umount /mnt/h1 2>/dev/null
is "the host mounts again" "\[0\]" timeout 60 luna mount /dev/san/h1 /mnt/h1 --name h1
finish
