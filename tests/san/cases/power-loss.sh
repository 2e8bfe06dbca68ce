#!/bin/bash
# A host loses power in the middle of large writes. The other host must recover it, and the target must not hang. The next time, the other one
# loses power. So it is always the host that holds the reservation for the target of Linux.
#   SAN_rounds=20 san.sh run -n 2 -s 16G cases/power-loss.sh
#   SAN_vendor=OTHER ...    Luna does not recognize the target of Linux then, and uses PREEMPT AND ABORT
# shellcheck source=tests/san/guest/check
. check
# shellcheck disable=SC2119 # without options
lunas
for ((i = 1; i <= ${SAN_rounds:-2}; i++)); do
    dead=h$((2 - i % 2)) other=h$((1 + i % 2))
    for n in 1 2 3 4; do
        while dd if=/dev/zero of=/mnt/$dead/big$n bs=1M count=64 oflag=direct conv=notrunc status=none; do :; done 2>/dev/null &
    done
    sleep 3; san cut $dead a; san cut $dead b
    kill -9 "$(pgrep -f "mount --daemon /dev/san/$dead ")"; t=$(now)
    is "$i: $other continues in a file that $dead was writing" "\[0\]" timeout 90 dd if=/dev/zero of=/mnt/$other/big1 bs=1M count=1 oflag=direct conv=notrunc status=none
    echo "        after $(($(now) - t)) ms"
    is "$i: the paths of $other work" " A .* A " san paths $other
    san heal $dead a; san heal $dead b
    for ((n = 0; n < 60; n++)); do sleep 1; san paths $dead | grep -q ' F ' || break; done
    umount -l /mnt/$dead
    is "$i: $dead mounts again" "\[0\]" timeout 90 luna mount /dev/san/$dead /mnt/$dead --name $dead
done
for h in h1 h2; do is "umount $h" "\[0\]" timeout 60 luna umount /mnt/$h; done
is "fsck" "clean.*\[0\]" luna fsck -n /dev/san/h2
exit "$failed"
