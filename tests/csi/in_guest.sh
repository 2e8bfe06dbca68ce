#!/bin/bash
# Runs on_san.py in the SAN guest, for tests/csi/run.sh --san.
cd "${SAN_tree:?}/tests/csi" || exit
export LUNA_BIN=${SAN_luna:?} LUNA_CSI_BIN=${SAN_csi:?} PYTHONPATH=$SAN_tree/target/grpcio PYTHONDONTWRITEBYTECODE=1 TMPDIR=/run
"${SAN_python:?}" -m unittest --verbose on_san 2>&1
