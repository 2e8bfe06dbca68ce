"""Stands in for sm's driver for LUNs behind an HBA."""

import SR


class HBASR(SR.SR):
    def attach(self, sr_uuid: str) -> None:
        pass

    def print_devs(self) -> str:
        return "<Devlist/>"
