#!/bin/bash
# The measurements of attached images in the iSCSI guest, as `make bench-san`. They are not in CI, because they need an idle host.
set -euo pipefail
cd "$(dirname "$0")/../.."
export SAN_luna=${SAN_luna:-$(realpath "${LUNA_BIN:-target/release/luna}")}
cases=tests/san/cases

tests/san/cases.sh 1 <<LIST
san -n 1 -s 8G $cases/attach-speed.sh
san -n 1 -s 2G $cases/attach-engines.sh
san -n 2 -s 8G $cases/attach-pause.sh
LIST
