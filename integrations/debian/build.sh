#!/bin/bash
# Compiles Luna and builds its Debian packages in DIR, which is emptied first.
#
#   integrations/debian/build.sh DIR [VERSION]
#
# The binary contains no path of the build host, so the same commit gives the same bytes everywhere.
set -euo pipefail
cd "$(dirname "$0")/../.."
packages=$1
tree=$(pwd -P)
cargo_home=${CARGO_HOME:-$HOME/.cargo}

RUSTFLAGS="--remap-path-prefix=$tree=luna --remap-path-prefix=$cargo_home=cargo" cargo build --release --locked -p luna --target-dir target/deb
rm -rf "$packages"
integrations/debian/package.sh target/deb/release/luna "$packages" "${@:2}"
dpkg-deb --fsys-tarfile "$packages"/luna_*.deb | tar -xO ./usr/sbin/luna >target/deb/packaged
if grep -aoF -e "$tree" -e "$cargo_home" target/deb/packaged; then
    echo "build: the packaged binary contains the paths above" >&2
    exit 1
fi
