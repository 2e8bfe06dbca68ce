#!/bin/bash
# Copies the compiled third-party crates from one of Cargo's target directories to another. Cargo still rebuilds those that do not match.
#
#   tests/copy-dependencies.sh SOURCE DESTINATION
#
# Luna's own crates are never copied, because Cargo tells their versions apart only by the modification times of their sources.
set -euo pipefail
mkdir -p "$2/debug/build"
[ -d "$1/debug/build" ] || exit 0
find "$1/debug/build" -mindepth 1 -maxdepth 1 ! -name 'luna*' -exec cp -a --reflink=auto -t "$2/debug/build" {} +
