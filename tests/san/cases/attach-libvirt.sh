#!/bin/bash
# "FUSE bypass" of docs/reference/libvirt.md, with libvirt, QEMU and udev. guest/libvirt has more settings.
#   san.sh run -n 2 -s 8G cases/attach-libvirt.sh
# shellcheck disable=SC1091,SC2016,SC2317
. check
. disks
. libvirt
F=/srv/vms/vm1.raw

# The guest overwrites one block after the other, so the disk has old data there. Its second half is a hole.
make_disk() {
    as --32 -o /run/guest.o "$REPO/tests/hosts/guest.S" && ld -m elf_i386 -Ttext 0x7c00 --oformat binary -o /run/disk /run/guest.o &&
        truncate -s 8K /run/disk && head -c 32M /dev/urandom >>/run/disk && dd if=/run/disk of="$F" bs=1M conv=fsync && truncate -s 64M "$F"
}
writes() { local n; read -r _ _ _ _ n _ <"$1/stat"; echo "$n"; }
# route MOUNT: which way the next 20 writes of the guest take. All that reaches Luna passes its one loop device.
route() {
    local device loop all through i
    device=/sys/dev/block/$(stat -L -c %Hr:%Lr "$(luna attach --show "$1/vm1.raw")") || return
    loop=$(grep -l 5500388560982769664 /sys/block/loop*/loop/sizelimit) && loop=${loop%/loop/sizelimit}
    [ -e "$loop" ] || return
    through=$(writes "$loop") all=$(writes "$device")
    for ((i = 0; $(writes "$device") < all + 20; i++)); do ((i < 100)) || return; sleep 0.3; done
    if (($(writes "$loop") == through)); then echo "past Luna"; else echo "through the file"; fi
}
becomes_direct() { local i way; for ((i = 0; i < 30; i++)); do way=$(route "$1") || return; [ "$way" != "past Luna" ] || return 0; done; return 1; }
detached() { local device; device=$(luna attach --show "$1/vm1.raw") && [ -z "$device" ]; }
nothing_left() { no_device && ! compgen -G '/dev/luna/*' && ! compgen -G '/run/luna/libvirt/*'; }
locks_file() { flock --nonblock "$1" true; }

install_packages
mount_both

must mkfs.ext4 -q -L guestfs /run/ext4 8M; cp /run/ext4 /srv/vms/ext4.raw
L=$(losetup -f --show /run/ext4)
is "udev finds a file system on an ordinary device" "\[0\]" soon test -e /dev/disk/by-label/guestfs
losetup -d "$L"; must soon test ! -L /dev/disk/by-label/guestfs
D=$(luna attach --lock none /srv/vms/ext4.raw)
is "an attached disk becomes direct" "\[0\]" direct "$D"
udevadm settle
is "  udev knows it" "S: mapper/${D##*/}" udevadm info "$D"
is "  but has not looked into it or its parts" "\[1\]" bash -c 'udevadm info --export-db | grep guestfs'
is "detach" "\[0\]" luna detach "$D"
is "  removes all nodes" "\[0\]" soon no_device

IN_USE='the image is in use.*\[1\]'
E=/srv/vms/ext4.raw
D=$(luna attach --lock none $E)
exec {open}<"$D"
is "an open device without a lock gets no exclusive one" "is in use; stop.*\[1\]" luna attach --lock exclusive $E
exec {open}<&-
is "  which leaves the image unlocked" "\[0\]" soon locks_file /mnt/h2/ext4.raw
is "a closed one does" "\[0\]" luna attach --lock exclusive $E
is "  but only once" "$IN_USE" luna attach --lock exclusive $E
is "  the device keeps its mode" "already attached without --bypass-writes.*\[0\]" luna attach --lock none --bypass-writes $E
truncate -s 16M $E
is "  it grows" "\[0\]" luna attach $E
is "  and stays locked" "$IN_USE" luna attach --lock exclusive /mnt/h2/ext4.raw
is "  also against the flock of an earlier hook" "\[1\]" locks_file /mnt/h2/ext4.raw
must luna detach $E
luna attach --lock exclusive --bypass-writes $E >/run/race-1 2>&1 &
racer=$!
luna attach --lock exclusive --bypass-writes /mnt/h2/ext4.raw >/run/race-2 2>&1
wait $racer
D=$(grep -h ^/dev/mapper/ /run/race-?)
is "one of two racing hosts wins" "^1 \[0\]" grep -c . <<<"$D"
[[ $(</run/race-1) == "$D"* ]] || E=/mnt/h2/ext4.raw
is "  a user who does not accept its mode is refused" "already attached with --bypass-writes.*\[1\]" luna attach --lock shared $E
must luna detach "$D"
is "  the lock ends with the attachment" "\[0\]" soon locks_file /mnt/h2/ext4.raw

start_a
start_b
must make_disk
cat >/run/vm1.xml <<END
<domain type='qemu'>
  <name>vm1</name>
  <uuid>d257785a-1b02-4d2e-b57b-9a38bc2d6b40</uuid>
  <memory unit='MiB'>32</memory>
  <os><type arch='x86_64' machine='q35'>hvm</type></os>
  <features><acpi/></features>
  <devices>
    <disk type='block' device='disk'>
      <driver name='qemu' type='raw' cache='none' io='native' error_policy='stop' rerror_policy='stop'/>
      <source dev='/dev/luna$F'/>
      <target dev='vda' bus='virtio'/>
    </disk>
  </devices>
</domain>
END

sed "s/ cache='none' io='native'//" /run/vm1.xml >/run/cached.xml
is "the hook refuses the page cache" "write cache='none'.*\[1\]" a create /run/cached.xml
must a define /run/vm1.xml
must a start vm1
is "the writes of the guest go past Luna" "\[0\]" becomes_direct /srv/vms
is "  and the status says so" "vm1.raw as /dev/mapper/luna-.*--bypass-writes.*locked, active, FUSE bypass" luna status /srv/vms
is "the daemon restarts under it" "now runs.*\[0\]" soon luna restart /srv/vms
is "  and its writes bypass FUSE again" "\[0\]" becomes_direct /srv/vms
is "a second start is refused" "$IN_USE" b create /run/vm1.xml
is "  also with the file as the disk" "Failed to get .* lock.*\[1\]" qemu-io -f raw -c 'write 60M 4k' /mnt/h2/vm1.raw
sed '/<uuid>/d; s/<name>vm1/<name>vm2/' /run/vm1.xml >/run/vm2.xml
is "  and under another name on the same host" "$IN_USE" a create /run/vm2.xml
is "qemu-img can read it with -U" "\[0\]" qemu-img dd -U -f raw bs=4k count=1 if=/mnt/h2/vm1.raw of=/run/copy
must a migrate --offline --persistent vm1 "$B"
is "an offline migration keeps the mark" "luna:incoming" b dumpxml vm1
is "  but a start after it is refused" "$IN_USE" b start vm1
must a suspend vm1
is "a second start is refused while the first one is paused" "$IN_USE" b create /run/vm1.xml
must a resume vm1
is "  which leaves no device there" "\[0\]" soon detached /mnt/h2

is "migration" "\[0\]" a migrate --live --persistent --undefinesource vm1 "$B" tcp://127.0.0.1
is "  the old host has no device" "\[0\]" soon detached /srv/vms
is "  the writes go past Luna on the new one" "\[0\]" becomes_direct /mnt/h2
is "  the lock has moved too" "$IN_USE" a create /run/vm1.xml
is "and back" "\[0\]" b migrate --live --persistent --undefinesource vm1 "$A" tcp://127.0.0.1
is "  past Luna" "\[0\]" becomes_direct /srv/vms

is "a snapshot while it runs" "\[0\]" luna snapshot $F --name before
is "  has all blocks of one boot" "^1 [0-9]{3,} \[0\]" shown written $F@before
before=$(written $F@before)
is "  first writes over it go through the file" "^through the file \[0\]" route /srv/vms
truncate -s '>128M' $F
is "the device grows" "\[0\]" luna attach $F
is "  and the disk of QEMU" "\[0\]" a blockresize vm1 vda 128M
is "  to the new size" "Capacity: +134217728" a domblkinfo vm1 vda
is "a rollback is refused" "in use.*\[1\]" luna rollback $F $F@before
is "an unmount is refused" "in use.*\[1\]" luna umount /srv/vms
is "power off" "\[0\]" a destroy vm1
is "  leaves no device and no link" "\[0\]" soon nothing_left
is "  another host finds all blocks" "^1 [0-9]+ \[0\]" shown written /mnt/h2/vm1.raw

is "second start" "\[0\]" a start vm1
is "  the guest writes" "\[0\]" route /srv/vms
kill -KILL "$(cat /run/libvirt/qemu/vm1.pid)"
is "a crash of QEMU leaves no device and no link" "\[0\]" soon nothing_left
is "  the disk has two boots" "^2 [0-9]+ \[0\]" shown written $F
is "rollback" "\[0\]" luna rollback $F $F@before
is "  to the content of the snapshot" "^$before \[0\]" written $F
is "start after it" "\[0\]" a start vm1
is "  the guest writes" "\[0\]" route /srv/vms
must a destroy vm1
is "  it was the second boot of this content" "^2 [0-9]+ \[0\]" shown written $F

must a start vm1
must a migrate --live vm1 "$B" tcp://127.0.0.1
b dumpxml vm1 >/run/migrated.xml
is "a migrated VM keeps the mark" "\[0\]" grep -q luna:incoming /run/migrated.xml
must b save vm1 /run/vm1.saved
must a start vm1
is "  but its saved state does not count as a migration" "$IN_USE" b restore /run/vm1.saved
is "  nor does a copy of its XML" "$IN_USE" b create /run/migrated.xml
must b define /run/migrated.xml
is "  nor a definition made from it" "$IN_USE" b start vm1
is "  which does not hinder a migration" "\[0\]" a migrate --live vm1 "$B" tcp://127.0.0.1
must b managedsave vm1
must a start vm1
is "a managed save that is older than the disk is refused" "saved memory on h2 is older than $F.*\[1\]" b start vm1
# With a later time, only the lock stands between that memory and the disk.
must on b touch --no-create --date tomorrow /var/lib/libvirt/qemu/save/vm1.save
is "  and a newer one does not count as a migration" "$IN_USE" b start vm1
kill "$(</run/a.pid)"
must soon test ! -e /run/a.pid
libvirtd --pid-file /run/a.pid >>/out/libvirtd-a.log 2>&1 &
must soon a version
is "the VM survives a restart of libvirt" "running" a domstate vm1
is "  and so does its lock" "$IN_USE" b start vm1
is "  the refusals have kept the saved memory" "\[0\]" on b test -s /var/lib/libvirt/qemu/save/vm1.save
must a destroy vm1
is "the saved VM starts once the image is free" "\[0\]" b start vm1
must b destroy vm1

end_b
is "umount h1, while libvirt runs" "\[0\]" luna umount /srv/vms
is "umount h2" "\[0\]" luna umount /mnt/h2
is "no device is left" "\[0\]" soon no_device
is "fsck" "clean.*\[0\]" luna fsck -n /dev/san/h1
exit "${failed:?}"
