#!/bin/bash
# Builds the tests, or runs one of their groups with nextest.
#
#   tests/nextest.sh build
#   tests/nextest.sh quick           all tests without a real mount, and those in tests/promises
#   tests/nextest.sh rest            all other tests that are not marked as ignored
#   tests/nextest.sh slow            the ignored tests that `make test-release` runs
#   tests/nextest.sh run OPTION...   your own selection, for example: run -E 'test(/^fencing::/)'
set -euo pipefail
cd "$(dirname "$0")/.."
lists=target/nextest

build() {
    cargo build --workspace --tests --bin luna --locked
    mkdir -p $lists
    cargo nextest list --workspace --locked --list-type binaries-only --message-format json >$lists/binaries.json
    cargo metadata --format-version 1 --locked --filter-platform "$(rustc -vV | sed -n 's/^host: //p')" >$lists/cargo.json
}

# The tests run from the lists that `build` has written, so they do not take cargo's lock, and the linters can run beside them.
# .config/nextest.toml explains the number of threads.
run() {
    LUNA_BIN=$PWD/target/debug/luna exec cargo nextest run --binaries-metadata $lists/binaries.json --cargo-metadata $lists/cargo.json \
        --test-threads $((5 * $(nproc))) "$@"
}

promises=$(sed '/^\(#.*\)*$/d' tests/promises | paste -sd '|')
quick="not package(luna-tests) or test(/^(cycles|docs|setup|supply|tidy)::/) or test(/^interface::/) - test(/full_lun/) or test(/^($promises)\$/)"
# `make test-esxi`, `make san` and `make test-proxmox` run the exceptions.
slow='package(luna-tests) - test(=vmfs::volumes_that_esxi_has_made_are_read) - test(/^san::a_machine_that_leaves_vmware/)'
slow+=' - test(=proxmox_selftest::a_real_cluster_passes)'

case ${1:-} in
build) build ;;
quick) run --profile quick -E "$quick" ;;
rest) run --profile rest -E "not ($quick)" ;;
slow) run --profile slow --run-ignored only -E "$slow or package(luna-fs) or package(luna-node)" ;;
run) run "${@:2}" ;;
*)
    echo "usage: tests/nextest.sh build | quick | rest | slow | run OPTION..." >&2
    exit 2
    ;;
esac
