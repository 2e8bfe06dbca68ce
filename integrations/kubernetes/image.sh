#!/bin/bash
# Writes the container image localhost/luna-csi:VERSION to DIR/luna-csi-VERSION.tar, and prints that path.
#
#   integrations/kubernetes/image.sh BINARY DIR
#
# The image has no shell. It contains luna-csi, mkfs.ext4, and their libraries and licences.
# All but the driver come from the Debian packages of this host, so build the image again after a security update.
set -euo pipefail
if [ $# != 2 ]; then
    echo "usage: integrations/kubernetes/image.sh BINARY DIR" >&2
    exit 2
fi
fail() {
    echo "image: $*" >&2
    exit 1
}
[[ -f $1 && -x $1 ]] || fail "$1 is not a program; build the driver with 'cargo build --release -p luna-csi'"
binary=$(realpath "$1")
mkdir -p "$2"
dir=$(realpath "$2")
cd "$(dirname "$0")/../.."
. integrations/kubernetes/image-functions.sh
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || stat -c %Y Cargo.toml)}
umask 022
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
chmod 755 "$root"

# Adds the licence and the version of the package that owns a file. Vulnerability scanners look for the versions in status.d.
add_package_of() {
    local path
    local owner
    path=$(realpath "$1")
    # dpkg may know a file by the path that it had before /lib and /sbin became links.
    owner=$(dpkg-query --search "$path" 2>/dev/null || dpkg-query --search "${path#/usr}") ||
        fail "cannot find the licence of $1, which belongs to no package; build the image on Debian or Ubuntu"
    local package=${owner%%:*}
    install -D -m 644 "/usr/share/doc/$package/copyright" "$root/usr/share/doc/$package/copyright"
    dpkg-query --status "${owner%%: *}" >"$root/var/lib/dpkg/status.d/$package"
}

# Cargo has unpacked at least those crates of the lock file that are part of the driver.
add_crate_licences() {
    local crate
    local text
    awk -F '"' '/^name/ { name = $2 } /^version = "/ { print name "-" $2 }' Cargo.lock | while read -r crate; do
        for text in "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*/"$crate"/{LICEN[CS]E,COPYING,COPYRIGHT,NOTICE}*; do
            [ ! -f "$text" ] || install -D -m 644 -t "$root/usr/share/doc/luna-csi/crates/$crate" "$text"
        done
    done
    [ -d "$root/usr/share/doc/luna-csi/crates" ] || fail "cannot find the licences of the driver's crates; run 'cargo fetch'"
}

mkdir -p "$root/etc" "$root/var/lib/dpkg/status.d"
add_program "$root" "$binary" luna-csi
strip "$root/bin/luna-csi"
[ -x /sbin/mkfs.ext4 ] || fail "/sbin/mkfs.ext4 is missing; install e2fsprogs"
add_program "$root" /sbin/mkfs.ext4 mkfs.ext4
add_package_of /sbin/mkfs.ext4
# e2fsprogs reads this file to find out whether a device is mounted.
ln -s /proc/self/mounts "$root/etc/mtab"

for program in "$root"/bin/*; do
    libraries_of "$program"
done | sort -u | while read -r library; do
    add_package_of "$library"
done
cp -r /usr/share/common-licenses "$root/usr/share"
cp /etc/os-release "$root/etc"
install -D -m 644 -t "$root/usr/share/doc/luna-csi" LICENSE-APACHE LICENSE-MIT
add_crate_licences

write_image "$root" "localhost/luna-csi:$version" /bin/luna-csi "$dir/luna-csi-$version.tar"
echo "$dir/luna-csi-$version.tar"
