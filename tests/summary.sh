#!/bin/bash
# Runs a command, and then lists what its "passed" does not show: the tests that were skipped because of LUNA_ALLOW_SKIP=1, and the guests
# that were booted again. The exit status is that of the command. In nested calls, only the outermost one prints the lists.
#
#   tests/summary.sh COMMAND [ARGS...]
set -euo pipefail
cd "$(dirname "$0")/.."
[ "${LUNA_SUMMARY_OF:-}" != "$PWD" ] || exec "$@"
export LUNA_SUMMARY_OF=$PWD
# That file belongs to a run of `make test-release` in another tree.
unset LUNA_RETRIED
# tests/prerequisite and tests/san/case.sh append to these files.
rm -f target/skipped target/retried
status=0
"$@" || status=$?
if [ -s target/skipped ]; then
    echo "== NOT TESTED: these tests were skipped in whole or in part (LUNA_ALLOW_SKIP=1), although they are counted as passed above"
    sort -u target/skipped
fi
if [ -s target/retried ]; then
    echo "== RETRIED: check whether Luna has caused these failures of a guest kernel, even if the tests are counted as passed above"
    cat target/retried
fi
exit $status
