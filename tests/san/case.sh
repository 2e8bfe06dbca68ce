#!/bin/bash
# Runs one case in the iSCSI or NVMe guest, and boots the guest again if its kernel crashes or hangs.
#
#   tests/san/case.sh san|nvme [OPTION]... SCRIPT
#
# Invariant: no retry goes unreported, because Luna may have caused it. Each one is recorded with its kernel log in target/retried, which
# tests/summary.sh prints, or in the file LUNA_RETRIED of `make test-release`. Standard output is that of the last attempt, and SAN_limit
# applies to all attempts together.
set -euo pipefail
tests=$(cd "$(dirname "$0")/.." && pwd)
KERNEL_FAILED=125
MAX_ATTEMPTS=3
limit=${SAN_limit:?}
output=$(mktemp)
errors=$(mktemp)
trap 'rm "$output" "$errors"' EXIT

describe_failure() {
    local logs
    logs=$(sed -n 's/.* exit status are in //p' "$errors")
    echo "$*: the guest kernel crashed or hung in attempt $attempt; its logs are in $logs"
    tail -v -n 30 "$logs/dmesg" "$logs/console" 2>&1 | sed 's/^/    /' || true
}

for ((attempt = 1; attempt <= MAX_ATTEMPTS; attempt++)); do
    status=0
    SAN_limit=$((limit > SECONDS ? limit - SECONDS : 1)) "$tests/$1/$1.sh" run "${@:2}" >"$output" 2>"$errors" || status=$?
    [ $status = $KERNEL_FAILED ] || break
    description=$(describe_failure "$@")
    echo "$description" | tee -a "${LUNA_RETRIED:-$tests/../target/retried}" >&2
    # A check that has already failed gets no second chance.
    ! grep -q '^FAILED  ' "$output" || break
done
cat "$output"
cat "$errors" >&2
exit "$status"
