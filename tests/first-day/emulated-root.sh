#!/bin/bash
# Adds a kernel and the packages for a SAN to a copy of DIR/root, and makes a disk image of it in DIR/emulated, unless that is up to date.
#
#   tests/first-day/emulated-root.sh DIR
set -euo pipefail
dir=$1/emulated
root=$dir/root
packages=(apparmor chrony ifupdown open-iscsi multipath-tools nfs-kernel-server)

in_root() {
    # shellcheck disable=SC2016 # The inner shell expands this.
    unshare --mount --pid --fork --kill-child sh -ec 'mount -t proc proc "$0/proc"; exec chroot "$0" "$@"' "$root" \
        env DEBIAN_FRONTEND=noninteractive LC_ALL=C "$@"
}

install_packages() {
    local kernel
    cp /etc/resolv.conf /etc/hosts "$root/etc/"
    printf '#!/bin/sh\nexit 101\n' | install /dev/stdin "$root/usr/sbin/policy-rc.d"
    in_root apt-get -qq update
    in_root apt-get -qq install --yes --no-install-recommends "${packages[@]}"
    # The kernel is only unpacked, because Debian's initramfs is slow to build and to run.
    kernel=$(in_root apt-cache depends linux-image-amd64 | sed -n 's/^ *Depends: \(linux-image-[0-9].*\)/\1/p')
    in_root sh -ec "cd /tmp; apt-get -qq download $kernel; dpkg-deb --extract linux-image-*.deb kernel; apt-get clean"
    mv "$root"/tmp/kernel/boot/vmlinuz-* "$dir/vmlinuz"
    mkdir -p "$root/usr/lib/modules"
    mv "$root"/tmp/kernel/usr/lib/modules/* "$root/usr/lib/modules/"
    release=${kernel#linux-image-}
    rm -rf "$root/usr/lib/modules/$release"/kernel/{sound,drivers/{gpu,media,iio,net/{wireless,ethernet}}}
    in_root depmod "$release"
    rm -rf "$root"/tmp/* "$root"/var/lib/apt/lists/*_* "$root/usr/sbin/policy-rc.d"
    # These profiles confine nothing, and only let desktop programs use user namespaces. Compiling them would prolong each first boot.
    grep -ls 'flags=(unconfined)' "$root"/etc/apparmor.d/* | xargs -r rm || true
}

make_initramfs() {
    local module number=10
    mkdir -p "$dir"/initramfs/{modules,new}
    cp "$(command -v busybox)" "$dir/initramfs/"
    for module in $(in_root modprobe --set-version "$release" --show-depends --all virtio_pci virtio_blk crc32c_generic ext4 |
        awk '$1 == "insmod" && !seen[$2]++ { print $2 }'); do
        xz -dc "$root$module" >"$dir/initramfs/modules/$number.ko"
        number=$((number + 1))
    done
}

exec 9>"$1/root.lock"
flock 9
version=$(cat "$0" "$1/root.version" | sha256sum)
[ "$(cat "$dir/version" 2>/dev/null)" != "$version" ] || exit 0
echo "first-day: building the disk of the emulated hosts in $dir"
rm -rf --one-file-system "$dir"
mkdir "$dir"
cp -a "$1/root" "$root"
exec 3>&2
trap '[ $? = 0 ] || tail -n 20 "$dir/log" >&3' EXIT
install_packages >"$dir/log" 2>&1
make_initramfs
mke2fs -q -t ext4 -d "$root" "$dir/disk.raw" 6G >/dev/null
rm -rf --one-file-system "$root"
echo "$version" >"$dir/version"
