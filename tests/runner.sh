#!/bin/sh
# Cargo and nextest start every binary through this script (.cargo/config.toml). Test binaries, which are those in `deps`, are contained.
# What `cargo run` starts is not, because its mounts are meant to stay.
case ${1%/*} in
*/deps) exec "${0%/*}/contain.sh" "$@" ;;
*) exec "$@" ;;
esac
