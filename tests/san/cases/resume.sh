#!/bin/bash
# With the mount option resume, a guest survives a crash and an eviction that are fenced by reservation. An attached image does not.
# From the third round on, the crash occurs with one path cut, and the eviction follows the loss of both.
#   SAN_rounds=10 san.sh run -n 2 -s 2G cases/resume.sh
# Needs the newer kernel.
# shellcheck disable=SC1091,SC2034,SC2154,SC2317
. check
. disks
BLOCKS=2048
export LUNA_UNLIMITED_RESUMES=1
lunas -o resume
truncate -s 8M /mnt/h1/vm.raw
put_random /mnt/h1/attached.raw 1M
device=$(luna attach --lock none --bypass-writes /mnt/h1/attached.raw)
is "an attached image has FUSE bypass" "\[0\]" direct "$device"
has_events() { (($(luna events /mnt/h2 | grep -c "$2") >= $1)); }
wait_for_events() { soon has_events "$@" || soon has_events "$@"; }
signal_daemon() { pkill "-$1" -f 'mount --daemon /dev/san/h1 .*--successor'; }
while [ ! -e /run/stop ]; do
    hammer run /mnt/h1/vm.raw /run/vm.state $BLOCKS 4 3 20 || echo "guest failed"
done >/run/vm.log &
guest=$!
for ((round = 1; round <= ${SAN_rounds:-2} && !failed; round++)); do
    is "snapshot $round" "\[0\]" luna snapshot /mnt/h1/vm.raw --name "$round"
    sleep 1
    if ((round % 2)); then
        ((round < 3)) || san cut h1 a
        signal_daemon KILL
    else
        if ((round < 3)); then signal_daemon STOP; else san cut h1 a; san cut h1 b; fi
        is "  the other host evicts it to read its image" "\[0\]" timeout 200 dd if=/mnt/h2/vm.raw of=/dev/null bs=4096 count=1 status=none
        is "  and recovers it" "\[0\]" wait_for_events $round "h1 was recovered"
        if ((round < 3)); then signal_daemon CONT; else san heal h1 a; san heal h1 b; fi
    fi
    is "  the mount answers again" "vm.raw" timeout 200 ls /mnt/h1
    is "  the host has resumed" "\[0\]" wait_for_events $round "h1 resumed after"
    is "  the LUN had fenced it" "\[0\]" has_events $round "h1 was fenced (the LUN rejects its writes"
    ((round < 3 || round % 2 == 0)) || san heal h1 a
done
touch /run/stop
wait $guest
luna events /mnt/h2 | grep resume
is "the guest has had no error" "^[^a-z]*\[1\]" grep -v " 0 wrong, 0 errors" /run/vm.log
is "  the other host finds all its writes" "\[0\]" hammer check /mnt/h2/vm.raw /run/vm.state $BLOCKS
is "the attached image was not resumed" "\[0\]" has_events 1 "could not resume attached.raw"
is "  its device is gone" "\[0\]" soon no_device
is "  it can be attached again" "\[0\]" luna attach --lock none /mnt/h1/attached.raw
finish
