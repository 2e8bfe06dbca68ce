#!/bin/bash
# Writes the container images of the test cluster to DIR.
#
#   tests/kubernetes/images.sh LUNA_CSI_BIN DIR
set -euo pipefail
driver=$1
dir=$2
cd "$(dirname "$0")/../.."
. integrations/kubernetes/image-functions.sh
umask 022
integrations/kubernetes/image.sh "$driver" "$dir" >/dev/null

add_program "$dir/kubectl" target/kubernetes/bin/kubectl kubectl
write_image "$dir/kubectl" localhost/kubectl:test /bin/kubectl "$dir/kubectl.tar"

# The toolbox runs the workloads. Its entry point only waits, which also suits the pod sandboxes and the absent sidecars.
toolbox=$dir/toolbox
add_program "$toolbox" "$(command -v busybox)" busybox
for applet in $(busybox --list | grep -vx busybox); do
    ln -s busybox "$toolbox/bin/$applet"
done
install tests/kubernetes/writer.sh "$toolbox/bin/writer"
install /dev/stdin "$toolbox/bin/idle" <<'END'
#!/bin/sh
trap 'exit 0' TERM
sleep 86400 &
wait
END

# The VM runs the same writer from an initramfs.
guest=$dir/guest
cp -a "$toolbox" "$guest"
for module in virtio_ring virtio virtio_pci_modern_dev virtio_pci_legacy_dev virtio_pci virtio_blk; do
    find target/guest/modules/ -name "$module.ko*" -exec cp {} "$guest" \; -printf '/%f\n'
done >"$guest/modules"
install /dev/stdin "$guest/init" <<'END'
#!/bin/sh
mount -t devtmpfs dev /dev
for module in $(cat /modules); do insmod "$module"; done
until [ -e /dev/vda ]; do sleep 0.1; done
exec /bin/writer /dev/vda
END
(cd "$guest" && find . | busybox cpio -o -H newc) >"$toolbox/initrd"
install -m 644 target/guest/vmlinuz-* "$toolbox/vmlinuz"
# The pod of a VM gets QEMU and its libraries by mounting the host's /usr.
ln -s usr/lib usr/lib64 "$toolbox"
write_image "$toolbox" localhost/toolbox:test /bin/idle "$dir/toolbox.tar"
