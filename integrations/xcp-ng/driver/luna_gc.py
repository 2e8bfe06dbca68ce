#!/usr/bin/python3
"""Runs sm's garbage collector, which coalesces VHD chains, on a Luna SR.

The collector refuses SR types that are not in its own list, so its service SMGC@ cannot be used. luna-sr-gc@ runs this file instead.

Usage: luna_gc.py SR-UUID
"""

import os
import sys

import cleanup
import luna_command
import luna_volume
import SR
import util
from luna_command import LunaError
from luna_mount import Mount

SR_TYPE = "luna"
SYSTEMCTL = "/usr/bin/systemctl"


def register_type() -> None:
    """Makes the collector of this process treat a Luna SR like any other directory of VHD files."""
    normalize = cleanup.normalizeType
    cleanup.normalizeType = lambda sr_type: cleanup.SR.TYPE_FILE if sr_type == SR_TYPE else normalize(sr_type)


def start(sr_uuid: str) -> None:
    """Starts the collector in the background, unless it is running. The operation that asks for it has succeeded in any case."""
    instance = sr_uuid.replace("-", r"\x2d")
    try:
        luna_command.check("cannot start the garbage collector", [SYSTEMCTL, "--no-block", "start", f"luna-sr-gc@{instance}.service"])
    except LunaError as error:
        util.SMlog(f"Luna: {error}")


def collect(sr_uuid: str) -> None:
    """Deletes and coalesces VHD files until there is nothing left to do."""
    Mount(os.path.join(SR.MOUNT_BASE, sr_uuid), luna_volume.sr_label(sr_uuid)).require_usable()
    register_type()
    cleanup.gc(None, sr_uuid, False)


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    try:
        collect(sys.argv[1])
    except LunaError as error:
        sys.exit(str(error))
