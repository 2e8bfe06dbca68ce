#!/bin/bash
# Adds Linux 6.12 from Debian 13 to the unpacked guest in $SAN, because its own kernel cannot resend FUSE requests. Installs nothing.
# The kernel is a program that needs the C library of its release. The guest keeps that of the host.
set -euo pipefail
work=$SAN/newer.part
rm -rf "$work" "$SAN/newer"
mkdir -p "$work/lists/partial"
# shellcheck disable=SC2016
uri=$(apt-get indextargets --format '$(REPO_URI)' "Label: Debian" "Created-By: Packages" | sed -n 1p)
echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $uri trixie main" >"$work/sources.list"
from=(-o "Dir::Etc::sourcelist=$work/sources.list" -o Dir::Etc::sourceparts=- -o "Dir::State::lists=$work/lists" -o Dir::Cache::pkgcache=
    -o Dir::Cache::srcpkgcache= -o APT::Sandbox::User=root)
apt-get "${from[@]}" -qq update
(cd "$work" && apt-get "${from[@]}" -qq download user-mode-linux/trixie libc6/trixie && apt-get -qq -o APT::Sandbox::User=root download patchelf)
for deb in "$work"/*.deb; do dpkg -x "$deb" "$work/root"; done
libraries=$SAN/newer/usr/lib/x86_64-linux-gnu
"$work/root/usr/bin/patchelf" --set-interpreter "$libraries/ld-linux-x86-64.so.2" --set-rpath "$libraries" "$work/root/usr/bin/linux.uml"
cp -a "$work/root/usr/lib/uml/modules/." "$SAN/pkg/usr/lib/uml/modules/"
mv "$work/root" "$SAN/newer"
rm -rf "$work"
