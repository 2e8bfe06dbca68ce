#!/bin/bash
# Copies the compiled third-party crates from one of Cargo's target directories to another that lacks them. Cargo
# still rebuilds those that do not match.
#
#   tests/copy-dependencies.sh SOURCE DESTINATION
#
# Luna's own crates are never copied, because Cargo tells their versions apart only by the modification times of their sources.
set -euo pipefail
shopt -s nullglob
for unit in "$1"/debug/build/*/*; do
    name=${unit#"$1"/debug/build/}
    copy=$2/debug/build/$name
    [[ $name != luna* && ! -e $copy ]] || continue
    # An interrupted copy must not pass for a compiled crate.
    rm -rf "$2/partial"
    mkdir -p "${copy%/*}"
    cp -a --reflink=auto "$unit" "$2/partial"
    mv "$2/partial" "$copy"
done
