#!/bin/bash
# Runs a command, and then lists the tests that it has skipped because of LUNA_ALLOW_SKIP=1. The exit status is that of the command.
#
#   tests/skipped.sh COMMAND [ARGS...]
set -euo pipefail
cd "$(dirname "$0")/.."
# tests/prerequisite appends to this file
list=target/skipped
rm -f $list
status=0
"$@" || status=$?
if [ -s $list ]; then
    echo "== NOT TESTED: these tests were skipped in whole or in part (LUNA_ALLOW_SKIP=1), although they are counted as passed above"
    sort -u $list
fi
exit $status
