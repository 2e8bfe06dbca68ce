#!/bin/bash
# A host loses both paths and its network: for 8 s while the other host needs it, and for 60 s while it does not. Its guest must only pause.
#   SAN_noop=5 SAN_replacement=5 san.sh run -n 2 -s 16G cases/outage.sh
# shellcheck source=tests/san/guest/check
. check

# Both hosts share one kernel, so only the loss of both addresses separates them.
network() {
    ip addr "$1" 10.99.0.1/32 dev fabric
    ip addr "$1" 10.99.0.2/32 dev fabric
}

outage() {
    local seconds=$1
    local guests=()
    for host in h1 h2; do
        hammer run /mnt/$host/$host.raw /tmp/$host.state 256 2 $((seconds + 20)) 20 &
        guests+=($!)
    done
    sleep 6
    network del
    san cut h2 a
    san cut h2 b
    "${@:2}" &
    guests+=($!)
    sleep "$seconds"
    network add
    san heal h2 a
    san heal h2 b
    for guest in "${guests[@]}"; do
        wait "$guest"
        is "$seconds s: a guest has seen no error and no wrong block" "\[0\]" test $? = 0
    done
    is "$seconds s: the host is a member" "state +member" luna status /mnt/h2
}

network add
is "mkfs" "\[0\]" luna mkfs -y -f /dev/san/h1
for n in 1 2; do
    mkdir -p /mnt/h$n
    is "mount h$n" "\[0\]" luna mount /dev/san/h$n /mnt/h$n --name h$n --listen 10.99.0.$n:7700
    dd if=/dev/zero of=/mnt/h$n/h$n.raw bs=1M count=1 oflag=direct status=none
done
is "status names the limits" "survives 8 s without any link, or 71 s" luna status /mnt/h2
put /mnt/h2/shared before
outage 8 put /mnt/h1/shared during
outage 60 true
# A host delays this event by up to half a second for each slot, in case all hosts have one.
sleep 10
is "the outage is an event" "h2 could not reach the LUN for [6-9][0-9]" luna events /mnt/h1
is "the other host reads the same" "\[0\]" hammer check /mnt/h1/h2.raw /tmp/h2.state 256
for host in h1 h2; do is "umount $host" "\[0\]" timeout 60 luna umount /mnt/$host; done
is "fsck" "clean.*\[0\]" luna fsck -n /dev/san/h2
exit "$failed"
