#!/bin/bash
# Runs every test that has a fixed length, as `make test-release`. A step that fails does not stop the others, so that one run shows all
# failures. It ends with the time of each step and the failed steps.
set -euo pipefail
cd "$(dirname "$0")/.."
echo "test-release: this takes about five hours on two cores"
rm -f target/times
failures=()

report() {
    tests/timed.sh || true
    echo "== make test-release took $((SECONDS / 60)) minutes"
    [ ${#failures[@]} = 0 ] || printf 'FAILED  %s\n' "${failures[@]}" >&2
}
trap report EXIT

step() {
    "$@" || failures+=("$*")
}

# This alone tries the unoptimized build, which a first `make demo` runs.
step make --no-print-directory test
step make --no-print-directory test-all
step make --no-print-directory --assume-old=lint --assume-old=book doc
step tests/timed.sh "oldest release" tests/earlier.sh oldest
step tests/timed.sh "release with feature level 4" tests/earlier.sh level-4
step tests/timed.sh "release with feature level 7" tests/earlier.sh level-7
step tests/timed.sh "release 0.4.0" tests/earlier.sh 0.4
step tests/timed.sh "release 0.5.0" tests/earlier.sh 0.5
step tests/setup.sh exports
step tests/setup.sh older-libvirt
step tests/timed.sh "slow tests" tests/nextest.sh ignored test-release
step tests/timed.sh "Kubernetes" make --no-print-directory test-kubernetes
step tests/timed.sh "large models" make --no-print-directory model-large

# The packages are compiled in the CPU time that the guests leave. Their tools are installed first, because only one apt can run at a time.
step tests/setup.sh deb
tests/timed.sh "Debian packages, beside the guests" nice -n 19 make --no-print-directory deb &
packages=$!
step tests/timed.sh "long SAN and NVMe cases" make --no-print-directory san
wait $packages || failures+=("make deb")
step tests/timed.sh "archive and RPMs" make --no-print-directory test-dist
step tests/timed.sh "old kernel" make --no-print-directory test-old-kernel
step tests/timed.sh "Xen" make --no-print-directory test-xen
step tests/timed.sh "first day on emulated hosts" make --no-print-directory test-first-day
# The measurements also check their own setup.
step tests/timed.sh "measurements" make --no-print-directory bench-micro bench-san
[ ${#failures[@]} = 0 ]
