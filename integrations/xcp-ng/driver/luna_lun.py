"""Connects this host to the LUN of an SR, with the iSCSI, HBA and multipath code of sm.

If device-config lacks the target's IQN or the SCSIid, the constructors print the choices and fail, as `xe sr-probe` expects.
"""

import abc
import os
import re
import sys
import uuid

import luna_sm
from luna_command import LunaError

# How long udev may take to create the device of a LUN.
DEVICE_TIMEOUT_S = 15


class Lun(abc.ABC):
    """The LUN that device-config names."""

    def __init__(self, sr: luna_sm.FileSR, owner: str) -> None:
        self.sr = sr
        # sm counts the users of an iSCSI session by their UUIDs.
        self.owner = owner
        self.scsi_id = sr.dconf["SCSIid"]
        # It becomes part of file names, and of multipath's configuration.
        if not re.fullmatch(r"\w[\w.:+=@-]*", self.scsi_id, re.ASCII):
            raise luna_sm.error("ConfigSCSIid", "omit device-config:SCSIid from 'xe sr-probe' to list the LUNs")

    def connect(self) -> str:
        """Returns the block device. It is the multipath map if the host uses multipathing."""
        self._find_paths()
        self.sr.mpathmodule.refresh(self.scsi_id, 0)
        device = self.sr.mpathmodule.path(self.scsi_id)
        if not luna_sm.wait_for_path(device, DEVICE_TIMEOUT_S):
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


class IscsiLun(Lun):
    """A LUN behind the software iSCSI initiator."""

    def __init__(self, sr: luna_sm.FileSR, owner: str) -> None:
        self.portals = luna_sm.iscsi_portals(sr, owner)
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
            except luna_sm.SROSError as error:
                # One controller of the array is enough.
                luna_sm.log(f"no path to {self.scsi_id} through {portal.target}: {error}")
                failures.append(error)
        if len(failures) == len(self.portals.iscsiSRs):
            raise failures[0]


class HbaLun(Lun):
    """A LUN behind a Fibre Channel, SAS or iSCSI adapter."""

    def __init__(self, sr: luna_sm.FileSR, owner: str) -> None:
        self.adapters = luna_sm.adapters(sr, owner)
        if not sr.dconf.get("SCSIid"):
            print(self.adapters.print_devs(), file=sys.stderr)
            raise luna_sm.error("ConfigSCSIid", "")
        super().__init__(sr, owner)

    def disconnect(self) -> None:
        self.sr.mpathmodule.reset(self.scsi_id, explicit_unmap=True)

    def restore_paths(self) -> None:
        """The adapter's driver does that."""

    def _find_paths(self) -> None:
        self.adapters.attach(self.owner)
        if not os.path.exists(f"/dev/disk/by-id/scsi-{self.scsi_id}"):
            luna_sm.rescan_adapters()


def of(sr: luna_sm.FileSR) -> Lun:
    """The LUN of an SR, or the one to be probed."""
    owner = sr.uuid or str(uuid.uuid4())
    return IscsiLun(sr, owner) if "target" in sr.dconf else HbaLun(sr, owner)
