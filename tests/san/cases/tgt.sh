#!/bin/bash
# A second real target: tgt, which runs in user space. Its reservations cannot fence safely, so the hosts need another method. It also refuses
# MODE SENSE to a host without a key, which makes the kernel miss its write cache.
#   san.sh run -n 2 -s 2G cases/tgt.sh
# shellcheck disable=SC1091,SC2154
. check
. paths
name=iqn.2026-01.san:tgt portal=10.77.3.1
truncate -s "$SAN_size" /dev/shm/tgt
ip addr add $portal/32 dev fabric
mkdir -p /run/tgtd /mnt/h1 /mnt/h2
setsid tgtd -f --iscsi portal=$portal:3260 </dev/null >/out/tgtd.log 2>&1 &
is "tgtd starts" "\[0\]" within 30 "State: ready" tgtadm --op show --mode sys
tgtadm --lld iscsi --op new --mode target --tid 1 -T $name
tgtadm --lld iscsi --op new --mode logicalunit --tid 1 --lun 1 -b /dev/shm/tgt
tgtadm --lld iscsi --op bind --mode target --tid 1 -I ALL
# log_in HOST: makes its disk at tgt /dev/san/HOST
log_in() {
    local session disks try
    iscsiadm -m node -o new -T $name -p $portal:3260,1 -I "$1" >/dev/null
    iscsiadm -m node -T $name -I "$1" -l >/dev/null
    for session in /sys/class/iscsi_session/*; do [[ $(<"$session/targetname") == "$name" && $(<"$session/ifacename") == "$1" ]] && break; done
    for ((try = 0; try < 100; try++)); do
        disks=("$session"/device/target*/*:1/block/*)
        [ -b "/dev/${disks[0]##*/}" ] && break
        sleep 0.1
    done
    ln -sfn "/dev/${disks[0]##*/}" "/dev/san/$1"
}

log_in h1
is "tgt refuses the kernel's registration, which asks for APTPL" "failed.*\[1\]" pr /dev/san/h1 replace a1
is "  and accepts one without it" "\[0\]" sg_persist -n -o -I -S a1 /dev/san/h1
is "  it reserves with a wrong key" "\[0\]" pr /dev/san/h1 reserve bad 5
log_in h2
is "a host with a key sees the write cache" "^write back" cat "$(sysfs /dev/san/h1)/queue/write_cache"
is "  a host that finds the LUN reserved does not" "^write through" cat "$(sysfs /dev/san/h2)/queue/write_cache"
sg_persist -n -o -I -S 0 /dev/san/h1

is "mkfs" "\[0\]" luna mkfs -y -f /dev/san/h1
is "the mount is refused, and says why" "cannot be reserved safely.*as tgt does.*fence_cmd.*\[1\]" luna mount /dev/san/h1 /mnt/h1 --name h1
is "  no key is left" "^ \[0\]" keys_of /dev/san/h1
for h in h1 h2; do is "$h mounts with another method" "\[0\]" luna mount /dev/san/$h /mnt/$h --name $h -o fence_cmd=/bin/true; done
is "  and h2 sends flushes now" "^write back" cat "$(sysfs /dev/san/h2)/queue/write_cache"
put /mnt/h2/f before; sync /mnt/h2/f /mnt/h2; kill_host h2
is "a failed host is recovered" "^before" timeout 90 head -c 6 /mnt/h1/f
is "umount" "\[0\]" luna umount /mnt/h1
is "fsck" "clean.*\[0\]" luna fsck -n /dev/san/h1
exit "$failed"
