#!/bin/bash
# Compares Luna with a logical volume, qcow2 on one, OCFS2 and GFS2, behind QEMU on dm-multipath. All of that runs in a guest whose clock counts
# instructions, so other load on the host has no effect.
#
#   run.sh [--quick] [--large] [--lanes N] [--resume] [--rounds N] [--write-cache]
#
# --large measures only an image of 100 GiB after a snapshot, on Luna and as qcow2 on a logical volume. It needs luna-bench beside the binary.
# --write-cache gives the LUN a volatile cache.
# --quick measures only the logical volume and a raw image on Luna, for comparing two binaries. LUNA_BIN names the binary (target/release/luna).
# The first run unpacks a kernel and packages from Debian into target/bench-guest. The samples of the last run stay in its file `console`.
set -euo pipefail
HERE=$(cd "$(dirname "$0")" && pwd)
TARGET=$(realpath -m "$HERE/../../../target")
NVME=$TARGET/bench-guest
# shellcheck source=tests/nvme/nvme.sh
. "$HERE/../../nvme/nvme.sh"
PACKAGES=(ocfs2-tools gfs2-utils libdlm3 libcmap4 libqb100 libcorosync-common4 dmsetup libdevmapper1.02.1)
MODULES=(configfs fuse loop null_blk dm-round-robin)
ON_DEMAND=(ocfs2 gfs2)
MAX_SECONDS=3600

luna=${LUNA_BIN:-$TARGET/release/luna}
subjects=lv,lv-qcow2,ocfs2,gfs2,luna,luna-qcow2
cache_mib=0
large_gib=0
options=rw
rounds=3
while [ $# -gt 0 ]; do
    case $1 in
    --quick) subjects=lv,luna ;;
    --large) subjects=lv-qcow2,luna large_gib=100 options+=,cache=512M ;;
    --write-cache) cache_mib=16 ;;
    --resume) options+=,resume ;;
    --lanes) options+=,lanes=${2:?--lanes needs a number}; shift ;;
    --rounds) rounds=${2:?--rounds needs a number}; shift ;;
    *) sed -n '2,/^set/s/^# \{0,1\}//p' "$0"; exit 2 ;;
    esac
    shift
done
[[ $rounds = [1-5] ]] || die "--rounds must be between 1 and 5"
[ -x "$luna" ] || die "cannot run $luna; build it, or set LUNA_BIN"

# All programs are in the initramfs. While the guest waited for a file of the host, its clock would skip to the next timeout.
build_initrd() {
    local root=$work/root
    local library
    mkdir -p "$root"/{bin,etc,mnt,run,tmp}
    cc -O2 -Wall -o "$root/bin/virtio" "$HERE/../c/virtio.c"
    strip -o "$root/bin/luna" "$luna"
    [ $large_gib = 0 ] || strip -o "$root/bin/luna-bench" "$(dirname "$luna")/luna-bench"
    cp "$NVME"/pkg/usr/sbin/{dmsetup,mkfs.ocfs2,mkfs.gfs2} "$(command -v qemu-img)" "$(command -v qemu-storage-daemon)" "$root/bin"
    cp /bin/cp "$root/bin/gnu-cp"
    LD_LIBRARY_PATH=$NVME/pkg/usr/lib/x86_64-linux-gnu ldd "$root"/bin/* | grep '^\s' | grep -o '/[^ ]*' | sort -u | while read -r library; do
        install -D "$library" "$root/${library#"$NVME/pkg"}"
    done
    cp -r "$HERE/init" "$NVME/pkg/usr/lib/on-demand" "$root"
    cp "$HERE/measure" "$root/bin"
    cp "$NVME/initrd" "$work/initrd"
    truncate -s %512 "$work/initrd"
    (cd "$root" && find . | busybox cpio -o -H newc 2>/dev/null) >>"$work/initrd"
}

[[ -e $NVME/initrd && -e $NVME/pkg/usr/sbin/dmsetup ]] || setup
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
build_initrd
echo "measuring $luna; the guest writes to $NVME/console" >&2
# Each instruction takes 1 ns, and idle time is skipped.
timeout --foreground $MAX_SECONDS qemu-system-x86_64 -accel tcg -cpu Westmere,+rdrand -icount shift=0,sleep=off -m 2560 \
    -nodefaults -no-reboot -display none -serial "file:$NVME/console" -kernel "$NVME/vmlinuz" -initrd "$work/initrd" \
    -append "console=ttyS0 quiet loglevel=1 panic=-1 ${FASTER_EMULATION[*]} SUBJECTS=$subjects ROUNDS=$rounds OPTIONS=$options CACHE_MIB=$cache_mib LARGE_GIB=$large_gib" </dev/null
"$HERE/report.py" "$NVME/console"
