#!/bin/bash
# A guest with a thin attached disk changes its host every 2 s, with a snapshot now and then.
#   SAN_moves=50 san.sh run -n 2 -s 8G cases/attach-two.sh
#   SAN_moves=1800 SAN_pace=40 ...    an hour; the guest rests 40 ms after each 8 requests, and leaves the processor to others
#   SAN_stay=5 ...                    seconds on each host: a slow machine needs longer for the requests that make a disk direct
# shellcheck disable=SC1091,SC2034
. check
. disks
BLOCKS=8192
lunas
truncate -s 32M /mnt/h1/thin.raw
devices=("$(luna attach --lock none --bypass-writes /mnt/h1/thin.raw)" "$(luna attach --lock none --bypass-writes /mnt/h2/thin.raw)")
shortcuts=0 reads=0
for ((move = 0; move < ${SAN_moves:-50} && !failed; move++)); do
    ((move % 100 || !move)) || echo "        $move moves, direct after $shortcuts, $reads blocks read"
    hammer run "${devices[move % 2]}" /run/state $BLOCKS 8 "${SAN_stay:-2}" "${SAN_pace:-0}" >/run/guest 2>&1 || { echo "FAILED  move $move: $(</run/guest)"; failed=1; }
    [[ $(</run/guest) =~ ([0-9]+)\ blocks\ read ]] && reads=$((reads + BASH_REMATCH[1]))
    ! has_shortcut "${devices[move % 2]}" || shortcuts=$((shortcuts + 1))
    ((move % 7 == 6)) || continue
    rm -f /mnt/h1/thin.raw@s; luna snapshot /mnt/h1/thin.raw --name s >/dev/null || { echo "FAILED  the snapshot after move $move"; failed=1; }
done
is "the guest has read and checked $reads blocks" "\[0\]" test $reads -gt 0 -a "$failed" = 0
is "the kernel has served it after $shortcuts of $move moves" "\[0\]" test $shortcuts -gt $((move / 2))
for h in h1 h2; do is "the file on $h has all" "\[0\]" hammer check /mnt/$h/thin.raw /run/state $BLOCKS; done
finish
