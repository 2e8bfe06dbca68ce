#!/bin/bash
# Checks what docs/xen.md says, with real guests on two mounts of one LUN. Checks build on each other, so a failure ends the run.
set -u
# shellcheck source=tests/xen/dom0/lab.sh
. /xen-test/lab.sh

create_cluster() {
    luna serve /tmp/lun --create 1G --listen 127.0.0.1:10809 --export vms &>/out/serve.log &
    must eventually bash -c ': </dev/tcp/127.0.0.1/10809'
    must luna mkfs --yes $LUN
    must add_host hosta
    must add_host hostb
    must mount_volume hosta
    must mount_volume hostb /usr/local/sbin/stop-xen-guests
}

# remount HOST [ON_EVICT]: after it has lost the volume. stop-vms leaves that to us, because fstab has no line for the volume.
remount() {
    must eventually has_run_on_evict "$1"
    run "the unmount" on "$1" luna umount --lazy $VMS
    # Status 3 says that the volume is unmounted, but that the host could not leave the cluster.
    [[ $status == [03] ]] || give_up "$1 cannot unmount the lost volume"
    must mount_volume "$@"
}

# Field 16 of the statistics counts the flushes that the device has completed.
has_flushed_loop_device() {
    local device statistics
    read_console "$1"
    device=$(backend "$1" node)
    read -ra statistics <"/sys/block/${device#/dev/}/stat"
    echo "$flushed records, ${statistics[15]} flushes of $device"
    ((flushed > 0 && statistics[15] >= flushed))
}

# has_found NAME COUNT: at its boot, the guest has read at least so many records.
has_found() { keeps_writing "$1" && (($2 > 0 && found >= $2)); }

# check_snapshot NAME IMAGE: the guest runs on hosta.
check_snapshot() {
    read_console "$1"
    must on hostb luna snapshot "$2" --name online
    check "a snapshot from hostb has the $flushed records that were flushed before it" has_records hostb "$2@online" "$flushed"
    local before=$output
    check "the guest keeps writing" keeps_writing "$1"
    check "the snapshot has not changed" test "$(on hosta records "$2@online")" = "$before"
}

default_disk() {
    local image=$VMS/web.raw
    echo "== a raw file with the defaults of xl"
    must on hosta truncate -s 32M "$image"
    define web "format=raw,target=$image"
    must start hosta web
    check "a guest on hosta writes, flushes and verifies records" keeps_writing web
    check "each of its flushes reaches the loop device" has_flushed_loop_device web
    check_snapshot web "$image"

    refused "LIMIT: xl cannot save directly to the volume" 'Bad address' on hosta xl save web $VMS/web.saved
    check "the guest keeps writing" keeps_writing web
    check "xl saves the guest to the volume through a pipe" save hosta web
    read_console web
    must signal_daemon KILL hosta
    check "with hosta's daemon killed, hostb has all $flushed flushed records" has_records hostb "$image" "$flushed"
    check "xl restores the guest on hostb" on hostb xl restore $VMS/web.saved
    check "the guest keeps writing, and verifies all its records" keeps_writing web
    check "it has not booted again" test "$(grep -c ^found /out/xen/console/guest-web.log)" = 1
    remount hosta
    check "xl migrates it live to hosta" migrate web hostb hosta
    check "the guest keeps writing, and verifies all its records" keeps_writing web

    must signal_daemon KILL hosta
    check "when the daemon is killed under it, the guest gets an I/O error" reports web 'Input/output error'
    read_console web
    check "hostb has all $flushed flushed records" has_records hostb "$image" "$flushed"
    must eventually has_run_on_evict hosta
    check "LIMIT: stop-vms has left the guest running" xl domid web
    must on hosta xl destroy web
    remount hosta

    must start hosta web
    check "after a new start, the guest finds these records" has_found web "$flushed"
    define twin "format=raw,target=$image"
    # The script block looks for the file system's device number in hexadecimal, but losetup prints it in decimal.
    check "UNPROTECTED: Xen allows a second start even on the same host" on hosta xl create -p /tmp/twin.cfg
    must on hosta sh -c "losetup -a; stat -c %D $image"
    must on hosta xl destroy twin
    check "UNPROTECTED: Xen allows a second start on hostb" start hostb twin
    check "UNPROTECTED: the second guest writes to the image" eventually grep -q ^flushed /out/xen/console/guest-twin.log
    must on hostb xl destroy twin

    # This also shows that the verifiers can fail, and that no cache on hosta hides the write of another host.
    must on hostb dd if=/dev/urandom of="$image" bs=512 seek=17 count=1 conv=notrunc,fsync
    check "the guest on hosta notices a sector that hostb has overwritten" reports web 'record 3: damaged'
    refused "so does the verifier in dom0" 'record 3: damaged' on hosta records "$image"
    must on hosta xl destroy web
}

is_detached() { [ -z "$(on "$1" luna attach --show "$2")" ]; }

locked_disk() {
    local image=$VMS/db.raw
    local locked='the image is in use'
    echo "== a raw file with the hotplug script block-luna"
    must on hosta truncate -s 32M "$image"
    define db "format=raw,script=block-luna,target=$image"
    define twin "format=raw,script=block-luna,target=$image"
    must start hostb db
    check "a guest on hostb writes, flushes and verifies records" keeps_writing db
    check "xl migrates it live to hosta" migrate db hostb hosta
    check "the guest keeps writing, and verifies all its records" keeps_writing db
    check "hostb has detached the image" is_detached hostb "$image"
    refused "Luna refuses a second start on hostb" "$locked" start hostb twin
    refused "Luna refuses a second start on hosta" "$locked" start hosta twin
    check "the first guest keeps writing" keeps_writing db
    check_snapshot db "$image"

    check "xl saves the guest" save hosta db
    check "that detaches the image" is_detached hosta "$image"
    check "xl restores the guest on hostb" on hostb xl restore $VMS/db.saved
    check "the guest keeps writing, and verifies all its records" keeps_writing db
    refused "Luna refuses a second start on hosta" "$locked" start hosta twin

    must signal_daemon KILL hostb
    check "when the daemon is killed, stop-xen-guests destroys the guest" eventually is_gone db
    read_console db
    must start hosta twin
    check "a start on hosta finds all $flushed flushed records" has_found twin "$flushed"
    remount hostb
    must on hosta xl destroy twin
}

hung_host() {
    local image=$VMS/dns.raw
    echo "== a host that hangs, with the hotplug script block-luna"
    must on hosta truncate -s 32M "$image"
    define dns "format=raw,script=block-luna,target=$image"
    define twin "format=raw,script=block-luna,target=$image"
    must start hosta dns
    must keeps_writing dns
    must signal_daemon STOP hosta
    read_console dns
    check "while hosta hangs, a start on hostb succeeds by evicting it" start hostb twin
    must signal_daemon CONT hosta
    check "the guest on the evicted host gets an I/O error" reports dns 'Input/output error'
    check "the guest on hostb finds all $flushed flushed records" has_found twin "$flushed"
    must on hosta xl destroy dns
    must on hostb xl destroy twin
    remount hosta
}

qemu_disk() {
    local image=$VMS/mail.qcow2
    echo "== a qcow2 file with QEMU as the backend"
    must on hosta qemu-img create -f qcow2 "$image" 32M
    define mail "format=qcow2,backendtype=qdisk,target=$image"
    define twin "format=qcow2,backendtype=qdisk,target=$image"
    must start hosta mail
    check "a guest on hosta writes, flushes and verifies records" keeps_writing mail
    must xl pause mail
    read_console mail
    must on hostb qemu-img convert -U -O raw "$image" $VMS/mail.raw
    check "hostb reads all $flushed flushed records from the image" has_records hostb $VMS/mail.raw "$flushed"
    check "UNPROTECTED: QEMU allows a second start on hostb" start hostb twin
    check "UNPROTECTED: the second guest writes to the image" has_found twin "$flushed"
    must on hostb xl destroy twin
    must on hosta xl destroy mail
}

check_volume() {
    echo "== the volume"
    check "hosta unmounts" on hosta luna umount $VMS
    check "hostb unmounts" on hostb luna umount $VMS
    check "luna fsck -n finds no error" luna fsck -n $LUN
}

echo "== Xen $(xl info xen_version), Linux $(uname -r), $(luna --version)"
create_cluster
hung_host
default_disk
qemu_disk
locked_disk
check_volume
