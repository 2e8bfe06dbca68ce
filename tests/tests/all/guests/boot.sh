#!/bin/bash
# boot.sh KERNEL_DIR IMAGE: runs the VM 100 of the stand-in platform in the current directory, with qemu-ga and with IMAGE on /mnt.
# The agent must never run outside a guest, because it freezes every file system that it sees.
set -euo pipefail
mkdir -p initrd/{bin,dev,mnt,proc,sys,run}
cp "$(command -v busybox)" "$(command -v qemu-ga)" initrd/bin/
ldd initrd/bin/qemu-ga | grep -o '/[^ ]*' | xargs cp -L --parents -t initrd
for module in virtio_ring virtio virtio_pci_modern_dev virtio_pci_legacy_dev virtio_pci virtio_blk virtio_console; do
    find "$1/modules/" -name "$module.ko*" -exec cp {} initrd/ \; -printf '%f\n'
done >initrd/modules
cat >initrd/init <<'END'
#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
for module in $(cat /modules); do insmod "/$module"; done
until [ -e /dev/vport*p1 ] && mount -t ext4 -o commit=600 /dev/vda /mnt; do sleep 0.1; done
echo 0 >/proc/sys/vm/dirty_writeback_centisecs
echo 'only in the page cache' >/mnt/file
echo 'the guest is ready'
exec qemu-ga --path /dev/vport*p1 --statedir /run --pidfile /run/pid --fsfreeze-hook=/hook
END
cat >initrd/hook <<'END'
#!/bin/sh
if [ -e /slow ]; then rm /slow; sleep 3; fi
END
chmod +x initrd/{init,hook}
(cd initrd && find . | busybox cpio -o -H newc >../initrd.cpio)
mkfs.ext4 -q "$2" 32M
exec qemu-system-x86_64 -nodefaults -display none -accel tcg -m 256 -no-reboot -serial file:console -pidfile run/qemu-server/100.pid \
    -kernel "$1"/vmlinuz-* -initrd initrd.cpio -append 'console=ttyS0 quiet panic=-1 no_timer_check cryptomgr.notests' \
    -drive "file=$2,format=raw,if=virtio,cache=none" -chardev socket,id=qga,path=run/qemu-server/100.qga,server=on,wait=off \
    -device virtio-serial -device virtserialport,chardev=qga,name=org.qemu.guest_agent.0
