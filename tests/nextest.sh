#!/bin/bash
# Builds the tests, or runs one of their groups with nextest.
#
#   tests/nextest.sh build
#   tests/nextest.sh build-csi       only the CSI driver
#   tests/nextest.sh quick           all tests without a real mount, and those in tests/promises
#   tests/nextest.sh rest            all other tests that are not marked as ignored
#   tests/nextest.sh listed FILE     those of the other tests that FILE names, in the form of tests/safety
#   tests/nextest.sh outside-gate    only prints the names of the other tests that are not in tests/safety
#   tests/nextest.sh ignored TARGET  the tests that are marked as #[ignore = "REASON: make TARGET"]; options for nextest may follow
#   tests/nextest.sh names TARGET    only prints the names of those tests
#   tests/nextest.sh run OPTION...   your own selection, for example: run -E 'test(/^fencing::/)'
set -euo pipefail
cd "$(dirname "$0")/.."
lists=target/nextest
# The same settings as in the Makefile, so that each reuses the build of the other.
export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0} CARGO_PROFILE_DEV_CODEGEN_UNITS=${CARGO_PROFILE_DEV_CODEGEN_UNITS:-1}

build() {
    cargo build --workspace --features luna-tests/mounts --tests --bin luna --bin luna-csi --locked
    mkdir -p $lists
    cargo nextest list --workspace --features luna-tests/mounts --locked --list-type binaries-only --message-format json >$lists/binaries.json
    cargo metadata --format-version 1 --locked --filter-platform "$(rustc -vV | sed -n 's/^host: //p')" >$lists/cargo.json
}

# The tests run from the lists that `build` has written, so they do not take cargo's lock, and the linters can run beside them.
# .config/nextest.toml explains the number of threads.
nextest() {
    export NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$((5 * $(nproc)))}
    export LUNA_BIN=$PWD/target/debug/luna
    exec cargo nextest "$1" --binaries-metadata $lists/binaries.json --cargo-metadata $lists/cargo.json "${@:2}"
}

# Prints the filter for a list of tests and modules.
filter_of() {
    local names
    names=$(sed '/^\(#.*\)*$/d; s/::$/::.*/' "$1" | paste -sd '|') || return
    echo "test(/^($names)\$/)"
}

# Each list keeps its own report for tests/timed.sh.
run_listed() {
    local filter
    local status=0
    filter=$(filter_of "$1")
    (nextest run --profile rest -E "$filter - ($quick)") || status=$?
    [ ! -e $lists/rest/junit.xml ] || mv $lists/rest/junit.xml "$lists/rest/${1##*/}.xml"
    return $status
}

ignored_names() {
    grep -rhA 1 --include='*.rs' --exclude-dir=target --exclude-dir=.git "^ *#\[ignore = \".*: make $1\"\]" . | sed -n 's/^ *fn \([a-z0-9_]*\)(.*/\1/p'
}

quick="not package(luna-tests) or test(/^(cycles|docs|setup|suites|supply|tidy)::/) or test(/^interface::/) - test(/full_lun/)"
quick+=" or $(filter_of tests/promises)"

case ${1:-} in
build) build ;;
# With --workspace, the crates that it shares with `luna` get the same features, and are not compiled again.
build-csi) cargo build --workspace --bin luna-csi --locked ;;
quick) nextest run --profile quick -E "$quick" ;;
rest) nextest run --profile rest -E "not ($quick)" ;;
listed) run_listed "$2" ;;
outside-gate) nextest list --color never --message-format oneline -E "not ($quick or $(filter_of tests/safety))" | cut -d ' ' -f 2 ;;
ignored) nextest run --profile slow --run-ignored only -E "test(/(^|::)($(ignored_names "$2" | paste -sd '|'))\$/)" "${@:3}" ;;
names) ignored_names "$2" ;;
run) nextest run "${@:2}" ;;
*)
    echo "usage: tests/nextest.sh build | build-csi | quick | rest | listed FILE | outside-gate | ignored TARGET | names TARGET | run OPTION..." >&2
    exit 2
    ;;
esac
