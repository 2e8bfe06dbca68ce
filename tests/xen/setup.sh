#!/bin/bash
# Unpacks Debian's Xen and Linux into target/xen/packages, without installing them. It does nothing if they are already there.
set -euo pipefail
cd "$(dirname "$0")/../.."
dir=$PWD/target/xen/packages
[ ! "$dir/complete" -nt tests/xen/setup.sh ] || exit 0

# apt downloads the libraries that these need, unless this host has them.
PACKAGES=(xen-utils-4.17 qemu-system-xen dmsetup)
# Debian's security updates are built without shadow paging, which the live migration of a PV guest needs.
HYPERVISOR=xen-hypervisor-4.17-amd64/bookworm
MODULES=(virtio_pci 9pnet_virtio 9p overlay fuse loop dm-mod dm-delay xenfs xen-evtchn xen-gntdev xen-gntalloc xen-blkback)

# The package lists are stored here, so that they are current and those of this host do not change.
download() {
    local kernel missing
    local options=(-o "Dir::State::lists=$PWD/lists" -o Dir::Cache::pkgcache= -o Dir::Cache::srcpkgcache= -o APT::Sandbox::User=root)
    mkdir -p lists/partial
    apt-get "${options[@]}" -qq update
    kernel=$(apt-cache "${options[@]}" depends linux-image-amd64 | sed -n 's/^ *Depends: \(linux-image-[0-9].*\)/\1/p')
    missing=$(apt-get "${options[@]}" --simulate --no-install-recommends install "${PACKAGES[@]}" | sed -n 's/^Inst \([^ ]*\) (.*/\1/p')
    # shellcheck disable=SC2086 # a list of names
    apt-get "${options[@]}" -qq download "$kernel" $HYPERVISOR "${PACKAGES[@]}" $missing
}

# unpack_module NAME DIR: puts it there, and lists it in DIR/order after the modules that it needs.
unpack_module() {
    local file other name=${1//-/_}
    [ ! -e "$2/$name.ko" ] || return 0
    file=$(find kernel -name "${name//_/[-_]}.ko")
    [ -n "$file" ] || { echo "xen: the kernel has no module $1" >&2; exit 1; }
    # This also drops the signature. Verifying it and the type information is slow under emulation.
    objcopy --remove-section=.BTF "$file" "$2/$name.ko"
    for other in $(tr '\0' '\n' <"$file" | sed -n 's/^depends=//p' | tr , ' '); do unpack_module "$other" "$2"; done
    echo "$name" >>"$2/order"
}

# Xen boots an ELF file too, which saves the decompression in each boot.
decompress_kernel() {
    local offset
    offset=$(LC_ALL=C grep -obUaP '\xfd7zXZ\x00' "$1" | LC_ALL=C sed -n '1s/:.*//p')
    xz --decompress --single-stream < <(tail -c "+$((offset + 1))" "$1")
}

echo "xen: unpacking Xen and Linux into target/xen (not installed)" >&2
rm -rf "$dir"
mkdir -p "$dir"/{new,root/usr,modules/dom0,modules/guest}
cd "$dir/new"
download
dpkg -x linux-image-*.deb kernel
rm linux-image-*.deb
for package in *.deb; do dpkg -x "$package" files; done
# Debian 12 has /bin -> usr/bin. A directory /bin in an upper layer would hide the one of the host.
for name in files/usr/* files/bin files/sbin files/lib; do [ ! -d "$name" ] || cp -a "$name" ../root/usr/; done
grep -qx CONFIG_SHADOW_PAGING=y files/boot/xen-*.config || { echo "xen: $HYPERVISOR has no shadow paging" >&2; exit 1; }
cp -a files/etc ../root/
gzip -dc files/boot/xen-*.gz >../xen
decompress_kernel kernel/boot/vmlinuz-* >../vmlinux
for name in "${MODULES[@]}"; do unpack_module "$name" ../modules/dom0; done
unpack_module xen-blkfront ../modules/guest
cd ..
rm -rf new
touch complete
