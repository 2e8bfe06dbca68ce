#!/bin/bash
# Runs the conformance suites, and other tests that depend on the kernel's FUSE, in a guest of QEMU with an old kernel.
#
#   tests/old-kernel/run.sh [--kernel BZIMAGE] [TEST...]
#
# The default kernel is Linux 5.10 from Debian 11, which the first run unpacks into target/old-kernel. Another one needs FUSE, loop devices, ext4,
# overlayfs and 9p over virtio-pci built in. TEST is the start of a test's name, and the default is the list in the file `tests`.
# `make built` provides the tests, and LUNA_BIN names the binary (target/debug/luna). The guest sees the files of this host.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
target=$(realpath -m "$here/../../target")
work=$target/old-kernel
NVME_suite=bullseye
# shellcheck source=tests/nvme/nvme.sh
. "$here/../nvme/nvme.sh"
MAX_SECONDS=7200

unpack_kernel() (
    rm -rf "$work/debian"
    mkdir -p "$work/debian/initramfs/lib"
    cd "$work/debian"
    download_kernel
    dpkg -x linux-image-*.deb kernel
    for name in virtio_pci 9pnet_virtio 9p overlay fuse loop crc32c_generic ext4; do module $name initramfs/lib; done
    mv kernel/boot/vmlinuz-* vmlinuz
    rm -rf kernel lists ./*.deb
)

mkdir -p "$work"
out=$(mktemp -d "$work/out.XXXXXX")
mkdir -p "$out"/initramfs/{bin,lib,dev,proc,sys,host,pkg,top,root} "$out/empty"
if [ "${1:-}" = --kernel ]; then
    kernel=${2:?--kernel needs a file}
    shift 2
    touch "$out/initramfs/lib/order"
else
    kernel=$work/debian/vmlinuz
    [ -e "$kernel" ] || unpack_kernel
    cp "$work"/debian/initramfs/lib/* "$out/initramfs/lib"
fi
cp "$(command -v busybox)" "$out/initramfs/bin/busybox"
cp "$here/../nvme/guest/init" "$out/initramfs/init"
(cd "$out/initramfs" && find . | busybox cpio -o -H newc) >"$out/initrd"

program=$(python3 -c 'import json, sys; print(json.load(sys.stdin)["rust-binaries"]["luna-tests::all"]["binary-path"])' <"$target/nextest/binaries.json")
[ $# -gt 0 ] || mapfile -t prefixes < <(sed '/^\(#.*\)*$/d' "$here/tests")
names=$(comm -23 <("$program" --list | sort) <("$program" --list --ignored | sort))
for prefix in "$@" "${prefixes[@]}"; do
    sed -n "/^$prefix/s/: test\$//p" <<<"$names" | grep . || die "no test is named $prefix"
done >"$out/tests"
declare -p program PATH >"$out/environment"
echo "export LUNA_BIN=$(realpath "${LUNA_BIN:-$target/debug/luna}")" >>"$out/environment"

sharing=security_model=none,multidevs=remap
timeout --foreground $MAX_SECONDS qemu-system-x86_64 -accel tcg "${CPU[@]}" -m 4G -nodefaults -no-reboot -display none -serial stdio \
    -kernel "$kernel" -initrd "$out/initrd" -append "console=ttyS0 quiet loglevel=1 panic=-1 ${FASTER_EMULATION[*]} san.lab=$here" \
    -virtfs "local,path=/,mount_tag=host,readonly=on,$sharing" -virtfs "local,path=$out/empty,mount_tag=pkg,readonly=on,$sharing" \
    -virtfs "local,path=$out,mount_tag=out,$sharing" </dev/null || true
[ -e "$out/passed" ] || die "a test has failed or the guest has stopped; the logs are in $out"
rm -rf "$out"
