#!/bin/bash
# Runs the usual linter of each language over this tree: clippy and rustfmt for Rust, shellcheck, perlcritic, ruff, mypy, GCC's analyzer,
# and those of the dashboard.
#
#   tests/lint.sh [format] [clippy] [scripts]     only these parts; "scripts" is everything but Rust
#
# tests/lint-older has the scripts that are older than these checks and do not pass them. A new file never goes there.
set -euo pipefail
cd "$(dirname "$0")/.."

parts=${*:-format clippy scripts}
for part in $parts; do
    if [[ ! $part =~ ^(format|clippy|scripts)$ ]]; then
        echo "usage: tests/lint.sh [format] [clippy] [scripts]" >&2
        exit 2
    fi
done
[[ $parts != *format* ]] || cargo fmt --all --check
if [[ $parts = *clippy* ]]; then
    cargo clippy --workspace --all-targets --features luna-tests/mounts --locked -- -D warnings
    # The simulator enables fault injection for the whole workspace, so the configuration that is shipped needs its own check.
    # With "-p luna", the dependencies would get other features, and be checked again.
    cargo clippy --bin luna --locked -- -D warnings
fi
[[ $parts = *scripts* ]] || exit 0

# in_language PATTERN: files that git tracks or would add, whose name or first line says the language
files=$(git ls-files --cached --others --exclude-standard | grep -vxFf tests/lint-older)
in_language() {
    while read -r file; do
        if [ -f "$file" ] && { [[ $file =~ $1 ]] || head -n 1 "$file" | grep -aqE "^#!.*[/ ]$2( |$)"; }; then echo "$file"; fi
    done <<<"$files"
}
mapfile -t shell < <(in_language '\.sh$' '(ba|da)?sh')
mapfile -t perl < <(in_language '\.(pl|pm|t)$' perl)
mapfile -t python < <(in_language '\.py$' 'python3?')
echo "lint: ${#shell[@]} shell, ${#perl[@]} Perl and ${#python[@]} Python files" >&2
[ ${#shell[@]} = 0 ] || shellcheck -x "${shell[@]}"
[ ${#perl[@]} = 0 ] || perlcritic --gentle --quiet "${perl[@]}"
if [ ${#python[@]} -gt 0 ]; then
    # Debian has no package of ruff
    [ -x target/ruff/bin/ruff ] || python3 -m pip install --quiet --target target/ruff ruff
    PYTHONPATH=target/ruff target/ruff/bin/ruff check --isolated "${python[@]}"
fi
mypy_version=2.5.0
mypy=target/mypy-$mypy_version
[ -x $mypy/bin/mypy ] || python3 -m pip install --quiet --target $mypy mypy==$mypy_version
# The stand-ins have the types of XCP-ng's storage manager.
PYTHONPATH=$mypy MYPYPATH=integrations/xcp-ng/t/sm python3 -m mypy --strict --no-error-summary --cache-dir $mypy/cache integrations/xcp-ng/driver \
    .ci/{history,order,release,run_queue,source}.py
for file in tests/bench/c/*.c tests/first-day/*.c tests/old-kernel/*.c tests/xen/guest/*.c; do cc -Wall -Wextra -Werror -fanalyzer -S -o /dev/null "$file"; done
tools/monitoring/web/lint.sh
