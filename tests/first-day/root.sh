#!/bin/bash
# Builds the root file system of the hosts in DIR/root, unless it is there and this script has not changed. Needs root, apt and mmdebstrap.
#
#   tests/first-day/root.sh DIR
#
# The packages keep their default configuration, because the test is about what a new user finds.
set -euo pipefail
dir=$1
suite=trixie
packages=(systemd-sysv dbus udev iproute2 procps kmod openssh-server openssh-client firewalld nftables postfix
    libvirt-daemon-system libvirt-clients qemu-system-x86 qemu-utils)

mkdir -p "$dir"
exec 9>"$dir/root.lock"
flock 9
version=$(sha256sum <"$0")
[ "$(cat "$dir/root.version" 2>/dev/null)" != "$version" ] || exit 0

release=$(. /etc/os-release && echo "${VERSION_CODENAME:-}")
# shellcheck disable=SC2016 # apt expands this.
mirror=$(apt-get indextargets --format '$(REPO_URI)' "Origin: Debian" "Codename: $release" "Created-By: Packages" | sed -n 1p)
echo "first-day: installing Debian $suite in $dir/root"
rm -rf --one-file-system "$dir/root.version" "$dir/root"
# With namespaces of its own, an interrupted build leaves no mounts and no processes.
unshare --mount --pid --fork --kill-child --mount-proc mmdebstrap --quiet --mode=root --variant=apt --include="${packages[*]}" \
    --dpkgopt=force-unsafe-io --dpkgopt='path-exclude=/usr/share/locale/*' --aptopt='Acquire::Retries "5"' \
    $suite "$dir/root" "deb ${mirror:-http://deb.debian.org/debian} $suite main"
echo "$version" >"$dir/root.version"
