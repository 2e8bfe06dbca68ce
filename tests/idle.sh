#!/bin/bash
# Runs a command in the CPU time that the tests leave unused.
#
#   tests/idle.sh COMMAND [ARGS...]
#
# With autogroups (sched(7)), nice(1) only ranks the processes of one session, and each test has its own. So the command gets a session
# from tests/contain.sh, whose priority is lowered as a whole.
set -euo pipefail
[ "$1" = --contained ] || exec "${0%/*}/contain.sh" "$0" --contained "$@"
shift
# Without root, there is no new session, and the caller's session must keep its priority.
if [ $PPID = 1 ] && [ -w /proc/self/autogroup ]; then
    echo 19 >/proc/self/autogroup
fi
exec nice -n 19 "$@"
