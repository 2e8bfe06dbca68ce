#!/bin/bash
# Boots Xen in QEMU, and runs dom0/checks.sh in its dom0. The exit status is 0 only if every check has run and passed. See README.md.
#
#   [LUNA_BIN=PROGRAM] [XEN_LIMIT=SECONDS] tests/xen/run.sh
set -euo pipefail
luna=$(realpath -m "${LUNA_BIN:-$(dirname "$0")/../../target/debug/luna}")
cd "$(dirname "$0")/../.."
packages=$PWD/target/xen/packages
out=$PWD/target/xen/out
limit_s=${XEN_LIMIT:-3600}

# The clock counts instructions, so a busy host slows it down instead of making the timeouts of Xen and Luna expire.
CPU=(-cpu "Westmere,+rdrand" -icount shift=1)
XEN_OPTIONS="console=com1 loglvl=warning dom0_mem=1536M,max:1536M spec-ctrl=no xpti=no pv-l1tf=no bootscrub=no"
# The test needs no hardening or accounting, which would have to be emulated.
LINUX_OPTIONS="console=hvc0 quiet panic=-1 mitigations=off init_on_alloc=0 audit=0 cgroup_disable=memory cryptomgr.notests rodata=off"

die() {
    echo "xen: $*" >&2
    exit 1
}

pack() { (cd "$1" && find . | busybox cpio -o -H newc 2>/dev/null); }

# script_of_guide PATH: the code block of docs/xen.md that has this path after its language.
script_of_guide() {
    awk -v path="$1" '/^```/ { is_inside = $2 == path; next } is_inside' docs/xen.md | grep '' || die "docs/xen.md has no script $1"
}

build_initramfs() {
    local guest=$out/build/guest dom0=$out/build/dom0
    mkdir -p "$guest/dev" "$dom0"/{bin,test}
    cc -static -O2 -Wall -Wextra -Werror -o "$guest/init" tests/xen/guest/records.c
    cp "$packages"/modules/guest/*.ko "$guest"
    pack "$guest" >"$dom0/test/guest.cpio"
    cp "$guest/init" "$dom0/test/records"
    cp tests/xen/dom0/* "$dom0/test"
    mv "$dom0/test/init" "$dom0"
    cp "$(command -v busybox)" "$dom0/bin"
    cp -r "$packages/modules/dom0" "$dom0/lib"
    ln -s "$packages/vmlinux" "$dom0/test/vmlinux"
    # A copy, because a build may replace the program during the run. In the initramfs, it would slow down the boot.
    cp "$luna" "$out/build/luna"
    ln -s "$out/build/luna" "$dom0/test/luna"
    script_of_guide /etc/xen/scripts/block-luna >"$dom0/test/block-luna"
    script_of_guide /usr/local/sbin/stop-xen-guests >"$dom0/test/stop-xen-guests"
    pack "$dom0" >"$out/build/initrd"
}

# QEMU splits the option -initrd at commas and spaces, so the paths in it are relative.
boot() {
    local shared=security_model=none,multidevs=remap
    cd "$out"
    timeout --foreground --kill-after 10 "$limit_s" \
        qemu-system-x86_64 -accel tcg "${CPU[@]}" -m 2304M -nodefaults -no-reboot -display none \
        -kernel ../packages/xen -append "$XEN_OPTIONS" -initrd "../packages/vmlinux $LINUX_OPTIONS,build/initrd" -serial stdio \
        -virtfs "local,path=/,mount_tag=host,readonly=on,$shared" -virtfs "local,path=.,mount_tag=out,$shared" \
        -virtfs "local,path=../packages/root,mount_tag=packages,readonly=on,$shared" </dev/null | tee console
}

[ -x "$luna" ] || die "$luna is missing; run 'make build', or set LUNA_BIN"
for program in qemu-system-x86_64 busybox cc xz; do
    command -v $program >/dev/null || die "$program is missing; run 'tests/setup.sh test'"
done
timeout 900 tests/xen/setup.sh || die "cannot unpack the packages; the test needs those of Debian 12 for amd64"
rm -rf "$out"
build_initramfs
trap 'rm -rf "$out/build"' EXIT
boot || die "QEMU has failed, or was stopped after $limit_s s; the logs are in $out"
[ "$(cat "$out/status" 2>/dev/null)" = 0 ] || die "FAILED after $SECONDS s; the logs are in $out"
echo "xen: passed in $SECONDS s"
