#!/bin/bash
# Unpacks the file servers that the tests export a mount with into target/exports, without installing them. Needs apt, and root.
#
# nfs-ganesha comes from Debian 12. The virtiofsd of that release cannot use file handles, so it comes from Debian 13, together with its libraries.
set -euo pipefail
cd "$(dirname "$0")/../.."
work=$PWD/target/exports.new
rm -rf "$work"
mkdir -p "$work"

release=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
# shellcheck disable=SC2016 # a field of apt
mirror=$(apt-get indextargets --format '$(REPO_URI)' "Origin: Debian" "Codename: $release" "Created-By: Packages" | sed -n 1p)
[ -n "$mirror" ] || { echo "setup: apt has no package lists of Debian; run 'apt-get update'" >&2; exit 1; }

# unpack DIRECTORY SUITE PACKAGE...: uses its own package lists, so the sources of the host do not change.
unpack() (
    local root=$work/$1
    local suite=$2
    local package
    shift 2
    mkdir -p "$work/apt/lists/partial"
    cd "$work/apt"
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $suite main" >sources.list
    local options=(-qq -o "Dir::Etc::sourcelist=$PWD/sources.list" -o Dir::Etc::sourceparts=- -o "Dir::State::lists=$PWD/lists"
        -o Dir::State::status=/dev/null -o Dir::Cache::pkgcache= -o Dir::Cache::srcpkgcache= -o APT::Sandbox::User=root)
    apt-get "${options[@]}" update
    apt-get "${options[@]}" download "$@"
    for package in *.deb; do dpkg -x "$package" "$root"; done
    rm -rf "$work/apt"
)

unpack ganesha bookworm nfs-ganesha nfs-ganesha-vfs libntirpc4.3 libwbclient0 libnfsidmap1 liburcu8 libdbus-1-3
unpack virtiofsd trixie virtiofsd libc6 libcap-ng0 libseccomp2 libgcc-s1
rm -rf target/exports
mv "$work" target/exports
