"""Stands in for sm's SR of VHD files, and records in `accesses` when that would access the SR's directory."""

import os
from typing import Any

import SR

MAX_VHD_BYTES = 2040 << 30
accesses: "list[str]" = []


class FileSR(SR.SR):
    def load(self, sr_uuid: str) -> None:
        assert self.dconf["location"]
        self.path = os.path.join(SR.MOUNT_BASE, sr_uuid)

    def scan(self, sr_uuid: str) -> None:
        if self._checkmount():
            accesses.append("scan")
            self._kickGC()

    def _checkmount(self) -> bool:
        return True

    def _kickGC(self) -> None:
        pass


class FileVDI:
    def __init__(self, sr: Any, uuid: str) -> None:
        self.sr = sr
        self.load(uuid)

    def load(self, vdi_uuid: str) -> None:
        accesses.append("load")
        params = self.sr.srcmd.params
        default = "qcow2" if int(params.get("args", [0])[0]) > MAX_VHD_BYTES else "vhd"
        image_format = params.get("vdi_sm_config", {}).get("image-format", default)
        self.vdi_type: str = "aio" if image_format == "raw" else image_format

    def attach(self, sr_uuid: str, vdi_uuid: str) -> str:
        accesses.append("attach")
        return ""
