#!/bin/bash
# Unpacks what the simulated hosts of the tests run (libvirt, OVMF, swtpm, sshd, sanlock) into target/hosts/VERSION, without installing it:
# the libvirt of Debian's backports and, with the argument "with-older", that of the release itself. The packages of Postfix go into
# target/hosts/postfix, from where a host can install them. Needs apt, and root.
set -euo pipefail
cd "$(dirname "$0")/../.."
all=$PWD/target/hosts
rm -rf "$all"
mkdir -p "$all/apt/lists/partial"
say() { echo "setup: $*" >&2; }

# unpack SUFFIX APT-OPTION...: SUFFIX selects the release of the libvirt packages, for example /bookworm-backports
unpack() {
    local suffix=$1 packages=(openssh-server sanlock python3-yaml ovmf swtpm swtpm-tools) name version root deb part
    shift
    # The packages of the newer libvirt have more parts.
    while read -r name version; do packages+=("$name=$version"); done < <(
        apt-cache "$@" madison libvirt0 libvirt-common libvirt-daemon libvirt-daemon-common libvirt-daemon-log libvirt-daemon-driver-qemu \
            libvirt-daemon-driver-storage libvirt-daemon-driver-secret libvirt-clients |
            awk -F' *[|] *' -v r=" ${suffix#/}/" 'index($3, r) && !seen[$1]++ { print $1, $2 }')
    version=$(printf '%s\n' "${packages[@]}" | sed -n 's/^libvirt0=\([0-9.]*\).*/\1/p')
    [ -n "$version" ] && [ ! -d "$all/$version" ] || return 0
    say "unpacking libvirt $version into target/hosts (not installed)"
    rm -rf "$all/deb" && mkdir -p "$all/deb/partial" "$all/deb/own"
    # What is missing on this machine. Its own packages are not touched, because nothing is installed.
    apt-get "$@" -qq -y --no-install-recommends --allow-downgrades --download-only -o Debug::NoLocking=1 -o APT::Sandbox::User=root \
        -o "Dir::Cache::archives=$all/deb" install "${packages[@]}" >&2
    # Packages that are installed are not downloaded by that.
    (cd "$all/deb/own" && apt-get "$@" -qq -o APT::Sandbox::User=root download "${packages[@]}" >&2)
    root=$all/new
    rm -rf "$root" && mkdir "$root"
    for deb in "$all"/deb/*.deb "$all"/deb/own/*.deb; do
        name=$(dpkg-deb -f "$deb" Package)
        case $name in
        libvirt* | openssh* | sanlock | libsanlock* | ovmf | swtpm*) ;;
        *systemd* | *-dev) continue ;;
        *) ! dpkg -s "$name" >/dev/null 2>&1 || continue ;;
        esac
        dpkg -x "$deb" "$root"
    done
    # Since Debian 12, /bin is a link. A directory /bin in an upper layer would hide it.
    for part in bin sbin lib lib64; do
        [ ! -d "$root/$part" ] || { mkdir -p "$root/usr/$part" && cp -a "$root/$part/." "$root/usr/$part/" && rm -rf "${root:?}/$part"; }
    done
    # The tests need the drivers for QEMU, storage pools and secrets. The others ask for programs and devices that a simulated host does not have.
    rm -f "$root"/usr/lib/*/libvirt/connection-driver/libvirt_driver_{network,nodedev,nwfilter,interface}.so
    # Hides what the machine itself has there.
    for part in etc/libvirt var/lib/libvirt var/log/libvirt var/cache/libvirt; do
        mkdir -p "$root/$part" && setfattr -n trusted.overlay.opaque -v y "$root/$part"
    done
    for part in "$root"/usr/lib/*/libvirt; do setfattr -n trusted.overlay.opaque -v y "$part"; done
    mv "$root" "$all/$version"
    rm -rf "$all/deb"
}

release=$(. /etc/os-release && echo "${VERSION_CODENAME:-}")
uri=$(apt-get indextargets --format '$(REPO_URI)' "Origin: Debian" "Codename: $release" "Created-By: Packages" | head -1)
[ -n "$uri" ] || { say "no package lists of Debian"; exit 1; }
printf 'deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] %s %s main\n' "$uri" "$release" "$uri" "$release-backports" \
    >"$all/apt/sources.list"
from=(-o "Dir::Etc::sourcelist=$all/apt/sources.list" -o Dir::Etc::sourceparts=- -o "Dir::State::lists=$all/apt/lists" -o Dir::Cache::pkgcache=
    -o Dir::Cache::srcpkgcache=)
apt-get "${from[@]}" -o APT::Sandbox::User=root -qq update >&2
unpack "/$release-backports" "${from[@]}"
if [ "${1:-}" = with-older ] || ! compgen -G "$all/[0-9]*" >/dev/null; then
    unpack "/$release" "${from[@]}"
    touch "$all/has-older"
fi
mkdir -p "$all/postfix/partial"
apt-get "${from[@]}" -qq -y --no-install-recommends --reinstall --download-only -o Debug::NoLocking=1 -o APT::Sandbox::User=root \
    -o "Dir::Cache::archives=$all/postfix" install postfix >&2
rm -rf "$all/apt"
