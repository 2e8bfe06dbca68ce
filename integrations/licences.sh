#!/bin/bash
# Prints the licences of the libraries in the program, which ask for their text. Each text appears once, after the names of its libraries.
set -euo pipefail
cd "$(dirname "$0")/.."
export LC_ALL=C
awk -F'"' '/^name/ { name = $2 } /^version/ { print name "-" $2 }' Cargo.lock | while read -r library; do
    find "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*/"$library" -maxdepth 1 -type f 2>/dev/null || true
done | grep -E '/(LICEN[CS]E|COPYING|COPYRIGHT|NOTICE)[^/]*$' | xargs -d '\n' sha1sum | sort -u | {
    last=
    while read -r sum text; do
        if [ -n "$last" ] && [ "$last" != "$sum" ]; then printf '\n%s\n\n----\n' "$(cat "$before")"; fi
        echo "${text#"${text%/*/*}"/}"
        last=$sum before=$text
    done
    printf '\n%s\n' "$(cat "$before")"
}
