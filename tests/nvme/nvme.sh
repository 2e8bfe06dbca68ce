#!/bin/bash
# Runs an NVMe/TCP target with reservations (Linux nvmet) and its hosts in one guest of QEMU. See README.md.
#
#   nvme.sh setup                                        unpack a kernel and packages into $NVME (without installing them) and build helpers
#   nvme.sh run [-n HOSTS] [-s SIZE] [-m MEM] SCRIPT     run SCRIPT in the guest; returns its output and exit status
# Variables SAN_... are also set in the guest. After SAN_limit seconds the guest lists what its programs wait for, and ends with status 124.
set -euo pipefail
LAB=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd) NVME=${NVME:-/tmp/nvme}
# The target has reservations from Linux 6.13 on. The guest gets the current kernel of this suite, or the package NVME_kernel.
SUITE=${NVME_suite:-trixie-backports}
PACKAGES=(nvme-cli libnvme1 libjson-c5 dmsetup libdevmapper1.02.1)
MODULES=(virtio_pci 9pnet_virtio 9p overlay configfs nvme-tcp nvmet-tcp dummy fuse loop dm-mod dm-delay dm-switch)
# Only for the cases that ask for them (guest/modprobe).
ON_DEMAND=(dm-thin-pool softdog)
# The guest's clock counts 4 ns per instruction, so a busy host slows the clock down instead of making heartbeats and timeouts pile up.
CPU=(-cpu "Westmere,+rdrand" -icount shift=2)
# The tests need no hardening, accounting or clock calibration, which would have to be emulated. With -icount, the TSC runs at 1 GHz.
FASTER_EMULATION=(mitigations=off init_on_alloc=0 hardened_usercopy=off randomize_kstack_offset=off norandmaps lsm=capability audit=0
    cgroup_disable=memory psi=0 tsc=reliable cryptomgr.notests rodata=off no_timer_check tsc_early_khz=1000000)
die() { echo "nvme: $*" >&2; exit 1; }

# Downloads the kernel into the current directory. Its package lists are stored there too, so the sources of the machine do not change.
download_kernel() {
    local release uri image packages
    release=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
    # shellcheck disable=SC2016 # a field of apt
    uri=$(apt-get indextargets --format '$(REPO_URI)' "Origin: Debian" "Codename: $release" "Created-By: Packages" | sed -n 1p)
    [ -n "$uri" ] || die "no package lists of Debian"
    mkdir -p lists/partial
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $uri $SUITE main" >sources.list
    local from=(-o "Dir::Etc::sourcelist=$PWD/sources.list" -o Dir::Etc::sourceparts=- -o "Dir::State::lists=$PWD/lists"
        -o Dir::State::status=/dev/null -o Dir::Cache::pkgcache= -o Dir::Cache::srcpkgcache= -o APT::Sandbox::User=root)
    apt-get "${from[@]}" -qq update
    image=${NVME_kernel:-$(apt-cache "${from[@]}" depends linux-image-amd64 | sed -n 's/^ *Depends: \(linux-image-[0-9].*\)/\1/p')}
    [ -n "$image" ] || die "$SUITE has no kernel"
    # Newer kernels have their files in other packages.
    mapfile -t packages < <(apt-cache "${from[@]}" depends "$image" | sed -En 's/^ *Depends: (linux-(base|binary|modules)-[0-9].*)/\1/p')
    apt-get "${from[@]}" -qq download "$image" "${packages[@]}"
}

# module NAME DIR: unpacks it there, after all modules that it needs. Those of the initramfs are left out.
module() {
    local file other name=${1//-/_}
    [ ! -e "initramfs/lib/$name.ko" ] && [ ! -e "$2/$name.ko" ] || return 0
    mkdir -p "$2"
    file=$(find kernel -name "${name//_/[-_]}.ko*")
    if [ -z "$file" ]; then
        grep -rq --include=modules.builtin "/${name//_/[-_]}\.ko" kernel || die "the kernel has no module $name"
        return
    fi
    xz -dcf "$file" >"$2/$name.ko"
    # This also drops the signature. Verifying it and the type information would take a third of each boot.
    objcopy --remove-section=.BTF "$2/$name.ko"
    for other in $(tr '\0' '\n' <"$2/$name.ko" | sed -n 's/^depends=//p' | tr , ' '); do module "$other" "$2"; done
    echo "$name" >>"$2/order"
}

# The initrd comes last: with it, the guest is complete.
setup() (
    local name
    rm -rf "${NVME:?}"/{new,pkg,bin,initrd}
    mkdir -p "$NVME"/{bin,pkg/usr} "$NVME"/new/initramfs/{bin,lib,dev,proc,sys,host,pkg,top,root}
    cd "$NVME/new"
    apt-get -qq download "${PACKAGES[@]}" 2>/dev/null || { apt-get -qq update && apt-get -qq download "${PACKAGES[@]}"; }
    for name in *.deb; do dpkg -x "$name" x; done
    # Debian 12 has /bin -> usr/bin. A directory /bin in an upper layer would hide the one of the host.
    for name in x/usr/* x/bin x/sbin x/lib; do [ ! -d "$name" ] || cp -a "$name" ../pkg/usr/; done
    download_kernel
    for name in linux-*.deb; do dpkg -x "$name" kernel; done
    mv "$(find kernel -type f -name 'vmlinuz*' -size +1M -print -quit)" ../vmlinuz
    for name in "${MODULES[@]}"; do module "$name" initramfs/lib; done
    for name in "${ON_DEMAND[@]}"; do module "$name" "../pkg/usr/lib/on-demand/$name"; done
    for name in pr load compare hammer; do gcc -O2 -Wall -o "../bin/$name" "$LAB/../san/$name.c"; done
    gcc -O2 -Wall -pthread -o ../bin/relay "$LAB/relay.c"
    cp "$(command -v busybox)" initramfs/bin/busybox
    ln -s "$(command -v busybox)" ../bin/ip
    cp "$LAB/guest/init" initramfs/init
    (cd initramfs && find . | busybox cpio -o -H newc) >initrd
    mv initrd ..
    rm -rf "$NVME/new"
)

run() {
    local hosts=2 size=4G mem=3072M out o words=() status=0
    while getopts n:s:m: o; do
        case $o in n) hosts=$OPTARG ;; s) size=$OPTARG ;; m) mem=$OPTARG ;; *) exit 2 ;; esac
    done
    shift $((OPTIND - 1))
    [ -e "$NVME/initrd" ] || setup
    out=$(mktemp -d "$NVME/out.XXXXXX")
    for o in "${!SAN_@}"; do words+=("san.${o#SAN_}=${!o}"); done
    words+=("san.lab=$LAB" "san.bin=$NVME/bin" "san.hosts=$hosts" "san.size=$size" "san.script=$(realpath "$1")")
    touch "$out/console"
    local shared=security_model=none,multidevs=remap
    # The guest ends itself at the limit, unless its kernel hangs or its clock lags far behind.
    timeout "$((${SAN_limit:-0} ? 2 * SAN_limit : 0))" qemu-system-x86_64 -accel tcg "${CPU[@]}" -smp "${SAN_cpus:-1}" -m "$mem" -nodefaults -no-reboot -display none \
        -kernel "$NVME/vmlinuz" -initrd "$NVME/initrd" -serial "file:$out/console" \
        -virtfs "local,path=/,mount_tag=host,readonly=on,$shared" -virtfs "local,path=$NVME/pkg,mount_tag=pkg,readonly=on,$shared" \
        -virtfs "local,path=$out,mount_tag=out,$shared" \
        -append "console=ttyS0 quiet loglevel=1 panic=-1 ${FASTER_EMULATION[*]} ${words[*]}" </dev/null &
    pid=$!
    trap 'kill $pid 2>/dev/null || :' EXIT
    trap 'exit 124' TERM INT
    tail -n +1 -f --pid=$pid -s 0.2 "$out/console" &
    wait $pid || status=$?
    wait
    echo "nvme: output, kernel log and exit status are in $out" >&2
    [ $status != 124 ] || return 124
    return "$(cat "$out/rc" 2>/dev/null || echo 125)"
}

# The benchmark sources this file, to build a guest of its own with other packages and modules.
[ "${BASH_SOURCE[0]}" = "$0" ] || return 0

case ${1:-} in
setup) setup ;;
run) shift; run "$@" ;;
*) sed -n '2,/^set/s/^# \{0,1\}//p' "$0"; exit 2 ;;
esac
