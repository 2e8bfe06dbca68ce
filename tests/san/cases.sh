#!/bin/bash
# Runs cases in the iSCSI and NVMe guests, several at a time. Prints the output of each when it ends, and finally the failed ones.
#
#   tests/san/cases.sh JOBS <LIST
#
# Each line of the list is one case: [VARIABLE=VALUE]... san|nvme [OPTION]... SCRIPT
set -euo pipefail
cd "$(dirname "$0")/../.."

run_case() {
    local words variables=() output status=0 begun=$SECONDS
    read -ra words <<<"$1"
    while [[ ${words[0]} == *=* ]]; do
        variables+=("${words[0]}")
        words=("${words[@]:1}")
    done
    output=$(env "${variables[@]}" tests/contain.sh tests/san/case.sh "${words[@]}" 2>&1) || status=$?
    printf '== %s: exit status %d after %d s\n%s\n' "$1" $status $((SECONDS - begun)) "$output"
    [ $status = 0 ] || echo "$1" >>"$failures"
}

failures=$(mktemp)
trap 'rm "$failures"' EXIT
# A case that hangs must not keep the others from running. The longest one takes half an hour.
export SAN_limit=${SAN_limit:-3000}
export failures SAN=${SAN:-$PWD/target/san} NVME=${NVME:-$PWD/target/nvme}
export -f run_case
# shellcheck disable=SC2016
xargs -r -d '\n' -n 1 -P "$1" bash -c 'run_case "$0"'
[ ! -s "$failures" ] || { sed 's/^/FAILED  /' "$failures" >&2; exit 1; }
