#!/bin/bash
# Coverage-guided fuzzing with stable Rust and libFuzzer. tests/fuzz/src/target/mod.rs lists the targets. Failing inputs are saved in target/fuzz/found.
#
#   tests/fuzz/run.sh TARGET MINUTES
set -euo pipefail
cd "$(dirname "$0")/../.."
target=$1
minutes=$2
host=$(rustc -vV | sed -n 's/^host: //p')
flags=(-Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 -Cllvm-args=-sanitizer-coverage-inline-8bit-counters
    -Cllvm-args=-sanitizer-coverage-pc-table -Cllvm-args=-sanitizer-coverage-trace-compares -Ccodegen-units=1
    -Cdebug-assertions=on -Coverflow-checks=on)
case $target in
block | wire | handshake | members | locks | nbd-* | control | ovf | manifest | vmdk | send-*) max_input_bytes=4096 ;;
*) max_input_bytes=256 ;;
esac

# The instrumented build has its own target directory, so that it does not invalidate the other builds.
RUSTFLAGS="${flags[*]}" CXX=g++ CARGO_TARGET_DIR=target/fuzz cargo build --locked --release -p luna-fuzz --features libfuzzer \
    --bin luna-fuzz --target "$host"
mkdir -p target/fuzz/found "target/fuzz/corpus/$target" "tests/fuzz/corpus/$target"
cargo run -q --locked -p luna-fuzz --bin seeds -- "$target" "target/fuzz/corpus/$target"
LUNA_FUZZ=$target "target/fuzz/$host/release/luna-fuzz" -max_total_time=$((minutes * 60)) -max_len=$max_input_bytes -timeout=30 \
    -rss_limit_mb=2048 -malloc_limit_mb=512 -print_final_stats=1 -artifact_prefix="target/fuzz/found/$target-" \
    "target/fuzz/corpus/$target" "tests/fuzz/corpus/$target"
