#!/bin/bash
# Makes the golden backup repository and policies of one release, with the binary of that release. Run it once per release, as root.
#
#   tests/contain.sh tests/golden/protection/make.sh COMMIT "$(tests/earlier.sh COMMIT)"
#
# It writes the directory COMMIT beside this script. tests/tests/all/golden_protection.rs opens its sites.tar.xz:
#
#   primary.lun      a volume with the VMs, their policies and job records, and the bases of the next backups
#   secondary.lun    a volume with their replicas
#   share/           the repository, with backups from noon on June 1, 2 and 3, 2026; the first one of win is held
#   vault/           a repository with the weekly, monthly and yearly backups of ledger/
#   attic/           a repository with the backups of two guests that have had the ID 105: the VM payroll, and from June 3 the container shop
#   expected/DATE/   the files of each day, and in host/ the definition and the firmware state of the guest mail
#   list.json        the output of `luna backup list`; vault.json is that for vault/
#   report.json      the output of `luna protect`; history.json is that of `luna vm list` for the guest mail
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
    today=$1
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
    mkdir -p primary secondary share vault attic etc/{upper/{pve,libvirt/qemu},work} output host
    ln -s "$binary" luna
    mount -t tmpfs -o mode=755,size=64M none share
    mount -t tmpfs -o mode=755,size=64M none vault
    mount -t tmpfs -o mode=755,size=64M none attic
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
    printf '%s\n' 'memory: 2048' 'scsi0: vms:100/disk.raw' 'scsi1: vms:100/data.raw' 'scsi2: lvm:scratch,backup=0' >/etc/pve/qemu-server/100.conf
    qemu-img create -q -f qcow2 -F raw -b ../../templates/base.raw primary/images/101/clone.qcow2
    ln -s ../103/disk.raw primary/images/101/link.raw
    luna protect primary/images --snapshots daily=3 --backup share --backup-at 02:30 --backup-keep 30 --compress \
        --replicate $work/secondary/replica --via "$work/luna receive" --every 6h --freeze --transfers 3
    luna protect primary/images/102 --snapshots off --via false
    luna protect primary/images/103 --exclude
}

libvirt_disk() {
    echo "<disk type='file' device='disk'><driver type='${2##*.}'/><source file='$work/$2'/><target dev='$1'/></disk>"
}

# The libvirt guests win and dos share the directory pool/. win has UEFI variables on its host, and a disk behind a symbolic link. The TPM
# state of dos cannot be read. linux has a directory of its own, firmware on the volume, and a disk on the other volume.
create_guests() {
    local image
    for image in pool/{dos,win,win-data,linux/disk,linux/log}; do
        write_blocks "$image.raw" 0 8
    done
    ln -s win-data.raw primary/pool/link.raw
    echo firmware >primary/pool/linux/code.fd
    echo variables >host/win_VARS.fd
    truncate -s 1G host/linux.tpm
    mkdir secondary/pool
    truncate -s 1M secondary/pool/linux.raw
    chattr +i primary/pool/win-data.raw
    chattr +a primary/pool/linux/log.raw
    ./luna limit primary/pool/win.raw --iops 5000
    ./luna quota primary/pool/linux --size 20M --files 100
    cat >/etc/libvirt/qemu/win.xml <<END
<domain><name>win</name><uuid>6f3c2a1e-0000-4000-8000-000000000001</uuid><os><nvram>$work/host/win_VARS.fd</nvram></os>
<devices>$(libvirt_disk vda primary/pool/win.raw)$(libvirt_disk vdb primary/pool/link.raw)</devices></domain>
END
    cat >/etc/libvirt/qemu/linux.xml <<END
<domain><name>linux</name><uuid>6f3c2a1e-0000-4000-8000-000000000002</uuid><os><loader>$work/primary/pool/linux/code.fd</loader></os>
<devices>$(libvirt_disk vda primary/pool/linux/disk.raw)$(libvirt_disk vdb secondary/pool/linux.raw)
<tpm><backend type='emulator'><source type='file' path='$work/host/linux.tpm'/><encryption secret='1'/></backend></tpm></devices></domain>
END
    cat >/etc/libvirt/qemu/dos.xml <<END
<domain><name>dos</name><uuid>6f3c2a1e-0000-4000-8000-000000000003</uuid><devices>$(libvirt_disk vda primary/pool/dos.raw)
<tpm><backend type='emulator'><source type='file' path='$work/host'/></backend></tpm></devices></domain>
END
    # None of them runs.
    printf '%s\n' '#!/bin/sh' 'case "$*" in list*--all*) ls /etc/libvirt/qemu | sed "s/.xml$//" ;; esac' >host/virsh
    chmod +x host/virsh
    PATH=$work/host:$PATH
    luna protect secondary/pool --backup share
    luna protect primary/pool --backup share --backup-at 02:30 --backup-keep 30 --backup-chain 14 --backup-verify 1h --freeze-backups
}

# define NAME NUMBER DEVICES [ELEMENTS]
define() {
    printf '<domain><name>%s</name><uuid>6f3c2a1e-0000-4000-8000-%012d</uuid>%s<devices>%s</devices></domain>\n' "$1" "$2" "${4:-}" "$3" \
        >"/etc/libvirt/qemu/$1.xml"
}

# The guest mail gets another disk content, definition and firmware state each day.
change_mail() {
    local cdrom="<disk type='file' device='cdrom'><source file='$work/primary/office/mail/seed.iso'/><target dev='sda'/></disk>"
    local tpm="<tpm><backend type='emulator'><source type='dir' path='$work/host/mail-tpm'/></backend></tpm>"
    write_blocks office/mail/disk.raw 0 2
    mkdir -p host/mail-tpm "expected/$today/host"
    echo "variables of $today" >host/mail_VARS.fd
    echo "keys of $today" >host/mail-tpm/tpm2-00.permall
    define mail 4 "$(libvirt_disk vda primary/office/mail/disk.raw)$cdrom$tpm" "<title>$today</title><os><nvram>$work/host/mail_VARS.fd</nvram></os>"
    cp -r /etc/libvirt/qemu/mail.xml host/mail{_VARS.fd,-tpm} "expected/$today/host"
}

# mail has a CD-ROM image, build runs from an overlay, scratch is excluded, and one image belongs to a Kubernetes claim.
create_office() {
    local image
    for image in office/{mail/seed.iso,{build,scratch,pvc-1}/disk.raw}; do
        write_blocks "$image" 0 2
    done
    setfattr -n user.luna.csi -v '{"claim":"shop/web"}' primary/office/pvc-1/disk.raw
    qemu-img create -q -f qcow2 -o cluster_size=4096 -F raw -b disk.raw primary/office/build/overlay.qcow2
    change_mail
    define build 5 "$(libvirt_disk vda primary/office/build/overlay.qcow2)"
    define scratch 6 "$(libvirt_disk vda primary/office/scratch/disk.raw)"
    luna protect primary/office --snapshots daily=9 --backup share --backup-at 02:30
    luna protect primary/office/scratch --exclude
}

commit_overlay() {
    define build 5 "$(libvirt_disk vda primary/office/build/disk.raw)"
    rm primary/office/build/overlay.qcow2
}

# The new guest rescue borrows the disk of build.
borrow_disk() {
    write_blocks office/rescue/disk.raw 0 2
    define rescue 7 "$(libvirt_disk vda primary/office/rescue/disk.raw)$(libvirt_disk vdb primary/office/build/disk.raw)"
}

back_up_ledger() {
    write_blocks ledger/disk.raw 0 2
    luna protect primary/ledger --run
    mkdir -p "expected/$today"
    cp -a primary/ledger "expected/$today"
}

# Each period has another count, and keeps a backup that the others do not.
create_ledger() {
    local day
    begin_day 20240110
    write_blocks ledger/disk.raw 0 2
    luna protect primary/ledger --backup vault --backup-at 02:30 --backup-keep 2 --backup-chain 1 --backup-keep-weekly 3 \
        --backup-keep-monthly 4 --backup-keep-yearly 2 --after-backup "echo \$LUNA_VM >>$work/after.log" --after-backup-timeout 1h
    for day in 20240110 20250110 20260110 20260310 20260410 20260504 20260511 20260518 20260525; do
        begin_day $day
        back_up_ledger
    done
}

# create_105 KIND LINE...: destroys the guest 105, if there is one, and gives its ID to a new guest.
create_105() {
    rm -rf primary/rented/images/105 /etc/pve/{qemu-server,lxc}/105.conf
    write_blocks rented/images/105/vm-105-disk-0.raw 0 2
    mkdir -p "/etc/pve/$1"
    printf '%s\n' "${@:2}" >"/etc/pve/$1/105.conf"
}

create_rented() {
    printf '\nluna: rented\n\tpath %s\n' $work/primary/rented >>/etc/pve/storage.cfg
    create_105 qemu-server 'name: payroll' 'scsi0: rented:105/vm-105-disk-0.raw' 'smbios1: uuid=6f3c2a1e-0000-4000-8000-000000000105'
    luna protect primary/rented/images --snapshots daily=9 --backup attic --backup-at 02:30 --backup-keep 2 --backup-keep-yearly 7
}

run_jobs() {
    back_up_ledger
    luna protect primary/rented/images --now
    luna protect primary/office --run
    exits_with 1 luna protect primary/images --run
    exits_with 1 luna protect primary/pool --run
    luna backup run primary/manual/rotated --to share --keep 2 --chain 2 --expect-every 2d
    cp -a primary/{images,manual,office,pool,rented,templates} "expected/$today"
}

# Leaves the record of a lost backup, the mark of a damaged export on the share, one that is pending on the volume, and the note that the
# share was full.
cause_trouble() {
    local file
    rm share/pool-linux.*/00003-*
    exits_with 1 luna protect primary/pool/linux --now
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
    for file in {share,attic}/*/[0-9]*.json; do
        sed 's/^ *//' "$file" | paste -sd '\0'
    done >output/manifests.jsonl
    find primary/{images,office,pool,rented} -name '*.luna-vm' -exec jq --compact-output . {} + >output/descriptions.jsonl
    for file in primary/images/100/disk.raw@protect.*; do
        getfattr --only-values -n user.luna.schedule-terms "$file" | awk 1
    done >output/terms.jsonl
    exits_with 1 luna backup list share --json >list.json
    luna backup list vault --json >vault.json
    luna vm list primary ./office/mail --json >history.json
    exits_with 1 luna protect primary --json >report.json
}

create_sites
create_ledger
begin_day 20260601
create_vms
create_guests
create_office
create_rented
run_jobs
luna backup hold share win

begin_day 20260602
write_blocks images/100/disk.raw 17 3
write_blocks manual/rotated/disk.raw 5 1
fallocate --punch-hole --offset 0 --length 64K primary/images/100/disk.raw
truncate -s 100001 primary/images/100/data.raw
rm primary/images/101/departed.raw
snapshots=(primary/images/104/disk.raw@protect.*)
chattr +i "${snapshots[0]}"
qemu-img create -q -f qcow2 -F raw -b "../104/${snapshots[0]##*/}" primary/images/101/overlay.qcow2
change_mail
commit_overlay
run_jobs

begin_day 20260603
write_blocks images/100/disk.raw 100 8
echo 'cores: 4' >>/etc/pve/qemu-server/100.conf
# The firmware state of mail is created anew, as on a host that lacks it.
rm -r host/mail{_VARS.fd,-tpm}
change_mail
borrow_disk
create_105 lxc 'hostname: shop' 'rootfs: rented:105/vm-105-disk-0.raw' 'net0: name=eth0,hwaddr=BC:24:11:00:01:05'
truncate -s 16M primary/images/102/new.raw
exec {writer}<>primary/images/102/new.raw
# The daemon reports its open disks every two seconds.
sleep 5
run_jobs
luna protect primary/images/100 --now
cause_trouble
luna backup restore share mail --into primary/office/trial
# The service leaves a note that it runs on this host.
exits_with 124 faketime -m -f "$clock" timeout 5 ./luna protect primary --serve
store_documents
exec {writer}<&-

./luna umount primary
./luna umount secondary
tar --create --xz --sparse --numeric-owner --file output/sites.tar.xz {primary,secondary}.lun share vault attic expected {list,vault,report,history}.json
cp -r output "$output"
ls -l "$output"
