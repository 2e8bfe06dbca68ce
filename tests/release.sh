#!/bin/bash
# Runs every test that has a fixed length, as `make test-release`. It ends with the time of each step, and with the skipped tests.
set -euo pipefail
cd "$(dirname "$0")/.."
echo "test-release: this takes two to three hours on two cores"
rm -f target/times
skipped=$(mktemp)

report() {
    tests/timed.sh || true
    echo "== make test-release took $((SECONDS / 60)) minutes"
    tests/skipped.sh mv "$skipped" target/skipped
}
trap report EXIT

# Each make target starts a new list of skipped tests, so they are collected here.
step() {
    rm -f target/skipped
    "$@"
    [ ! -e target/skipped ] || cat target/skipped >>"$skipped"
}

step make --no-print-directory test-all
step tests/timed.sh "oldest release" tests/earlier.sh oldest
step tests/timed.sh "slow tests" tests/nextest.sh slow
step tests/timed.sh "large models" make --no-print-directory model-large
step tests/timed.sh "long SAN and NVMe cases" make --no-print-directory san
step tests/timed.sh "Debian packages" make --no-print-directory deb
