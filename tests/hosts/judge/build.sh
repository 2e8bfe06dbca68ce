#!/bin/bash
# build.sh DIR: writes the kernel and the initramfs of the judging guest into DIR.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
kernel=$here/../../../target/guest
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
mkdir -p "$1" "$root"/{a,b,c,dev,modules,proc,sys}
cc -O1 -Wall -Wextra -Werror -s -o "$root/init" "$here/init.c"
cp /sbin/e2fsck "$root/"
ldd "$root/e2fsck" | grep -o '/[^ ]*' | xargs cp -L --parents -t "$root"
# The guest loads the modules in the order of their names.
position=0
for module in button efivarfs virtio_ring virtio virtio_pci_modern_dev virtio_pci_legacy_dev virtio_pci virtio_blk; do
    find "$kernel/modules/" -name "$module.ko" -exec cp {} "$root/modules/$((position++))-$module.ko" \;
done
(cd "$root" && find . | busybox cpio -o -H newc) >"$1/initrd"
cp "$kernel"/vmlinuz-* "$1/vmlinuz"
