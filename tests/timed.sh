#!/bin/bash
# Runs a step of the tests, prints how long it took and the CPU time of its processes, and notes the former in target/times.
#
#   tests/timed.sh NAME COMMAND [ARGS...]
#   tests/timed.sh                          prints the steps, slowest first, and the load of the machine since the first one
set -euo pipefail
cd "$(dirname "$0")/.."
times=target/times
# time of all processors in 1/100 s: busy, idle, taken by other machines
load() { awk '/^cpu / { print $2 + $3 + $4 + $7 + $8, $5 + $6, $9 }' /proc/stat; }

if [ $# -gt 0 ]; then
    mkdir -p target
    [ -e $times ] || load >$times
    name=$1 begun=$(date +%s)
    shift
    result=0
    "$@" || result=$?
    seconds=$(($(date +%s) - begun))
    # The fields cutime and cstime of proc(5).
    cpu_seconds=$(awk '{ printf "%d", ($16 + $17) / 100 }' /proc/$$/stat)
    echo "$seconds $name" >>$times
    echo "== $name: $seconds s, $cpu_seconds s of CPU time, exit status $result"
    exit $result
fi

[ -e $times ] || exit 0
echo "== steps, in seconds"
tail -n +2 $times | sort -rn | awk '{ printf "%6d  %s\n", $1, substr($0, length($1) + 2) }'
{ head -n 1 $times; load; } | awk '
    NR == 1 { split($0, was) }
    NR == 2 { all = $1 + $2 + $3 - was[1] - was[2] - was[3]; if (!all) all = 1
        printf "== processors: %d %% busy, %d %% taken by other machines\n", 100 * ($1 - was[1]) / all, 100 * ($3 - was[3]) / all }'
