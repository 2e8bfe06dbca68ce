#!/bin/bash
# The kernel removes the disks of a host, as after dev_loss_tmo or ctrl_loss_tmo. A map of dm-multipath outlasts that. A mount on the disk
# itself cannot continue: it stops, and says so.
#   san.sh run -n 2 -s 2G cases/removed.sh
# shellcheck source=tests/san/guest/check
. check
# shellcheck source=tests/san/guest/disks
. disks
# shellcheck disable=SC2119 # without options
lunas
writer() { while put /mnt/h2/busy x; do sleep 0.1; done; }
disk=/dev/san/h2
if [ -z "${SAN_nvme:-}" ]; then
    is "a map that is mounted cannot be removed" "busy.*\[1\]" dmsetup remove h2
    san remove h2; put /mnt/h2/f waited & waiting=$!
    is "a map without paths: programs wait" "\[0\]" soon bash -c 'luna status /mnt/h2 | grep "will resume when it returns"'
    san connect h2; wait $waiting
    is "  and continue with its new paths" "^waited" get /mnt/h1/f
    luna umount /mnt/h2; dmsetup remove h2; disk=/dev/san/h2a
    is "a mount without multipath" "\[0\]" luna mount $disk /mnt/h2 --name h2
fi
put /mnt/h2/f last; sync /mnt/h2/f
writer 2>/run/errors &
sleep 1; san remove h2
is "the disk is removed: programs get an error" "\[0\]" soon test -s /run/errors
is "  the mount stops" "\[0\]" soon bash -c 'luna status /mnt/h2 | grep STOPPED'
is "  and says why, and what to do" "has removed the disk.*luna umount /mnt/h2; luna mount" shown luna status /mnt/h2
is "  the other host recovers it" "^last" get /mnt/h1/f
san connect h2
is "  it is unmounted" "\[0\]" timeout 60 luna umount /mnt/h2
is "  and mounted from the new disk" "\[0\]" timeout 60 luna mount $disk /mnt/h2 --name h2
is "  which has its data" "^last" get /mnt/h2/f
finish
