#!/bin/bash
# Calls the CSI driver over gRPC, on real mounts of two hosts. tests/kubernetes adds the kubelets.
#
#   tests/csi/run.sh [-k PATTERN]      the usual tests, or those whose names contain PATTERN
#   tests/csi/run.sh --san             the tests that need device-mapper and reservations, in the SAN guest
#   tests/csi/run.sh --late-moves      the slow tests of images that move to another namespace
#   tests/csi/run.sh --bench           prints the time of a clone, and the driver's memory with 1,000 claims
#   tests/csi/run.sh --golden COMMIT   writes tests/golden/csi/COMMIT; LUNA_BIN and LUNA_CSI_BIN must name the programs of that release
set -euo pipefail
cd "$(dirname "$0")/../.."
LUNA_BIN=$(realpath -e "${LUNA_BIN:-target/debug/luna}")
LUNA_CSI_BIN=$(realpath -e "${LUNA_CSI_BIN:-target/debug/luna-csi}")
export LUNA_BIN LUNA_CSI_BIN PYTHONPATH=$PWD/target/grpcio PYTHONDONTWRITEBYTECODE=1
python=$(python3 -c 'import sys; print(sys.executable)')

if ! "$python" -c 'import grpc' 2>/dev/null || ! unshare --net true 2>/dev/null; then
    missing="the tests of the CSI driver: needs grpcio, and root for a network namespace"
    if [ "${LUNA_ALLOW_SKIP:-}" != 1 ]; then
        echo "$missing; run 'make setup-test' as root, or set LUNA_ALLOW_SKIP=1 to skip them" >&2
        exit 1
    fi
    echo "$missing" | tee -a target/skipped
    exit 0
fi

case ${1:-} in
--san)
    export SAN=$PWD/target/san SAN_luna=$LUNA_BIN SAN_csi=$LUNA_CSI_BIN SAN_python=$python SAN_tree=$PWD SAN_limit=600
    exec tests/contain.sh tests/san/case.sh san -n 2 -s 4G -m 1024M "$PWD/tests/csi/in_guest.sh"
    ;;
--late-moves) arguments=(-m unittest discover --verbose --start-directory tests/csi --pattern late_moves.py "${@:2}") ;;
--bench) arguments=(tests/csi/bench.py) ;;
--golden) arguments=(tests/csi/make_golden.py "${2:?}") ;;
*) arguments=(-m unittest discover --verbose --start-directory tests/csi "$@") ;;
esac
# The credentials of the service account have a fixed path below /run.
exec timeout --verbose 1200 unshare --net tests/contain.sh \
    sh -ec 'mount -t tmpfs none /run; ip link set lo up; exec "$@"' sh "$python" "${arguments[@]}"
