#!/bin/bash
# A VM with PVSCSI and vmxnet3 follows docs/vmware.md on a host whose QEMU lacks both, and is in the place where RHEL has it.
#   SAN_vmfs=DIRECTORY san.sh run -n 2 -s 8G cases/vmfs-devices.sh
# shellcheck disable=SC1091,SC2317
. check
. disks
. libvirt
. vmfs

prepare
must "$REPO/tests/hosts/qemu-without-vmware.sh" /usr/libexec/qemu-kvm
rm /usr/bin/qemu-system-x86_64
start_a
is "step 2: the list names the missing devices" "lacks the device pvscsi.* in: web.*lacks the device vmxnet3.* in: web.*\[0\]$" shown step 2
is "step 5: prepare" "\[0\]$" shown step 5
is "step 6: start" "\[0\]$" step 6
is "  on that emulator" "<emulator>/usr/libexec/qemu-kvm<" a dumpxml web
is "  the guest boots and writes" "\[0\]$" works a
is "step 7: the copy" "\[0\]$" step 7
is "step 8: finish" "\[0\]$" step 8
is "  the guest writes" "\[0\]$" works a
must a destroy web
is "its disk has the blocks of one boot, and the old data around them" "^1 [0-9]+ \[0\]" whole /mnt/h2/web.raw
sed -i s/e1000e/vmxnet3/ /srv/vms/web.xml
is "this emulator does refuse a device of VMware" "vmxnet3.*\[1\]$" a create /srv/vms/web.xml

is "umount h1" "\[0\]" luna umount /srv/vms
is "umount h2" "\[0\]" luna umount /mnt/h2
is "fsck" "clean.*\[0\]" luna fsck -n /dev/san/h1
exit "${failed:?}"
