#!/bin/sh
# Runs the tests of the XCP-ng driver on its installed files, with the stand-ins for sm in t/sm. Arguments go to unittest.
#
#   LUNA_BIN=$PWD/target/debug/luna [PYTHON=python3.6] integrations/xcp-ng/t/run.sh [-v] [test_guards]
set -eu
cd "$(dirname "$0")"
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
../install.sh "$root"
PYTHONPATH=$root/opt/xensource/sm:$PWD/sm:$PWD "${PYTHON:-python3}" -B -W ignore::ResourceWarning -m unittest "$@"
