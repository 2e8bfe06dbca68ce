#!/bin/bash
# The long cases in the iSCSI guest, with the release build. `make san` runs this, and then tests/nvme/long.sh.
#
#   tests/san/long.sh [SECONDS,...]     how long each fault lasts; by default 5,20,60,300
set -euo pipefail
cd "$(dirname "$0")/../.."
export SAN_luna=${SAN_luna:-$PWD/target/release/luna}
cases=tests/san/cases

# These cases mostly wait, so they run beside the others. Multipath queues I/O while all paths are down (SAN_features=1), or returns errors.
waiting_cases() {
    for queues in 1 0; do
        echo "SAN_pause=20 SAN_features=$queues SAN_times=$1 san -n 2 -s 16G $cases/faults.sh"
    done
}

other_cases() {
    local name
    echo "SAN_rounds=20 san -n 2 -s 16G $cases/power-loss.sh"
    for name in attach-thin attach-two attach-paths attach-killed attach-libvirt; do
        echo "SAN_rounds=20 san -n 2 -s 8G $cases/$name.sh"
    done
    for name in attach-two attach-paths attach-killed; do
        echo "SAN_luns=2 SAN_moves=20 san -n 2 -s 4G $cases/$name.sh"
    done
    cat <<LIST
SAN_luns=2 SAN_attached=1 SAN_pause=20 san -n 2 -s 4G $cases/faults.sh
SAN_luns=2 SAN_attached=1 san -n 2 -s 4G $cases/late-write.sh
SAN_luns=2 san -n 3 -s 4G $cases/attach-linear.sh
san -n 3 -s 8G $cases/attach-linear.sh
san -n 3 -s 8G $cases/attach-soak.sh
SAN_nbd=1 san -n 3 -s 8G $cases/attach-soak.sh
SAN_rounds=20 san -n 1 -s 8G $cases/demo.sh
SAN_rounds=20 san -n 3 -s 8G $cases/together.sh
SAN_killed=1 san -n 2 -s 16G $cases/late-write.sh
SAN_attached=1 san -n 2 -s 16G $cases/late-write.sh
SAN_killed=1 SAN_attached=1 san -n 2 -s 16G $cases/late-write.sh
san -n 1 -s 8G -m 1280M $cases/attach-many.sh
san -n 1 -s 2G $cases/attach-qemu.sh
san -n 1 -s 2G $cases/attach-add-lun.sh
san -n 1 -s 2G $cases/attach-proxmox.sh
LIST
}

status=0
waiting_cases "${1:-5,20,60,300}" | tests/san/cases.sh 2 &
other_cases | tests/san/cases.sh "$(nproc)" || status=1
tests/nextest.sh ignored san || status=1
wait $! || status=1
exit $status
