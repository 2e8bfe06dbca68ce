#!/bin/bash
# Installs the Debian packages that the build, the demo, the tests and the benchmarks of Luna need. Run it as root.
#
#   tests/setup.sh build|book|demo|deb|dist|test-dist|csi-image|lint|test|test-all|bench|exports|older-libvirt|fstests|kubernetes
#
# It never changes or removes installed packages. If nothing is missing, it starts no package tool, so it can run before every `make`.
# It starts and enables no services, and writes only through apt, to the directory of rustup, and to target/ (the kernel for the virtual
# machine of the demo is unpacked there, not installed).
#
# For the tests, anything that cannot be installed is an error, unless LUNA_ALLOW_SKIP=1 is set.
set -euo pipefail
cd "$(dirname "$0")/.."
what=${1:-test}

say() { echo "setup: $*" >&2; }
have() { command -v "$1" >/dev/null 2>&1; }

# lacks MESSAGE: something could not be installed. The demo and the benchmarks work without it, but the tests must not pass without it.
lacks() {
    say "$1"
    # No part of `make test-kubernetes` can be skipped.
    [ "$what" != kubernetes ] || exit 1
    if [[ ($what = test* || $what = exports || $what = older-libvirt) && ${LUNA_ALLOW_SKIP:-} != 1 ]]; then
        say "the tests need this; correct the error above, or set LUNA_ALLOW_SKIP=1 to skip the tests that depend on it"
        exit 1
    fi
}

# want COMMAND PACKAGE: the package is needed if the command is missing
wanted=()
qemu=()
want() { have "$1" || case $2 in qemu-*) qemu+=("$2") ;; *) wanted+=("$2") ;; esac }

want curl curl
want cc gcc
want fusermount3 fuse3
case $what in
test | test-all | bench)
    want git git
    want qemu-img qemu-utils
    want faketime faketime
    want nbdkit nbdkit
    want nbdinfo libnbd-bin
    want setfattr attr
    want setfacl acl
    want setcap libcap2-bin
    want chattr e2fsprogs
    want xz xz-utils
    want python3 python3
    want fio fio
    want lvmconfig lvm2
    want sfdisk fdisk
    want pgrep procps
    want fincore util-linux-extra
    ;;
esac
case $what in
demo | test | test-dist | test-all | bench | kubernetes)
    want qemu-img qemu-utils
    want qemu-system-x86_64 qemu-system-x86
    # Only the static busybox runs in an initramfs without libraries.
    dpkg -s busybox-static >/dev/null 2>&1 || wanted+=(busybox-static)
    ;;
esac
case $what in
lint | test-all)
    want shellcheck shellcheck
    want perlcritic libperl-critic-perl
    want pip3 python3-pip
    ;;
esac
case $what in
test-all)
    want sshd openssh-server
    want rsync rsync
    want mmdebstrap mmdebstrap
    want chromium chromium
    want chromedriver chromium-driver
    ;;
esac
case $what in
deb | test-dist | test-all)
    want dh debhelper
    want gpg gpg
    want gpg-agent gpg-agent
    want apt-ftparchive apt-utils
    ;;
esac
case $what in
dist | test-dist | test-all)
    want rpmbuild rpm
    want objdump binutils
    want pip3 python3-pip
    ;;
esac
[[ $what != test-dist && $what != test-all ]] || want rpmlint rpmlint
case $what in
test-all | bench)
    want ip iproute2
    want strace strace
    want tmux tmux
    want sqlite3 sqlite3
    want stress-ng stress-ng
    want lintian lintian
    want qemu-ga qemu-guest-agent
    want systemd-analyze systemd
    want mkfs.ext4 e2fsprogs
    ls /usr/lib/postgresql/*/bin/initdb >/dev/null 2>&1 || wanted+=(postgresql)
    ;;
esac
case $what in
exports | fstests) want ip iproute2 ;;
esac
case $what in
csi-image | kubernetes)
    want /sbin/mkfs.ext4 e2fsprogs
    want strip binutils
    ;;
esac
if [[ $what = kubernetes || $what = test* ]]; then
    want ip iproute2
    want openssl openssl
    want pip3 python3-pip
fi
[ "$what" != kubernetes ] || want faketime faketime
[ "$what" != bench ] || want restic restic
[ "$what" != book ] || want python3 python3
# The programs that the tests of fstests call. Without one of them, its tests would not run.
if [ "$what" = fstests ]; then
    want python3 python3
    want xfs_io xfsprogs
    want gawk gawk
    want bc bc
    want fuser psmisc
    want setfacl acl
    want setfattr attr
    want chattr e2fsprogs
    want setcap libcap2-bin
    want fio fio
    want dbench dbench
fi

updated=
apt_update() {
    [ -n "$updated" ] && return
    say "apt-get update"
    apt-get -qq update >&2
    updated=1
}

# Never removes an installed package.
install() { apt-get -qq install -y --no-install-recommends --no-remove "$@"; }

# The QEMU packages are installed separately. A qemu-utils from Debian's backports conflicts with the qemu-system-x86 of the release,
# and apt would solve this by removing qemu-utils. The backports have matching packages. Their package lists are stored in target/apt,
# so the package sources of the machine do not change.
install_qemu() {
    install "${qemu[@]}" >/dev/null 2>&1 && return
    apt_update
    install "${qemu[@]}" >/dev/null 2>&1 && return
    local dir=$PWD/target/apt release uri
    release=$(. /etc/os-release && echo "${VERSION_CODENAME:-}")
    uri=$(apt-get indextargets --format '$(REPO_URI)' "Origin: Debian" "Codename: $release" "Created-By: Packages" | sed -n 1p)
    [ -n "$uri" ] || return 1
    say "the QEMU packages that are installed are newer than this release's; taking ${qemu[*]} from $release-backports"
    mkdir -p "$dir/lists/partial"
    printf 'deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] %s %s main\n' \
        "$uri" "$release" "$uri" "$release-backports" >"$dir/sources.list"
    local from=(-o "Dir::Etc::sourcelist=$dir/sources.list" -o Dir::Etc::sourceparts=- -o "Dir::State::lists=$dir/lists"
        -o Dir::Cache::pkgcache= -o Dir::Cache::srcpkgcache= -o APT::Sandbox::User=root)
    apt-get "${from[@]}" -qq update >&2 && install "${from[@]}" -t "$release-backports" "${qemu[@]}" >&2
}

if [ $((${#wanted[@]} + ${#qemu[@]})) -gt 0 ]; then
    if [ "$(id -u)" != 0 ]; then
        say "missing: ${wanted[*]} ${qemu[*]}; run this as root, or install them yourself"
        exit 1
    fi
    export DEBIAN_FRONTEND=noninteractive
fi
if [ ${#wanted[@]} -gt 0 ]; then
    # The postgresql package would create and start a database cluster. The tests create their own.
    if [[ " ${wanted[*]} " == *" postgresql "* ]]; then
        mkdir -p /etc/postgresql-common
        [ -e /etc/postgresql-common/createcluster.conf ] ||
            echo 'create_main_cluster = false' >/etc/postgresql-common/createcluster.conf
    fi
    # The openssh-server package would let everybody on the network try to log in. The tests start their own server on a loopback port.
    if [[ " ${wanted[*]} " == *" openssh-server "* ]]; then
        say "creating /etc/ssh/sshd_not_to_be_run; remove it if you want an SSH server on this host"
        mkdir -p /etc/ssh
        : >/etc/ssh/sshd_not_to_be_run
    fi
    say "apt-get install ${wanted[*]}"
    install "${wanted[@]}" >/dev/null 2>&1 || {
        apt_update
        install "${wanted[@]}" >&2 || {
            say "${wanted[*]} conflicts with installed packages; install it by hand"
            exit 1
        }
    }
fi
if [ ${#qemu[@]} -gt 0 ]; then
    say "apt-get install ${qemu[*]}"
    install_qemu || lacks "no ${qemu[*]}: they do not go together with the packages of this machine"
fi

# The kernel of the virtual machine: Debian's cloud kernel is small, and has virtio and a serial console.
guest_kernel() {
    local dir=target/guest
    compgen -G "$dir/vmlinuz-*" >/dev/null && return
    mkdir -p "$dir/deb"
    local pkg
    pkg=$(apt-cache depends linux-image-cloud-amd64 2>/dev/null | sed -n 's/^ *Depends: \(linux-image-[0-9].*\)/\1/p' | sed -n 1p)
    if [ -z "$pkg" ]; then
        apt_update
        pkg=$(apt-cache depends linux-image-cloud-amd64 | sed -n 's/^ *Depends: \(linux-image-[0-9].*\)/\1/p' | sed -n 1p)
    fi
    say "unpacking $pkg into $dir (not installed)"
    (cd "$dir/deb" && { apt-get -qq download "$pkg" >/dev/null 2>&1 || { apt_update; apt-get -qq download "$pkg" >/dev/null; }; })
    dpkg -x "$dir"/deb/linux-image-*.deb "$dir/deb/x"
    rm -rf "$dir/modules"
    mv "$dir"/deb/x/lib/modules "$dir/modules"
    mv "$dir"/deb/x/boot/vmlinuz-* "$dir/"
    rm -rf "$dir/deb"
    compgen -G "$dir/vmlinuz-*" >/dev/null
}
case $what in
demo | test | test-dist | test-all | bench | kubernetes)
    # Without this kernel, the demo moves a plain writer process instead of a virtual machine, and prints that.
    guest_kernel || lacks "no guest kernel: the demo cannot run a virtual machine"
    ;;
esac
case $what in
demo | test | test-dist | test-all | bench | kubernetes)
    [ -e /dev/fuse ] || modprobe fuse || { say "no /dev/fuse: this machine's kernel has no FUSE"; exit 1; }
    ;;
esac

# The Rust of a distribution is usually too old, so that of rustup comes first, as in the Makefile.
export PATH="$HOME/.cargo/bin:$PATH"
min_rust=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
has_suitable_rust() {
    have cargo && [[ $(rustc --version 2>/dev/null) =~ ^rustc\ 1\.([0-9]+) ]] && [ "${BASH_REMATCH[1]}" -ge "${min_rust#1.}" ]
}
if ! has_suitable_rust && ! have rustup; then
    say "installing Rust with rustup, because Luna needs version $min_rust or later"
    curl -sSf --proto '=https' --tlsv1.2 https://sh.rustup.rs | sh -s -- -y -q --profile minimal -c clippy -c rustfmt >&2 || true
    hash -r
fi
if ! has_suitable_rust; then
    say "Luna needs Rust $min_rust or later, but this host has $(rustc --version 2>/dev/null || echo none)"
    if have rustup; then
        say "run 'rustup update stable && rustup override set stable' in $PWD"
    else
        say "install it from https://rustup.rs"
    fi
    exit 1
fi
if [[ $what = test* ]] && ! cargo nextest --version >/dev/null 2>&1; then
    say "installing cargo-nextest"
    mkdir -p "$HOME/.cargo/bin"
    curl -LsSf https://get.nexte.st/latest/linux | tar zxf - -C "$HOME/.cargo/bin" 2>/dev/null ||
        cargo install cargo-nextest --locked
fi
# Debian 12 has no mdBook. The preprocessor in tests/book needs the data format of version 0.5.
mdbook_version=0.5.2
has_suitable_mdbook() { [[ $(PATH="$PWD/target/mdbook/bin:$PATH" mdbook --version 2>/dev/null) = "mdbook v${mdbook_version%.*}."* ]]; }
if [ "$what" = book ] && ! has_suitable_mdbook; then
    say "installing mdBook $mdbook_version into target/mdbook"
    rm -rf target/mdbook
    if ! have micromamba || ! micromamba create -q -y -p "$PWD/target/mdbook" -c conda-forge "mdbook=$mdbook_version" >&2; then
        cargo install mdbook --version "$mdbook_version" --locked --debug --no-default-features --features search --root target/mdbook -q
    fi
fi
# The linters of the dashboard need a newer Node.js than Debian has.
min_node=26
has_suitable_node() { [[ $(PATH="$PWD/target/node/bin:$PATH" node --version 2>/dev/null) =~ ^v([0-9]+) ]] && [ "${BASH_REMATCH[1]}" -ge $min_node ]; }
if [ "$what" = lint ] && ! has_suitable_node; then
    rm -rf target/node
    if have micromamba; then
        say "unpacking Node.js $min_node into target/node (not installed)"
        micromamba create -q -y -p "$PWD/target/node" -c conda-forge "nodejs=$min_node" >&2 || true
    fi
    has_suitable_node || { say "the linters need Node.js $min_node or later; install it from https://nodejs.org"; exit 1; }
fi
# Zig compiles and links against the symbols of an old glibc. Debian has no package of it.
if [ "$what" = dist ] && [ ! -x target/zigbuild/bin/cargo-zigbuild ]; then
    say "unpacking Zig and cargo-zigbuild into target/zigbuild (not installed)"
    python3 -m pip install --quiet --disable-pip-version-check --upgrade --target target/zigbuild cargo-zigbuild==0.25.1 ziglang==0.17.1
fi
# The C library of CentOS 7 and XCP-ng 8, as conda-forge ships it for compilers.
if [ "$what" = test-dist ] && ! compgen -G 'target/glibc-2.17/*/sysroot/lib64/libc.so.6' >/dev/null; then
    say "unpacking glibc 2.17 into target/glibc-2.17 (not installed)"
    rm -rf target/glibc-2.17
    micromamba create -q -y -p "$PWD/target/glibc-2.17" -c conda-forge sysroot_linux-64=2.17 >&2 ||
        lacks "cannot unpack glibc 2.17; is micromamba installed?"
fi
# External POSIX test cases. Debian has no package for them.
if [ "$what" = test-all ] && ! have pjdfstest; then
    say "installing pjdfstest"
    cargo install pjdfstest --version 0.2.2 --locked --debug -q
fi
# unpack PACKAGE PROGRAM PURPOSE: takes a program out of a package that would start a server.
unpack() {
    [ -x "target/${2##*/}" ] && return
    say "unpacking ${2##*/} into target (not installed)"
    mkdir -p target/unpack
    (cd target/unpack && { apt-get -qq download "$1" >/dev/null 2>&1 || { apt_update; apt-get -qq download "$1" >/dev/null 2>&1; }; } &&
        dpkg -x "$1"_*.deb x && mv "x/$2" ..) || true
    rm -rf target/unpack
    [ -x "target/${2##*/}" ] || lacks "no ${2##*/} from the package $1: $3"
}
if [ "$what" = test-all ]; then
    unpack prometheus usr/bin/promtool "it checks the alert rules"
    unpack nbd-server bin/nbd-server "it is tested as a target"
fi
# The SAN guest: its packages are unpacked below target/san, not installed.
if [ "$what" = test-all ] && { [ ! -x target/san/pkg/usr/sbin/exportfs ] || [ ! target/san/bin/hammer -nt tests/san/load.c ]; }; then
    say "unpacking the SAN guest into target/san (not installed)"
    SAN=$PWD/target/san tests/san/san.sh setup >&2 || { rm -rf target/san/pkg; lacks "cannot set up the SAN guest, in which fencing is tested"; }
fi
if [ "$what" = test-all ] && [ -d target/san/pkg ] && [ ! -d target/san/newer ]; then
    SAN=$PWD/target/san tests/san/newer-kernel.sh >&2 || lacks "cannot unpack the kernel with which the SAN guest tests the option resume"
fi
# The NVMe guest: its kernel and packages are unpacked below target/nvme, not installed.
if [ "$what" = test-all ] && [[ ! target/nvme/initrd -nt tests/san/load.c || ! -d target/nvme/pkg/usr/lib/on-demand ]] && have qemu-system-x86_64; then
    say "unpacking the NVMe guest into target/nvme (not installed)"
    NVME=$PWD/target/nvme tests/nvme/nvme.sh setup >&2 || { rm -rf target/nvme; lacks "cannot set up the NVMe guest"; }
fi
# The simulated hosts: their packages are unpacked below target/hosts, not installed.
if [[ $what = test || $what = test-all ]] && ! compgen -G "target/hosts/postfix/postfix_*.deb" >/dev/null; then
    tests/hosts/setup.sh || { rm -rf target/hosts; lacks "cannot unpack libvirt for the simulated hosts"; }
fi
if [ "$what" = older-libvirt ] && [ ! -e target/hosts/has-older ]; then
    tests/hosts/setup.sh with-older || { rm -rf target/hosts; lacks "cannot unpack the older libvirt for the simulated hosts"; }
fi
# The file servers that export a mount in the slow tests: they are unpacked below target/exports, not installed.
if [ "$what" = exports ] && [ ! target/exports -nt tests/exports/setup.sh ]; then
    say "unpacking nfs-ganesha and virtiofsd into target/exports (not installed)"
    tests/exports/setup.sh || lacks "cannot unpack nfs-ganesha and virtiofsd"
fi
if [[ $what = kubernetes || $what = test* ]] && ! PYTHONPATH=target/grpcio python3 -c 'import grpc' 2>/dev/null; then
    say "unpacking the gRPC client of the CSI tests into target/grpcio (not installed)"
    python3 -m pip install --quiet --disable-pip-version-check --upgrade --target target/grpcio grpcio==1.86.1 || lacks "cannot unpack grpcio"
fi
if [ "$what" = kubernetes ] && [ ! target/kubernetes/complete -nt tests/kubernetes/setup.sh ]; then
    say "unpacking Kubernetes, Helm and containerd into target/kubernetes (not installed)"
    tests/kubernetes/setup.sh || lacks "cannot set up the programs of the Kubernetes cluster; correct the error above"
fi
