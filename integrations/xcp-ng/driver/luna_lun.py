"""Connects this host to the LUN of an SR, with the iSCSI, HBA and multipath code of sm.

If device-config lacks the target's IQN or the SCSIid, the constructors print the choices and fail, as `xe sr-probe` expects.
"""

import abc
import os
import re
import sys

import devscan
import HBASR
import LVHDoISCSISR
import SR
import util
import xs_errors
from luna_command import LunaError

# How long udev may take to create the device of a LUN.
DEVICE_TIMEOUT_S = 15


class Lun(abc.ABC):
    """The LUN that device-config names."""

    def __init__(self, sr: SR.SR, owner: str) -> None:
        self.sr = sr
        # sm counts the users of an iSCSI session by their UUIDs.
        self.owner = owner
        self.scsi_id = sr.dconf["SCSIid"]
        # It becomes part of file names, and of multipath's configuration.
        if not re.fullmatch(r"\w[\w.:+=@-]*", self.scsi_id, re.ASCII):
            raise xs_errors.XenError("ConfigSCSIid", opterr="omit device-config:SCSIid from 'xe sr-probe' to list the LUNs")

    def connect(self) -> str:
        """Returns the block device. It is the multipath map if the host uses multipathing."""
        self._find_paths()
        self.sr.mpathmodule.refresh(self.scsi_id, 0)
        device = self.sr.mpathmodule.path(self.scsi_id)
        if not util.wait_for_path(device, DEVICE_TIMEOUT_S):
            raise LunaError(f"cannot find LUN {self.scsi_id} on this host; check that the array maps it to this host's initiator")
        return device

    @abc.abstractmethod
    def disconnect(self) -> None:
        """Undoes connect(), even if that has failed or has not run."""

    @abc.abstractmethod
    def restore_paths(self) -> None:
        """Connects the paths that were down when the SR was attached."""

    @abc.abstractmethod
    def _find_paths(self) -> None:
        """Makes the kernel see the LUN."""


class _Portals(LVHDoISCSISR.LVHDoISCSISR):
    """Only the part of the lvmoiscsi driver that turns device-config into portals, so that its keys mean the same."""

    def load(self, sr_uuid: str) -> None:
        self.create_iscsi_sessions(sr_uuid)


class IscsiLun(Lun):
    """A LUN behind the software iSCSI initiator."""

    def __init__(self, sr: SR.SR, owner: str) -> None:
        # sm has overwritten the session and the passwords in `srcmd`, for its log.
        self.portals = _Portals(sr.original_srcmd, owner)
        super().__init__(sr, owner)

    def disconnect(self) -> None:
        for portal in self.portals.iscsiSRs:
            portal.detach(self.owner)

    def restore_paths(self) -> None:
        self.portals.check_sr(self.owner)

    def _find_paths(self) -> None:
        failures = []
        for portal in self.portals.iscsiSRs:
            try:
                portal.attach(self.owner)
            except xs_errors.SROSError as error:
                # One controller of the array is enough.
                util.SMlog(f"Luna: no path to {self.scsi_id} through {portal.target}: {error}")
                failures.append(error)
        if len(failures) == len(self.portals.iscsiSRs):
            raise failures[0]


class HbaLun(Lun):
    """A LUN behind a Fibre Channel, SAS or iSCSI adapter."""

    def __init__(self, sr: SR.SR, owner: str) -> None:
        self.adapters = HBASR.HBASR(sr.original_srcmd, owner)
        if not sr.dconf.get("SCSIid"):
            print(self.adapters.print_devs(), file=sys.stderr)
            raise xs_errors.XenError("ConfigSCSIid")
        super().__init__(sr, owner)

    def disconnect(self) -> None:
        self.sr.mpathmodule.reset(self.scsi_id, explicit_unmap=True)

    def restore_paths(self) -> None:
        """The adapter's driver does that."""

    def _find_paths(self) -> None:
        self.adapters.attach(self.owner)
        if not os.path.exists(f"/dev/disk/by-id/scsi-{self.scsi_id}"):
            # Listing the adapters rescans them, which finds a LUN that was mapped after the boot.
            devscan.adapters()


def of(sr: SR.SR) -> Lun:
    """The LUN of an SR, or the one to be probed."""
    owner = sr.uuid or util.gen_uuid()
    return IscsiLun(sr, owner) if "target" in sr.dconf else HbaLun(sr, owner)
