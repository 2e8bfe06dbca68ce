#!/bin/bash
# Copies the compiled third-party crates from one of Cargo's target directories to another. Cargo still rebuilds those that do not match.
#
#   tests/copy-dependencies.sh SOURCE DESTINATION
#
# Luna's own crates are never copied, because Cargo tells their versions apart only by the modification times of their sources.
set -euo pipefail
for part in debug/{.fingerprint,build,deps}; do
    mkdir -p "$2/$part"
    [ -d "$1/$part" ] || continue
    # The files without an extension are test programs.
    find "$1/$part" -mindepth 1 -maxdepth 1 ! -name 'luna*' ! -name 'libluna*' \( -type d -o -name '*.*' \) \
        -exec cp -a --reflink=auto -t "$2/$part" {} +
done
