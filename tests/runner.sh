#!/bin/sh
# Cargo and nextest start every binary through this script (.cargo/config.toml). Test binaries, which stay in Cargo's `build` directory,
# are contained. What `cargo run` starts is not, because its mounts are meant to stay.
case ${1%/*} in
*/build/*/out) exec "${0%/*}/contain.sh" "$@" ;;
*) exec "$@" ;;
esac
