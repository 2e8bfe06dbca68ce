#!/bin/bash
# Builds an earlier version of Luna from the history of this clone, and prints the path of its binary.
#
#   tests/earlier.sh           the release in tests/previous-release, as target/earlier/luna
#   tests/earlier.sh COMMIT    any commit or tag, as target/earlier/HASH/luna
#
# The tests use only the first. A binary is kept until its commit changes.
# Build the current tree first: an earlier version reuses its compiled dependencies, and those of the other earlier versions.
set -euo pipefail
cd "$(dirname "$0")/.."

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

revision=${1:-$(cat tests/previous-release)}
commit=$(git rev-parse --quiet --verify "$revision^{commit}" 2>/dev/null || true)
case ${1:-} in
'') destination=target/earlier ;;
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
