#!/bin/bash
# The recovery drill, twice in a row: the service backs up VMs to the kernel's NFS server, the volume is lost, and one command brings it back.
#   san.sh run -n 1 -s 256M cases/drill.sh
# shellcheck disable=SC1091,SC2317
. check
vms=/mnt/h1
share=/mnt/backup
template=$vms/images/900/base-900-disk-0.raw

# The export has the default options, so root is squashed.
start_nfs() {
    mkdir -p /dev/shm/nas /var/lib/nfs/v4recovery "$share" && chown nobody /dev/shm/nas && touch /var/lib/nfs/{etab,rmtab} &&
        modprobe -a nfsd nfsv4 && mount -t nfsd nfsd /proc/fs/nfsd &&
        exportfs -i -o rw,fsid=0,no_subtree_check 127.0.0.1:/dev/shm/nas &&
        rpc.mountd -N 3 && rpc.nfsd -N 3 --grace-time 10 2 && mount -t nfs4 127.0.0.1:/ "$share"
}
write() { dd if=/dev/urandom of="$1" bs=256K seek="$2" count=1 iflag=fullblock conv=notrunc,fsync status=none; }
# All that must come back.
describe() {
    cksum "$vms"/images/*/*.raw
    stat -c '%n %u %a' "$vms"/images/* "$vms"/images/*/*.raw
    lsattr "$template"
    luna limit "$vms"/images/100/vm-100-disk-1.raw
    luna quota "$vms"/images/100 --json | grep -o '"size": *[0-9]*'
    luna protect "$vms" 2>/dev/null | grep ^policy
}
await_protection() {
    local deadline=$((SECONDS + 200))
    until luna protect "$vms" 2>&1 | grep -q "^VMs  *$1 protected$" || ((SECONDS > deadline)); do sleep 3; done
    luna protect "$vms"
}

is "the NFS share is mounted" "\[0\]" start_nfs
lunas
mkdir -p "$vms"/images/{100,101,102,103,900}
put_random "$template" 12M
for id in 101 102; do
    is "linked clone $id" "\[0\]" luna clone "$template" "$vms/images/$id/vm-$id-disk-0.raw"
    write "$vms/images/$id/vm-$id-disk-0.raw" $((id - 100))
done
for disk in 100/vm-100-disk-{0,1} 103/vm-103-disk-0; do write "$vms/images/$disk.raw" 3; done
chmod 444 "$template"
chattr +i "$template"
is "quota" "\[0\]" luna quota "$vms"/images/100 --size 100M
is "limit" "\[0\]" luna limit "$vms"/images/100/vm-100-disk-1.raw --iops 5000
is "policy" "\[0\]" luna protect "$vms"/images --snapshots daily=3 --backup "$share"
luna protect --serve &>/out/service.log &
is "the service protects all VMs" "5 protected.*\[0\]" await_protection 5
rm -r "$vms"/images/103
is "a VM is destroyed" "\[0\]" luna protect "$vms"/images/103 --forget

for round in 1 2; do
    write "$vms"/images/101/vm-101-disk-0.raw $((10 + round))
    is "round $round: a guest's last writes are backed up" "\[0\]" luna protect "$vms"/images/101 --now
    describe >/tmp/before
    for ((attempt = 0; attempt < 60; attempt++)); do luna umount "$vms" 2>/dev/null && break; sleep 1; done
    is "the LUN is wiped" "\[0\]" blkdiscard --force /dev/san/h1
    lunas
    is "one command restores everything" "\[0\]" luna backup restore "$share" --into "$vms"
    describe >/tmp/after
    is "disks, settings and policy are as before" "\[0\]" diff /tmp/before /tmp/after
    is "the clones share their blocks" "\[0\]" test "$(df -m --output=used "$vms" | tail -n 1)" -lt 22
    is "the service protects them again" "4 protected.*\[0\]" await_protection 4
done
is "all backups are intact" "\[0\]" luna backup verify "$share"
exit "${failed:?}"
