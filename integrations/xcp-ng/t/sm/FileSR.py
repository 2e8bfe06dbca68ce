"""Stands in for sm's SR of VHD files, and records in `accesses` when that would access the SR's directory."""

from typing import Any

import SR

OPS_EXCLUSIVE = ["sr_scan"]
accesses: "list[str]" = []


class FileSR(SR.SR):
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

    def attach(self, sr_uuid: str, vdi_uuid: str) -> str:
        accesses.append("attach")
        return ""
