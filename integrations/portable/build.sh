#!/bin/bash
# Compiles Luna for glibc 2.17, and builds its archive and its RPMs in DIR, which is emptied first.
#
#   integrations/portable/build.sh DIR [VERSION]
#
# The binary is linked dynamically, because a static glibc cannot use the host's name services. It contains no path of the build host.
set -euo pipefail
cd "$(dirname "$0")/../.."
packages=$1
tree=$(pwd -P)
cargo_home=${CARGO_HOME:-$HOME/.cargo}
glibc=2.17
target=$(uname -m)-unknown-linux-gnu
binary=target/portable/$target/release/luna

# The allocator asks for this TLS model only if a test of the compiler succeeds, which prints errors with Zig.
PATH=$tree/target/zigbuild/bin:$tree/target/zigbuild/ziglang:$PATH PYTHONPATH=$tree/target/zigbuild \
    RUSTFLAGS="--remap-path-prefix=$tree=luna --remap-path-prefix=$cargo_home=cargo" \
    CFLAGS="-ffile-prefix-map=$cargo_home=cargo -ftls-model=initial-exec" CARGO_PROFILE_RELEASE_DEBUG=false \
    cargo-zigbuild zigbuild --release --locked -p luna --target "$target.$glibc" --target-dir target/portable

needed=$(objdump -p "$binary" | sed -n 's/.* GLIBC_//p' | sort -V | tail -n 1)
if [ "$(printf '%s\n' "$needed" $glibc | sort -V | tail -n 1)" != $glibc ]; then
    echo "build: the binary needs glibc $needed, which is newer than $glibc; 'objdump -T $binary' names the functions" >&2
    exit 1
fi
strip -o target/portable/luna "$binary"
if grep -aoF -e "$tree" -e "$cargo_home" target/portable/luna; then
    echo "build: the binary contains the paths above" >&2
    exit 1
fi
rm -rf "$packages"
integrations/portable/package.sh target/portable/luna "$packages" "${@:2}"
