#!/bin/bash
# The long cases in the iSCSI guest, with the release build. `make san` runs this, and then tests/nvme/long.sh.
#
#   tests/san/long.sh [SECONDS,...]     how long each fault lasts; by default 5,20,60,300
set -euo pipefail
cd "$(dirname "$0")/../.."
export SAN=$PWD/target/san SAN_luna=$PWD/target/release/luna

# run_case NAME OPTION...
run_case() { tests/san/san.sh run "${@:2}" "tests/san/cases/$1.sh"; }

# with multipath that queues I/O while all paths are down, and with multipath that returns errors
for queues in 1 0; do
    SAN_features=$queues SAN_times=${1:-5,20,60,300} run_case faults -n 2 -s 16G
done
SAN_killed=1 run_case late-write -n 2 -s 16G
SAN_attached=1 run_case late-write -n 2 -s 16G
SAN_killed=1 SAN_attached=1 run_case late-write -n 2 -s 16G
SAN_rounds=20 run_case power-loss -n 2 -s 16G
for name in attach-thin attach-two attach-paths attach-killed attach-libvirt removed; do
    SAN_rounds=20 run_case $name -n 2 -s 8G
done
run_case attach-qemu -n 1 -s 2G
run_case attach-new-path -n 1 -s 2G
for name in attach-two attach-paths attach-killed; do
    SAN_luns=2 SAN_moves=20 run_case $name -n 2 -s 4G
done
SAN_luns=2 SAN_attached=1 run_case late-write -n 2 -s 4G
SAN_luns=2 SAN_attached=1 run_case faults -n 2 -s 4G
SAN_luns=2 run_case attach-linear -n 3 -s 4G
SAN_rounds=20 run_case demo -n 1 -s 8G
SAN_rounds=20 run_case together -n 3 -s 8G
SAN_rounds=20 run_case attach-many -n 1 -s 8G -m 1280M
SAN_nbd='' run_case attach-linear -n 3 -s 8G
SAN_nbd='' run_case attach-soak -n 3 -s 8G
SAN_nbd=1 run_case attach-soak -n 3 -s 8G
tests/nextest.sh run --run-ignored only -E 'test(/^san::a_machine_that_leaves_vmware/)'
