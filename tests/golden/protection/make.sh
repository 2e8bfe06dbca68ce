#!/bin/bash
# Makes the golden backup repository and policies of one release, with the binary of that release. Run it once per release, as root.
#
#   tests/contain.sh tests/golden/protection/make.sh COMMIT "$(tests/earlier.sh COMMIT)"
#
# It writes the directory COMMIT beside this script. tests/tests/all/golden_protection.rs opens its sites.tar.xz:
#
#   primary.lun      a volume with the VMs, their policies and job records, and the bases of the next backups
#   secondary.lun    a volume with their replicas
#   share/           the repository, with backups from noon on June 1, 2 and 3, 2026
#   expected/DATE/   the files of each day
#   list.json        the output of `luna backup list`; report.json is that of `luna protect`
#
# The .jsonl files repeat the stored JSON documents for the unit tests. When a release stores a new field, give it a value here.
set -euo pipefail
if [ $# != 2 ]; then
    echo "usage: tests/golden/protection/make.sh COMMIT LUNA" >&2
    exit 2
fi
# The script changes the host name and /etc.
[ -n "${LUNA_GOLDEN_UNSHARED:-}" ] || LUNA_GOLDEN_UNSHARED=1 exec unshare --mount --uts --propagation private "$0" "$@"
binary=$(realpath "$2")
output=$(dirname "$(realpath "$0")")/$1
if [ -e "$output" ]; then
    echo "make.sh: $output exists, and golden copies are never replaced. Use the name of another commit." >&2
    exit 1
fi
# A policy stores absolute paths, so the test uses the same directory.
work=/tmp/luna-golden/protection
export TZ=UTC NO_FAKE_STAT=1 DONT_FAKE_MONOTONIC=1
umask 022

begin_day() {
    today=2026060$1
    clock=$(printf %+d $(($(date -d "$today 12:00" +%s) - $(date +%s))))
}

luna() {
    faketime -m -f "$clock" ./luna "$@"
}

# exits_with STATUS COMMAND...
exits_with() {
    local status=0
    "${@:2}" || status=$?
    [ "$status" = "$1" ]
}

# write_blocks IMAGE FIRST COUNT: every 4 KiB block is unique, and compresses well.
write_blocks() {
    mkdir -p "primary/${1%/*}"
    seq -f "$1 $today %.0f" "$2" $(($2 + $3 - 1)) | awk '{ printf "%-4095s\n", $0 }' |
        dd of="primary/$1" bs=4096 iflag=fullblock seek="$2" conv=notrunc,fsync status=none
}

create_sites() {
    local site
    hostname golden
    mkdir -p $work
    mount -t tmpfs -o mode=755 none $work
    cd $work
    mkdir -p primary secondary share etc/{upper/pve,work} output
    ln -s "$binary" luna
    mount -t tmpfs -o mode=755,size=64M none share
    mount -t overlay -o lowerdir=/etc,upperdir=etc/upper,workdir=etc/work none /etc
    mount -t tmpfs none /etc/pve
    for site in primary secondary; do
        truncate -s 256M $site.lun
        ./luna mkfs --yes --slots 2 --label $site $site.lun >/dev/null
        ./luna mount $site.lun $site --name $site --listen 127.76.85.1:0
    done
}

# VM 100 is healthy. VM 101 needs a template, has a disk that cannot be saved, and loses another. VM 102 is being filled, and its
# replication fails. VM 103 is excluded. An immutable snapshot of VM 104 becomes a backing file. Those in manual/ have no policy.
create_vms() {
    local image
    for image in images/{100/{disk,data},101/departed,102/disk,103/disk,104/disk} templates/base manual/{rotated,damaged,unmarked}/disk; do
        write_blocks "$image.raw" 0 40
    done
    chown 1234:5678 primary/images/100{,/disk.raw}
    chmod 750 primary/images/100
    chmod 640 primary/images/100/disk.raw
    mkdir /etc/pve/qemu-server
    printf 'luna: vms\n\tpath %s\n' $work/primary >/etc/pve/storage.cfg
    printf '%s\n' 'memory: 2048' 'scsi0: vms:100/disk.raw' 'scsi1: vms:100/data.raw' >/etc/pve/qemu-server/100.conf
    qemu-img create -q -f qcow2 -F raw -b ../../templates/base.raw primary/images/101/clone.qcow2
    ln -s ../103/disk.raw primary/images/101/link.raw
    luna protect primary/images --snapshots daily=3 --backup share --backup-at 02:30 --backup-keep 30 --compress \
        --replicate $work/secondary/replica --via "$work/luna receive" --every 6h --freeze --transfers 3
    luna protect primary/images/102 --snapshots off --via false
    luna protect primary/images/103 --exclude
}

run_jobs() {
    exits_with 1 luna protect primary/images --run
    luna backup run primary/manual/rotated --to share --keep 2 --chain 2 --expect-every 2d
    mkdir -p "expected/$today"
    cp -a primary/{images,manual,templates} "expected/$today"
}

# Leaves the mark of a damaged export on the share, one that is pending on the volume, and the note that the share was full.
cause_trouble() {
    local file
    luna backup run primary/manual/{damaged,unmarked} --to share
    for file in share/manual-{damaged,unmarked}.*/*.qcow2; do
        LC_ALL=C sed -i 's/disk.raw 2026/disk.raw XXXX/' "$file"
    done
    exits_with 1 luna backup verify share manual/damaged
    mount -o "remount,size=$(df --output=used -B1 share | tail -n 1 | tr -d ' ')" share
    exits_with 1 luna backup run primary/manual/unmarked --to share
    mount -o remount,ro,size=64M share
    exits_with 1 luna backup verify share manual/unmarked
    mount -o remount,rw share
}

store_documents() {
    local file
    awk 1 primary/.luna-protect/policies.json >output/policies.jsonl
    awk 1 primary/.luna-protect/*.job >output/records.jsonl
    for file in share/*/*.json; do
        sed 's/^ *//' "$file" | paste -sd '\0'
    done >output/manifests.jsonl
    for file in primary/images/100/disk.raw@protect.*; do
        getfattr --only-values -n user.luna.schedule-terms "$file" | awk 1
    done >output/terms.jsonl
    exits_with 1 luna backup list share --json >list.json
    exits_with 1 luna protect primary --json >report.json
}

create_sites
begin_day 1
create_vms
run_jobs

begin_day 2
write_blocks images/100/disk.raw 17 3
write_blocks manual/rotated/disk.raw 5 1
fallocate --punch-hole --offset 0 --length 64K primary/images/100/disk.raw
truncate -s 100001 primary/images/100/data.raw
rm primary/images/101/departed.raw
snapshots=(primary/images/104/disk.raw@protect.*)
chattr +i "${snapshots[0]}"
qemu-img create -q -f qcow2 -F raw -b "../104/${snapshots[0]##*/}" primary/images/101/overlay.qcow2
run_jobs

begin_day 3
write_blocks images/100/disk.raw 100 8
echo 'cores: 4' >>/etc/pve/qemu-server/100.conf
truncate -s 16M primary/images/102/new.raw
exec {writer}<>primary/images/102/new.raw
# The daemon reports its open disks every two seconds.
sleep 5
run_jobs
luna protect primary/images/100 --now
cause_trouble
# The service leaves a note that it runs on this host.
exits_with 124 faketime -m -f "$clock" timeout 5 ./luna protect primary --serve
store_documents
exec {writer}<&-

./luna umount primary
./luna umount secondary
tar --create --xz --sparse --numeric-owner --file output/sites.tar.xz {primary,secondary}.lun share expected {list,report}.json
cp -r output "$output"
ls -l "$output"
