#!/bin/bash
# create.sh NAME IMAGE IMAGE: creates the two disks of a judging guest, and defines it. Runs on a simulated host.
set -euo pipefail
name=$1
here=$(dirname "$0")
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
mkdir "$scratch/files"
echo "$name" >"$scratch/files/name"
printf '%-64s' none >"$scratch/files/secret"
# The file for the records gets initialized extents. With unwritten ones, a gap in the journal would hide all later records, and the disk
# would pass for an earlier instant.
cat >"$scratch/mke2fs.conf" <<END
[fs_types]
ext4 = {
    features = has_journal,extent,flex_bg,metadata_csum,^resize_inode
}
judge = {
    make_hugefiles = true
    num_hugefiles = 1
    hugefiles_name = records
    hugefiles_digits = 1
    hugefiles_size = 32M
    zero_hugefiles = false
}
END
for image in "$2" "$3"; do
    mkdir -p "$(dirname "$image")"
    truncate -s 48M "$image"
    MKE2FS_CONFIG=$scratch/mke2fs.conf mkfs.ext4 -q -T judge -b 4096 -I 256 -N 32 -d "$scratch/files" "$image"
done

disk() {
    echo "<disk type='file' device='disk'>
      <driver name='qemu' type='raw' cache='none'/>
      <source file='$2'/>
      <target dev='$1' bus='virtio'/>
    </disk>"
}
# The CPU is emulated, so the kernel skips whatever the guest can do without.
options='console=ttyS0 quiet panic=-1 no_timer_check cryptomgr.notests mitigations=off nokaslr noreplace-smp'
cat >"$scratch/domain.xml" <<END
<domain type='qemu'>
  <name>$name</name>
  <memory unit='MiB'>256</memory>
  <os>
    <type arch='x86_64' machine='pc'>hvm</type>
    <loader readonly='yes' type='pflash'>/usr/share/OVMF/OVMF_CODE.fd</loader>
    <nvram template='/usr/share/OVMF/OVMF_VARS.fd'/>
    <kernel>$here/vmlinuz</kernel>
    <initrd>$here/initrd</initrd>
    <cmdline>$options</cmdline>
  </os>
  <features><acpi/></features>
  <on_reboot>destroy</on_reboot>
  <devices>
    $(disk vda "$2")
    $(disk vdb "$3")
    <tpm model='tpm-crb'><backend type='emulator' version='2.0'/></tpm>
    <interface type='user'><model type='virtio'/><rom enabled='no'/><link state='down'/></interface>
    <serial type='pty'/>
    <controller type='usb' model='none'/>
    <memballoon model='none'/>
  </devices>
</domain>
END
virsh define "$scratch/domain.xml"
