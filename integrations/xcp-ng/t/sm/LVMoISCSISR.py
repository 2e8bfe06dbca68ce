"""Stands in for the iSCSI part of sm's lvmoiscsi driver, and records in `sessions` the portals that are logged in."""

import SR
import xs_errors

sessions: "set[str]" = set()


class Portal:
    """BaseISCSISR. The address `down` is unreachable."""

    def __init__(self, target: str) -> None:
        self.target = target

    def attach(self, sr_uuid: str) -> None:
        if self.target == "down":
            raise xs_errors.XenError("ISCSITarget")
        sessions.add(self.target)

    def detach(self, sr_uuid: str) -> None:
        sessions.discard(self.target)


class LVMoISCSISR(SR.SR):
    def create_iscsi_sessions(self, sr_uuid: str) -> None:
        self.iscsiSRs = [Portal(target) for target in self.dconf["target"].split(",")]

    def check_sr(self, sr_uuid: str) -> None:
        pass
