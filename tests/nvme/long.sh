#!/bin/bash
# The long cases in the NVMe guest, with the release build. `make san` runs this after tests/san/long.sh.
set -euo pipefail
cd "$(dirname "$0")/../.."
export NVME=$PWD/target/nvme SAN_luna=$PWD/target/release/luna SAN_pause=50 SAN_times=14

if [ ! -e "$NVME/initrd" ]; then
    if [ "${LUNA_ALLOW_SKIP:-}" != 1 ]; then
        echo "nvme: there is no guest in target/nvme; run 'make setup-test-all' as root" >&2
        exit 1
    fi
    echo "tests/nvme/long.sh: needs the guest in target/nvme" >>target/skipped
    exit 0
fi

# run_case NAME OPTION...: a case that both guests share
run_case() { tests/nvme/nvme.sh run "${@:2}" "tests/san/cases/$1.sh"; }

run_case takeover -n 3 -s 2G
run_case together -n 3 -s 2G
tests/nvme/nvme.sh run -s 1G tests/nvme/cases/settings.sh
run_case grow -s 8G
run_case replace -s 4G
run_case thin -n 1 -s 4G
for name in late-write one-path faults attach power-loss repairs trouble no-reservations removed; do
    run_case $name -s 2G
done
run_case attach-qemu -n 1 -s 2G
for name in attach-thin attach-revoke attach-two attach-paths attach-killed; do
    SAN_moves=12 SAN_stay=5 run_case $name -s 8G
done
SAN_features=0 run_case faults -s 2G
SAN_killed=1 SAN_attached=1 run_case late-write -s 2G
