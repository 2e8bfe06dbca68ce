#!/bin/bash
# Each host reaches the LUN through two gateways that keep separate reservation keys, like Ceph's iSCSI gateways. A key that is removed at one of
# them fences nobody, so Luna must not rely on it, even if the second gateway appears after the mount.
#   san.sh run -n 2 -s 2G cases/gateways.sh
# shellcheck disable=SC1091,SC2154
. check
. paths
san second /dev/shm/lun
declare -A far
for h in h1 h2; do
    others=("$(sysfs /dev/san/${h}n)"/slaves/*)
    far[$h]=/dev/${others[0]##*/}
    dmsetup remove ${h}n
done
use_both() { for h in h1 h2; do failover_map $h /dev/san/${h}a "${far[$h]}"; done; }

use_both
is "mkfs" "\[0\]" luna mkfs -y -f /dev/san/h1
mkdir -p /mnt/h1 /mnt/h2
is "the mount is refused, and says why" "do not share their reservation keys.*fence_cmd.*\[1\]" luna mount /dev/san/h1 /mnt/h1 --name h1
is "  no gateway has a key" "^ \[0\]" echo "$(keys_of /dev/san/h1a)$(keys_of "${far[h1]}")"
for h in h1 h2; do is "$h mounts with another method" "\[0\]" luna mount /dev/san/$h /mnt/$h --name $h -o fence_cmd=/bin/true; done
is "  which the status names" "fencing +command" luna status /mnt/h2
for h in h1 h2; do luna umount /mnt/$h; failover_map $h /dev/san/${h}a; done

for h in h1 h2; do is "$h mounts through one gateway" "\[0\]" luna mount /dev/san/$h /mnt/$h --name $h; done
is "  and fences by reservation" "fencing +reservation" luna status /mnt/h2
use_both
is "the status reports the second gateway" "\[0\]" within 60 "do not share their reservation keys" luna status /mnt/h2
is "  which gets no key" "^ \[0\]" keys_of "${far[h1]}"
is "  the hosts keep working" "\[0\]" put /mnt/h1/f before
kill_host h1
is "a failed host is not recovered" "\[0\]" within 90 "cannot-be-fenced" luna status --json /mnt/h2
is "  because it could still write" ": ok \[0\]" pr "${far[h1]}" write $(($(blockdev --getsize64 /dev/san/h1) - 4096)) 1
is "  and it is not allowed to use another method on the reserved LUN" "do not share.*The LUN is reserved.*\[1\]" \
    luna mount /dev/san/h1 /mnt/h1 --name h1 -o fence=lease
exit "$failed"
