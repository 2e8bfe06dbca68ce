#!/bin/bash
# The second controller of the array is on standby (ALUA). Its paths get a key at the mount, so a failover costs no guest an error.
#   san.sh run -n 2 -s 2G cases/standby.sh
# shellcheck disable=SC1091,SC2119,SC2154
. check
. disks
. paths
ACTIVE=0 STANDBY=2
target=/sys/kernel/config/target
groups=$target/core/iblock_0/lun/alua
set_state() { echo "$2" >"$groups/controller$1/alua_access_state"; }
for n in 1 2; do
    mkdir "$groups/controller$n"
    echo $n >"$groups/controller$n/tg_pt_gp_id"
    echo controller$n >"$target/iscsi/iqn.2026-01.san:array/tpgt_$n/lun/lun_0/alua_tg_pt_gp"
done
set_state 1 $ACTIVE; set_state 2 $STANDBY
for h in h1 h2; do failover_map $h /dev/san/${h}a /dev/san/${h}b; done
is "a standby path refuses reads" "\[1\]" dd if=/dev/san/h1b of=/dev/null count=1 iflag=direct
lunas
is "all four paths have a key" " 4 registered" san keys h1
dmesg -C; sleep 6
is "the periodic check causes no read errors" "^0 " grep -c 'I/O error' <(dmesg)

head -c 1M /dev/zero >/mnt/h1/disk
disk=$(luna attach --lock none --bypass-writes /mnt/h1/disk)
is "the writes of an attached image bypass the daemon" "\[0\]" direct "$disk"
hammer run "$disk" /run/state 256 2 8 10 >/run/guest &
sleep 2
set_state 2 $ACTIVE
for h in h1 h2; do dmsetup message $h 0 switch_group 2; done
sleep 1; set_state 1 $STANDBY
wait
is "its guest has had no error in the failover" " 0 wrong, 0 errors" cat /run/guest
is "no host had to register again" "^ \[1\]" grep -h 'registered again' /run/luna/*.log
luna detach "$disk" >/dev/null

put /mnt/h2/f before; sync /mnt/h2/f /mnt/h2; kill_host h2
is "a host is recovered while its first path is on standby" "\[0\]" timeout 90 bash -c 'echo after >>/mnt/h1/f'
is "  and is fenced on the active one" "EBADE" pr /dev/san/h2b write 1048576 1
exit "$failed"
