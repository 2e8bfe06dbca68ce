#!/bin/bash
# Builds the tests, or runs one of their groups with nextest.
#
#   tests/nextest.sh build                   all tests; `make built` calls it with Cargo's settings
#   tests/nextest.sh build-mounts            only the tests with real mounts
#   tests/nextest.sh build-csi               only the CSI driver
#   tests/nextest.sh unit                    all tests without a real mount
#   tests/nextest.sh mounts                  all others that are not marked as ignored
#   tests/nextest.sh promises                those of them that tests/promises names
#   tests/nextest.sh rest                    those that it does not name
#   tests/nextest.sh gate                    the unit tests without tests/slow-units, and what tests/safety adds to tests/promises
#   tests/nextest.sh outside-gate [FILTER]   only prints the tests that are left for CI's queue
#   tests/nextest.sh for-release [FILTER]    only prints the ignored tests that `make test-release` adds
#   tests/nextest.sh listed FILE             the tests that FILE names, one in each line
#   tests/nextest.sh ignored TARGET          the tests that are marked as #[ignore = "REASON: make TARGET"]; options for nextest may follow
#   tests/nextest.sh names TARGET            only prints the names of those tests
#   tests/nextest.sh threads                 only prints how many threads the tests share
#   tests/nextest.sh run OPTION...           your own selection, for example: run -E 'test(/^fencing::/)'
set -euo pipefail
cd "$(dirname "$0")/.."
lists=target/nextest
# The partial build of `make test` has its own list. In the full one, it would make the unit tests disappear unnoticed.
case ${1:-} in
build-mounts | promises) programs=$lists/binaries-of-mounts.json ;;
*) programs=$lists/binaries.json ;;
esac
# .config/nextest.toml explains this number.
export NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$((5 * $(nproc)))}

# build OPTION...: the options select the test programs.
build() {
    cargo build --workspace --features luna-tests/mounts "$@" --bin luna --bin luna-csi --locked
    mkdir -p $lists
    cargo nextest list --workspace --features luna-tests/mounts "$@" --locked --list-type binaries-only --message-format json >$programs
    cargo metadata --format-version 1 --locked --filter-platform "$(rustc -vV | sed -n 's/^host: //p')" >$lists/cargo.json
}

# The tests run from the lists that `build` has written, so they do not take cargo's lock, and the linters can run beside them.
nextest() {
    # Each test starts in the directory of its crate.
    LUNA_BIN=$(realpath --canonicalize-missing --no-symlinks "${LUNA_BIN:-target/debug/luna}")
    export LUNA_BIN
    # Each commit gets other seeds and samples, and a second run of the same commit gets the same ones.
    export LUNA_SAMPLE=${LUNA_SAMPLE:-$((16#$(git rev-parse HEAD 2>/dev/null | cut -c 1-7 || echo 1)))}
    exec cargo nextest "$1" --binaries-metadata $programs --cargo-metadata $lists/cargo.json "${@:2}"
}

# Prints the filter for a list of tests.
filter_of() {
    local names
    names=$(sed '/^\(#.*\)*$/d' "$1" | paste -sd '|') || return
    echo "test(/^($names)\$/)"
}

ignored_names() {
    grep -rhA 1 --include='*.rs' --exclude-dir=target --exclude-dir=.git "^ *#\[ignore = \".*: make $1\"\]" . | sed -n 's/^ *fn \([a-z0-9_]*\)(.*/\1/p'
}

ignored_filter() {
    echo "test(/(^|::)($(ignored_names "$1" | paste -sd '|'))\$/)"
}

unit="(not package(luna-tests) or test(/^(cycles|docs|setup|suites|supply|tidy)::/) or test(/^interface::/) - test(/full_lun/))"
promises="(package(luna-tests) and $(filter_of tests/promises))"
gate="(($unit - $(filter_of tests/slow-units)) or package(luna-tests) and $(filter_of tests/safety))"

case ${1:-} in
build) build --tests ;;
build-mounts) build --test all ;;
# With --workspace, the crates that it shares with `luna` get the same features, and are not compiled again.
build-csi) cargo build --workspace --bin luna-csi --locked ;;
unit) nextest run -E "$unit" ;;
mounts) nextest run -E "not $unit" ;;
promises) nextest run --profile promises -E "$promises" ;;
rest) nextest run -E "not ($unit or $promises)" ;;
gate) nextest run --profile gate -E "$gate - $promises" ;;
outside-gate) nextest list --color never --message-format oneline -E "(${2:-all()}) - ($gate or $promises)" ;;
for-release) nextest list --color never --message-format oneline --run-ignored only -E "(${2:-all()}) and $(ignored_filter test-release)" ;;
listed) nextest run -E "$(filter_of "$2")" ;;
ignored) nextest run --profile slow --run-ignored only -E "$(ignored_filter "$2")" "${@:3}" ;;
names) ignored_names "$2" ;;
threads) echo "$NEXTEST_TEST_THREADS" ;;
run) nextest run "${@:2}" ;;
*)
    sed -n 's/^#   /usage: /p' tests/nextest.sh >&2
    exit 2
    ;;
esac
