"""Stands in for sm's base class of SRs. The files of this directory have only what the driver uses, with types for mypy.

docs/internals/assumptions.md has the source of each behavior.
"""

import copy
from typing import Any

MOUNT_BASE = "/var/run/sr-mount"


class Multipath:
    """The module mpath_dmp, which records its calls in `maps`."""

    maps: "set[str]" = set()  # noqa: RUF012

    def refresh(self, scsi_id: str, paths: int) -> None:
        self.maps.add(scsi_id)

    def reset(self, scsi_id: str, explicit_unmap: bool) -> None:
        self.maps.discard(scsi_id)

    def path(self, scsi_id: str) -> str:
        return f"/dev/disk/mpInuse/{scsi_id}"


class SR:
    def __init__(self, srcmd: Any, sr_uuid: str) -> None:
        self.srcmd = srcmd
        self.original_srcmd = copy.copy(srcmd)
        self.dconf: dict[str, str] = srcmd.dconf
        self.session: Any = srcmd.session
        self.sr_ref: str = f"ref-{sr_uuid}"
        self.uuid = sr_uuid
        self.mpath = "true"
        self.mpathmodule = Multipath()
        self.load(sr_uuid)

    def load(self, sr_uuid: str) -> None:
        pass


def registerSR(driver: "type[SR]") -> None:
    pass
