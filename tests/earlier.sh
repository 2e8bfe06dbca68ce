#!/bin/bash
# Builds an earlier version of Luna from the history of this clone, and prints the path of its binary.
#
#   tests/earlier.sh           the release in tests/previous-release, as target/earlier/luna
#   tests/earlier.sh level-4   the last release with feature level 4, as target/earlier/level-4/luna
#   tests/earlier.sh level-7   the last release with feature level 7, as target/earlier/level-7/luna
#   tests/earlier.sh 0.4       release 0.4.0, as target/earlier/0.4/luna
#   tests/earlier.sh 0.5       release 0.5.0, as target/earlier/0.5/luna
#   tests/earlier.sh oldest    the oldest supported release, as target/earlier/oldest/luna
#   tests/earlier.sh COMMIT    any commit or tag, as target/earlier/HASH/luna
#
# The tests find the first six through tests/tests/all/upgrade.rs. A binary is kept until its commit changes.
# Build the current tree first: an earlier version reuses its compiled dependencies, and those of the other earlier versions.
set -euo pipefail
cd "$(dirname "$0")/.."

# The first release with on-disk format 1. Its hosts must still be able to share a volume with the current version.
oldest_release=dc448dd462884fc7be46b6176e7fbdc85a64d9e4
# Its hosts know nothing of undelete, `luna freeze` and copies of a LUN, and the current version must stay safe beside them.
level_4_release=55b24252903365e9c5c38a660fefdd69b72bc0dd
# Its hosts evict others sooner, and store no writer epochs.
level_7_release=8eabe5c0b44dfb96af5d8da68a65153e18b5a339
# Its supervisor cannot be replaced, and it knows neither resume=auto nor long-term backups.
release_0_4=b9b7bdf1763b5809b9278bb4fc07368514d83d32
# It keeps the first backup of each period, records no owners of copies, and has no quick restart.
release_0_5=56880049e8e80f80622e88d225b0c5e5c1bb85be

# Cargo reuses a compiled dependency only if the profile is the same, so the earlier tree gets the current profiles.
use_current_profiles() {
    local line
    sed -i '/^\[profile\./,$d' "$work/src/Cargo.toml"
    sed -n '/^\[profile\./,$p' Cargo.toml | while IFS= read -r line; do
        # Cargo warns about an override for a package that the earlier tree does not have.
        if [[ $line =~ ^([a-z0-9_-]+)\ =\ \{ ]] && ! grep -qxF "name = \"${BASH_REMATCH[1]}\"" "$work/src/Cargo.lock"; then
            continue
        fi
        echo "$line"
    done >>"$work/src/Cargo.toml"
}

compile() {
    local name
    local unoptimized=()
    # Optimizing Luna's own crates takes longer than it saves in the tests. The lock file names them wherever their directories are.
    while read -r name; do
        unoptimized+=(--config "profile.dev.package.$name.opt-level=0" --config "profile.dev.package.$name.codegen-units=16")
    done < <(sed -n 's/^name = "\(luna[a-z0-9-]*\)"$/\1/p' "$work/src/Cargo.lock")
    # With "-p luna" instead of "--bin luna", the dependencies would get fewer features than in the current tree, and be compiled again.
    CARGO_INCREMENTAL=0 cargo build --locked --manifest-path "$work/src/Cargo.toml" --target-dir "$work/target" --bin luna \
        "${unoptimized[@]}"
}

case ${1:-} in
'') revision=$(cat tests/previous-release) ;;
level-4) revision=$level_4_release ;;
level-7) revision=$level_7_release ;;
0.4) revision=$release_0_4 ;;
0.5) revision=$release_0_5 ;;
oldest) revision=$oldest_release ;;
*) revision=$1 ;;
esac
commit=$(git rev-parse --quiet --verify "$revision^{commit}" 2>/dev/null || true)
case ${1:-} in
'') destination=target/earlier ;;
level-4 | level-7 | 0.4 | 0.5 | oldest) destination=target/earlier/$1 ;;
*) destination=target/earlier/${commit:-unknown} ;;
esac

if [ -x "$destination/luna" ] && [ "$(cat "$destination/commit" 2>/dev/null)" = "${commit:-$revision}" ]; then
    echo "$destination/luna"
    exit 0
fi
# The tests must never run against the binary of another commit.
rm -f "$destination/luna" "$destination/commit"

if [ -z "$commit" ]; then
    echo "earlier: cannot build $revision, because this clone does not have that commit." >&2
    echo "earlier: run 'git fetch --unshallow --tags', or use a clone with the full history." >&2
    if [ "${LUNA_ALLOW_SKIP:-}" = 1 ]; then
        echo "earlier: LUNA_ALLOW_SKIP=1 is set, so the tests that need this version will be skipped." >&2
        exit 0
    fi
    echo "earlier: to skip the tests that need this version instead, set LUNA_ALLOW_SKIP=1." >&2
    exit 1
fi

echo "earlier: building $commit" >&2
work=$destination/work
rm -rf "$work"
mkdir -p "$work/src"
git archive "$commit" | tar -x -C "$work/src"
# The earlier tree needs a target directory of its own, because Cargo confuses workspace crates that have the same name and version.
tests/copy-dependencies.sh target "$work/target"
shared=target/earlier/dependencies
flock $shared.lock tests/copy-dependencies.sh $shared "$work/target"
use_current_profiles
compile
flock $shared.lock tests/copy-dependencies.sh "$work/target" $shared
mv "$work/target/debug/luna" "$destination/luna"
rm -rf "$work"
echo "$commit" >"$destination/commit"
echo "$destination/luna"
