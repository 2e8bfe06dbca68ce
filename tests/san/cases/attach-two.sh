#!/bin/bash
# A guest with a thin attached disk changes its host every 2 s, with a snapshot now and then.
#   SAN_moves=50 san.sh run -n 2 -s 8G cases/attach-two.sh
# shellcheck disable=SC1091
. check
. disks
BLOCKS=8192
lunas
truncate -s 32M /mnt/h1/thin.raw
devices=("$(luna attach /mnt/h1/thin.raw)" "$(luna attach /mnt/h2/thin.raw)")
shortcuts=0
for ((move = 0; move < ${SAN_moves:-50}; move++)); do
    is "move $move" "\[0\]" hammer run "${devices[move % 2]}" /run/state $BLOCKS 8 2
    ! has_shortcut "${devices[move % 2]}" || shortcuts=$((shortcuts + 1))
    ((move % 7 != 6)) || { rm -f /mnt/h1/thin.raw@s; is "  a snapshot" "\[0\]" luna snapshot /mnt/h1/thin.raw --name s; }
done
is "the kernel has served the guest after $shortcuts moves" "\[0\]" test $shortcuts -gt $((move / 2))
for h in h1 h2; do is "the file on $h has all" "\[0\]" hammer check /mnt/$h/thin.raw /run/state $BLOCKS; done
finish
