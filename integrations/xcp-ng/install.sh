#!/bin/sh
# Copies the SR driver for XCP-ng to its places below ROOT, for the package luna-xcp-ng.
#
#   integrations/xcp-ng/install.sh ROOT
set -eu
[ $# = 1 ] || { echo "usage: integrations/xcp-ng/install.sh ROOT" >&2; exit 2; }
source=$(dirname "$0")
sm=$1/opt/xensource/sm

install -d "$sm"
install -m 644 "$source"/driver/*.py "$sm"
chmod 755 "$sm/LunaSR.py" "$sm/luna_gc.py"
# XAPI takes the type of an SR from the name of this link, and sm imports its target.
ln -sf LunaSR.py "$sm/LunaSR"

install -D -m 644 "$source/luna-sr-gc@.service" "$1/usr/lib/systemd/system/luna-sr-gc@.service"
# XAPI reads these files in the order of their names.
install -D -m 644 "$source/xapi.conf" "$1/etc/xapi.conf.d/zz-luna.conf"
