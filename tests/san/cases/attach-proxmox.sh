#!/bin/bash
# The Proxmox VE plugin with real devices: which drives get one, and that a resize, a snapshot and a rollback work with it. The base classes are
# the stand-ins of the plugin's own tests.
#   san.sh run -n 1 -s 2G cases/attach-proxmox.sh
# shellcheck disable=SC1091,SC2016,SC2317
. check
. disks
lunas
source=${SAN_lab:?}/../../integrations/proxmox
mkdir -p /run/nodes/h1/qemu-server
# plugin CODE: runs Perl code with the plugin $p, its configuration $s, and start(), which prints what QEMU would open
plugin() {
    perl -I"$source/t/lib" -I"$source/lib" -e 'require shift; $p = "PVE::Storage::Custom::LunaPlugin"; $s = { type => "luna", path => "/mnt/h1" };
        $v = "100/vm-100-disk-0.raw"; $PVE::Storage::Custom::Luna::Drives::NODES_DIR = "/run/nodes";
        $PVE::Storage::Custom::Luna::Devices::LVMCONFIG = "/nonexistent";
        sub start { $p->activate_volume("vms", $s, $v, undef, {}, { "plugin-may-deactivate-volume" => 1 });
            print $p->qemu_blockdev_options($s, "vms", $v, "10.0", {})->{filename}, "\n" }
        eval shift; die $@ if $@' "$source/LunaPlugin.pm" "$1"
}
drive() { echo "scsi0: vms:100/vm-100-disk-0.raw$1" >/run/nodes/h1/qemu-server/100.conf; }
F=/mnt/h1/images/100/vm-100-disk-0.raw
is "a disk is allocated" "\[0\]" plugin '$p->alloc_image("vms", $s, 100, "raw", undef, 4096)'
put $F old
drive ''; is "with the defaults, QEMU gets the file" "set werror=stop.*$F \[0\]" plugin start
drive ,werror=stop,discard=on; is "also with discard" "discard=on.*$F \[0\]" plugin start
drive ,werror=stop; is "with werror=stop, it gets a device" "/dev/mapper/luna-[-0-9a-f]+ \[0\]" plugin start
D=$(luna attach --show $F)
dd if=/dev/urandom of="$D" bs=1M seek=1 count=1 oflag=direct status=none
read_written_blocks() { dd if="$D" of=/dev/null bs=4096 skip=256 count=200 iflag=direct status=none; has_shortcut "$D"; }
is "  which has FUSE bypass" "\[0\]" soon read_written_blocks
is "  for writes too" "bypass-writes.*FUSE bypass" luna status /mnt/h1
exec 7<"$D"
is "a snapshot and a resize while it is open" "\[0\]" plugin '$p->volume_snapshot($s, "vms", $v, "s"); $p->volume_resize($s, "vms", $v, 8 << 20, 1)'
is "  the device has grown" "^8388608 " blockdev --getsize64 "$D"
put "$D" new
is "  a rollback is possible" "\[0\]" plugin '$p->volume_rollback_is_possible($s, "vms", $v, "s")'
exec 7<&-
is "after the stop, it works" "\[0\]" plugin '$p->deactivate_volume("vms", $s, $v); $p->volume_snapshot_rollback($s, "vms", $v, "s")'
is "  and has restored the content" "^old" get $F
finish
