#!/bin/bash
# The array copies a mounted LUN to a second one with another WWID. The copy is refused, becomes a volume of its own, and replaces the original.
#   san.sh run -n 2 -s 1G cases/copy.sh
# shellcheck source=tests/san/guest/check
. check
# All hosts are one machine here, so LABEL= would see each LUN once per host. This runs a command that sees only the given devices.
# shellcheck disable=SC2317 # called through is
seeing() {
    local devices=$1 device links=()
    shift
    for device in $devices; do links+=("$(readlink -f "/sys/dev/block/$(stat -L -c %Hr:%Lr "/dev/san/$device")")"); done
    # shellcheck disable=SC2016
    LINKS="${links[*]}" unshare -m sh -c 'mount -t tmpfs none /sys/class/block && ln -s $LINKS /sys/class/block/ && exec "$@"' - "$@"
}
# The array overwrites the second LUN with the present content of the first one.
copy_lun() {
    kill -STOP "$daemon"
    cp --sparse=always /dev/shm/lun /dev/shm/copy
    kill -CONT "$daemon"
}
# From now on, the paths of this map report the WWID naa.5001020304050607.
disguise() {
    local path
    printf '\0\203\0\14\1\3\0\10\120\1\2\3\4\5\6\7' >/tmp/page
    for path in "/sys/dev/block/$(stat -L -c %Hr:%Lr "/dev/san/$1")"/slaves/*; do mount --bind /tmp/page "$path/device/vpd_pg83"; done
}
printf '#!/bin/sh\necho "$@" >>/tmp/powered-off\n' >/tmp/fence
chmod +x /tmp/fence
mkdir -p /mnt/h1 /mnt/h2 /mnt/copy
both='naa\.[0-9a-f]+, but the original is naa\.[0-9a-f]+'

is "mkfs" "\[0\]" luna mkfs -y -f --slots 2 --label vms /dev/san/h1
is "mount" "\[0\]" luna mount /dev/san/h1 /mnt/h1 --name h1
daemon=$(pgrep -f 'mount --daemon /dev/san/h1 ')
put /mnt/h1/day monday
sync /mnt/h1/day /mnt/h1
copy_lun
san second /dev/shm/copy
put /mnt/h1/day friday

is "the copy is refused" "is a copy: its device is $both.*resignature --original.*\[1\]" \
    luna mount /dev/san/h2n /mnt/copy --name h2 -o fence_cmd=/tmp/fence
is "  before any registration" "NO registered" sg_persist -k /dev/san/h2n
is "-o ro falls back to a standalone mount" "appears to be a copy.*\[0\]" luna mount /dev/san/h2n /mnt/copy --name h2 -o ro,fence_cmd=/tmp/fence
is "  with the old data" "^monday " get /mnt/copy/day
is "umount" "\[0\]" luna umount /mnt/copy
is "LABEL= never takes a copy" "only a copy.*\[1\]" seeing h2n luna mount LABEL=vms /mnt/copy --name h2 -o ro
is "doctor says so" "bad +copy: .*$both.*\[1\]" luna doctor /dev/san/h2n
is "fsck says so" "is a copy: its device is $both" luna fsck -n /dev/san/h2n
is "udev makes no links to it" "ID_FS_USAGE=filesystem \[0\]" luna udev /dev/san/h2n
is "  but to the original" "ID_FS_LABEL_ENC=vms" luna udev /dev/san/h2
is "LABEL= takes the original" "mapper/h2 is mounted right now" seeing "h2n h2" luna resignature LABEL=vms
is "the copy cannot replace an original in use" "still in use.*\[1\]" luna resignature --original /dev/san/h2n
is "  even if only its hosts are in reach" "h1 still uses the original.*\[1\]" seeing h2n luna resignature --original /dev/san/h2n
is "the original is not resignatured while it is mounted" "mounted right now by h1.*\[1\]" luna resignature /dev/san/h2

is "resignature" "\(old\).*\[0\]" luna resignature /dev/san/h2n --label old
is "the new volume mounts beside the original" "\[0\]" luna mount /dev/san/h2n /mnt/copy --name h2
is "  with the old data" "^monday " get /mnt/copy/day
is "  and the original is untouched" "^friday " get /mnt/h1/day
is "  and healthy" "^OK" luna status /mnt/h1
is "umount" "\[0\]" luna umount /mnt/copy
is "the new volume is an original" "is the original, not a copy.*\[1\]" luna resignature /dev/san/h2n
is "  and clean" "clean.*\[0\]" luna fsck -n /dev/san/h2n

# A host that sees other identifiers on the LUN in use is admitted, and they are recorded.
disguise h2
is "a host with other identifiers joins" "\[0\]" luna mount /dev/san/h2 /mnt/h2 --name h2
is "umount" "\[0\]" luna umount /mnt/h2
is "  and they are recorded beside the first" "naa.5001020304050607.naa.6001405" \
    sh -c "dd if=/dev/san/h1 bs=4k skip=3 count=1 iflag=direct status=none | grep -ao 'naa[.0-9a-f]*'"

# The first site is lost, and the replica has a stale registration.
sync /mnt/h1/day
copy_lun
kill -9 "$daemon"
umount -l /mnt/h1
is "a key on the replica" "\[0\]" sg_persist --out --register-ignore --param-sark=0x1234 /dev/san/h1n
is "the replica is refused" "is a copy.*\[1\]" luna mount /dev/san/h2n /mnt/copy --name h2
is "it becomes the original" "now has its original.*\[0\]" seeing h2n luna resignature --original /dev/san/h2n
is "  without the copied key" "^0 " sh -c "sg_persist -k /dev/san/h2n | grep -c 0x1234"
is "  and mounts without waiting for h1" "^ \[0\]" luna mount /dev/san/h2n /mnt/copy --name h2 -o fence_cmd=/tmp/fence
is "  with the latest data" "^friday " get /mnt/copy/day
is "umount" "\[0\]" luna umount /mnt/copy

# An earlier release has recorded nothing.
dd if=/dev/zero of=/dev/shm/lun bs=4k seek=3 count=1 conv=notrunc status=none
is "a LUN without a record is not mounted beside its original" "is a copy of .*\[1\]" luna mount /dev/san/h1 /mnt/h1 --name h1
dd if=/dev/zero of=/dev/shm/copy bs=4k seek=3 count=1 conv=notrunc status=none
is "a LUN that is alone learns its identity" "\[0\]" seeing h2n sh -c "luna mount /dev/san/h2n /mnt/copy --name h2 && luna umount /mnt/copy"
is "  at the next mount" "is the original, not a copy" luna resignature /dev/san/h2n

# A volume on two LUNs. h2n stands for a copy of the second one.
is "mkfs" "\[0\]" luna mkfs -y -f --slots 1 /dev/san/h1
is "an empty second LUN" "\[0\]" luna mkfs -y -f --slots 1 /dev/san/h1n
is "mount" "\[0\]" luna mount /dev/san/h1 /mnt/h1 --name h1
is "volume add" "\[0\]" luna volume add --force /mnt/h1 /dev/san/h1n
is "umount" "\[0\]" luna umount /mnt/h1
disguise h2n
is "an original and a copy are never mixed" "h2n is a copy .*whereas .*\[1\]" seeing "h1 h2n" luna mount /dev/san/h1 /mnt/h1 --name h1
is "the search takes the original" "mapper/h1n" seeing "h1 h1n h2n" sh -c "luna mount /dev/san/h1 /mnt/h1 --name h1 &&
    luna volume status /mnt/h1 && luna volume remove /mnt/h1 0 && luna umount /mnt/h1"
is "the record stays when the front moves to its LUN" "h2n is a copy: " luna fsck -n /dev/san/h2n
is "no host was powered off" "No such file" cat /tmp/powered-off

# Devices without an identity and without reservations, after a power failure of all hosts.
san refuse reservations
: >/tmp/no-page
for path in /sys/block/sd*; do mount --bind /tmp/no-page "$path/device/vpd_pg83"; done
is "mkfs" "\[0\]" luna mkfs -y -f --slots 3 /dev/san/h1
for host in h1 h2; do is "mount" "\[0\]" luna mount /dev/san/$host /mnt/$host --name $host -o fence_cmd=/tmp/fence; done
pkill -9 -f 'mount --daemon /dev/san/h[12] '
umount -l /mnt/h1 /mnt/h2
is "a mount powers nobody off" "fence_cmd is not called.*trust_lun.*\[1\]" luna mount /dev/san/h1 /mnt/h1 --name h1 -o fence_cmd=/tmp/fence
is "with trust_lun, it restarts the cluster" "\[0\]" luna mount /dev/san/h1 /mnt/h1 --name h1 -o fence_cmd=/tmp/fence,trust_lun
is "  and fences the other one" "^1 h2 " cat /tmp/powered-off
exit "$failed"
