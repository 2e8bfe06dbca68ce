#!/bin/bash
# The long cases in the NVMe guest, with the release build. `make san` runs this after tests/san/long.sh.
set -euo pipefail
cd "$(dirname "$0")/../.."
export NVME=$PWD/target/nvme SAN_luna=${SAN_luna:-$PWD/target/release/luna} SAN_pause=50 SAN_times=14

if [ ! -e "$NVME/initrd" ]; then
    if [ "${LUNA_ALLOW_SKIP:-}" != 1 ]; then
        echo "nvme: there is no guest in target/nvme; run 'make setup-test-all' as root" >&2
        exit 1
    fi
    echo "tests/nvme/long.sh: needs the guest in target/nvme" >>target/skipped
    exit 0
fi

# The cases that both guests share.
cases=tests/san/cases

list() {
    local name
    for name in attach-thin attach-revoke attach-two attach-paths attach-killed; do
        echo "SAN_moves=12 SAN_stay=5 nvme -s 8G $cases/$name.sh"
    done
    for name in attach power-loss restart; do
        echo "nvme -s 2G $cases/$name.sh"
    done
    cat <<LIST
nvme -n 1 -s 2G $cases/attach-qemu.sh
nvme -n 3 -s 2G $cases/together.sh
nvme -s 8G $cases/grow.sh
nvme -s 4G $cases/replace.sh
nvme -n 1 -s 4G $cases/thin.sh
SAN_features=0 nvme -s 2G $cases/faults.sh
SAN_killed=1 SAN_attached=1 nvme -s 2G $cases/late-write.sh
LIST
}

list | tests/san/cases.sh "$(nproc)"
