#!/usr/bin/python3
"""Runs sm's garbage collector, which coalesces VHD chains, on a Luna SR.

The collector refuses SR types that are not in its own list, so its service SMGC@ cannot be used. luna-sr-gc@ runs this file instead.

Usage: luna_gc.py SR-UUID
"""

import sys

import luna_command
import luna_sm
import luna_volume
from luna_command import LunaError
from luna_mount import Mount

SYSTEMCTL = "/usr/bin/systemctl"


def start(sr_uuid: str) -> None:
    """Starts the collector in the background, unless it is running. The operation that asks for it has succeeded in any case."""
    instance = sr_uuid.replace("-", r"\x2d")
    try:
        luna_command.check("cannot start the garbage collector", [SYSTEMCTL, "--no-block", "start", f"luna-sr-gc@{instance}.service"])
    except LunaError as error:
        luna_sm.log(str(error))


def collect(sr_uuid: str) -> None:
    """Deletes and coalesces VHD files until there is nothing left to do."""
    luna_sm.require_known_version()
    Mount(luna_sm.mount_point(sr_uuid), luna_volume.sr_label(sr_uuid)).require_usable()
    luna_sm.collect_garbage(sr_uuid)


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    try:
        collect(sys.argv[1])
    except LunaError as error:
        sys.exit(str(error))
