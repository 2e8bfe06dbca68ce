#!/usr/bin/python3
"""The storage repository (SR) driver for XCP-ng: thin VHD files on a Luna volume on a shared LUN. See docs/xcp-ng.md.

sm's FileSR does all the work on VHD files. This file provides the directory for it.

Invariants:
- FileSR gets to see the directory only after the mount there was found usable.
- With an unknown version of sm, nothing is changed, except that disks are deactivated.
- A disk can be deactivated whatever has happened to the mount. Otherwise, its VM could not be shut down, nor the SR be unplugged.
"""

# XCP-ng 8.3 has Python 3.6, which lacks the newer forms of annotations.
# ruff: noqa: UP006, UP035

import contextlib
import os
from typing import Any, Dict, Iterator

import luna_gc
import luna_host
import luna_lun
import luna_sm
import luna_volume
from luna_command import LunaError
from luna_mount import Condition, Mount

# VDI_CONFIG_CBT is missing because tapdisk maps the log of changed blocks shared, which Luna allows only from Linux 6.6.
# VDI_GENERATE_CONFIG is missing so that HA keeps its heartbeat elsewhere: I/O can pause while Luna recovers the very host that has failed.
CAPABILITIES = [
    "SR_PROBE", "SR_UPDATE", "THIN_PROVISIONING", "ATOMIC_PAUSE",
    "VDI_CREATE", "VDI_DELETE", "VDI_ATTACH", "VDI_DETACH", "VDI_ACTIVATE", "VDI_DEACTIVATE", "VDI_UPDATE",
    "VDI_CLONE", "VDI_SNAPSHOT", "VDI_RESIZE", "VDI_MIRROR", "VDI_RESET_ON_BOOT/2",
]

CONFIGURATION = [
    ["SCSIid", "SCSI ID of the LUN"],
    ["target", "iSCSI: addresses of the array, separated by commas; omit it for a LUN behind an HBA"],
    ["targetIQN", "iSCSI: IQN of the target, or * for all"],
    ["port", "iSCSI: TCP port of the target (optional)"],
    ["chapuser", "iSCSI: CHAP user (optional)"],
    ["chappassword", "iSCSI: CHAP password (optional)"],
    ["incoming_chapuser", "iSCSI: user for mutual CHAP (optional)"],
    ["incoming_chappassword", "iSCSI: password for mutual CHAP (optional)"],
    ["multihomed", "iSCSI: whether to log in to all portals of the target (optional; by default, if the host uses multipathing)"],
    ["options", "Additional mount options of Luna, separated by commas (optional)"],
    ["overwrite", "The SCSIid again, to let sr-create destroy the data on the LUN (optional)"],
]

DRIVER_INFO: Dict[str, Any] = {
    "name": "Luna VHD (preview)",
    "description": "Thin VHD files on a Luna volume on a shared iSCSI or HBA LUN",
    "vendor": "Luna",
    "copyright": "The Luna authors",
    "driver_version": "1.0",
    "required_api_version": "1.0",
    "capabilities": CAPABILITIES,
    "configuration": CONFIGURATION,
}

# The commands that need no VHD file. None is sm itself, which loads a disk again in the middle of these and other commands.
COMMANDS_WITHOUT_FILES = ("vdi_deactivate", "vdi_detach", "vdi_epoch_end", None)
COMMANDS_THAT_CREATE_FILES = ("vdi_create", "vdi_snapshot", "vdi_clone")

# Of XAPI's five priorities, sm uses the second for its own failures of an SR.
ALERT_PRIORITY = 2
NOTICE_PRIORITY = 4


@contextlib.contextmanager
def reported_as(error_name: str) -> Iterator[None]:
    """Turns the driver's errors into one of those that XAPI knows."""
    try:
        yield
    except LunaError as error:
        raise luna_sm.error(error_name, str(error)) from error


class LunaSR(luna_sm.FileSR):
    """An SR on this host, for the duration of one command."""

    @staticmethod
    def handles(sr_type: str) -> bool:
        return sr_type == luna_sm.SR_TYPE

    def load(self, sr_uuid: str) -> None:
        if self.srcmd.cmd not in COMMANDS_WITHOUT_FILES:
            with reported_as("SRUnavailable"):
                luna_sm.require_known_version()
        # FileSR insists on this key, but uses it only in methods that this class replaces.
        self.dconf = dict(self.dconf, location=luna_sm.mount_point(sr_uuid))
        super().load(sr_uuid)
        self.mount = Mount(self.path, luna_volume.sr_label(sr_uuid))
        # A scan loads every disk, and one check is enough for all of them.
        self.is_checked = False

    def require_usable(self) -> None:
        """Fails unless VHD files may be used in the SR's directory."""
        if not self.is_checked:
            with reported_as("SRUnavailable"):
                self.mount.require_usable()
            self.is_checked = True

    def is_usable_now(self) -> bool:
        """Like require_usable(), but neither waits nor fails."""
        self.is_checked = self.mount.problem() is None
        return self.is_checked

    def probe(self) -> str:
        lun = self._unclaimed_lun()
        try:
            with reported_as("SRUnavailable"):
                volume = luna_volume.read(lun.connect())
        finally:
            lun.disconnect()
        sr_uuid = volume.sr_uuid() if volume else None
        return luna_sm.probe_result([sr_uuid] if sr_uuid else [])

    def create(self, sr_uuid: str, size: int) -> None:
        lun = self._unclaimed_lun()
        overwrite = self.dconf.get("overwrite")
        if overwrite not in (None, lun.scsi_id):
            raise luna_sm.error("FileSRCreate", f"cannot create the SR: device-config:overwrite must repeat the SCSIid, {lun.scsi_id}")
        with reported_as("FileSRCreate"), self._released_on_failure(lun):
            device = lun.connect()
            # XAPI ignores a failure to attach a new SR. This mount reports a LUN that Luna cannot use, and leaves it fit for another try.
            self.mount.label = luna_volume.provide_unused(device, sr_uuid, may_overwrite=overwrite is not None).label
            self._mount(lun, device)
            luna_volume.relabel_empty(self.mount, luna_volume.sr_label(sr_uuid))
            self._release(lun)

    def attach(self, sr_uuid: str) -> None:
        with reported_as("SRUnavailable"):
            problem = self.mount.problem()
            if problem is None or problem.condition == Condition.WAITING:
                self.mount.require_usable()
                return
            self.mount.unmount()
            lun = luna_lun.of(self)
            with self._released_on_failure(lun):
                device = lun.connect()
                luna_volume.require_sr(device, sr_uuid)
                self._mount(lun, device)

    def detach(self, sr_uuid: str) -> None:
        luna_sm.stop_collector(sr_uuid)
        with reported_as("SRInUse"):
            # This comes first, because the search for the LUN's portals fails if the array is unreachable.
            self.mount.unmount()
            self._release(luna_lun.of(self))

    def delete(self, sr_uuid: str) -> None:
        self.attach(sr_uuid)
        luna_sm.collect_garbage_now(self.session, sr_uuid)
        with contextlib.suppress(FileNotFoundError):
            # FileSR's log of snapshots is the only file that outlasts the disks.
            os.unlink(os.path.join(self.path, "filelog.txt"))
        with reported_as("SRNotEmpty"):
            luna_volume.relabel_empty(self.mount, luna_volume.unused_label(sr_uuid))
        with reported_as("FileSRDelete"):
            self._release(luna_lun.of(self))

    def check_sr(self, sr_uuid: str) -> None:
        """Runs every ten minutes. XAPI does not notice a lost mount by itself, and its VMs keep running without their disks."""
        try:
            version_problem = luna_sm.version_problem()
            if version_problem is not None:
                self._tell("LUNA_SR_UNUSABLE", ALERT_PRIORITY, version_problem)
                return
            problem = self.mount.problem()
            if problem is not None:
                self._tell("LUNA_SR_UNUSABLE", ALERT_PRIORITY, problem.message)
            luna_lun.of(self).restore_paths()
        except Exception as error:  # noqa: BLE001
            # Any exception would end the checks of all other SRs.
            luna_sm.log(f"cannot check SR {sr_uuid}: {error}")

    def vdi(self, uuid: str) -> "LunaVDI":
        return LunaVDI(self, uuid)

    def _checkmount(self) -> bool:
        """FileSR calls this before a scan or an update. A scan of the wrong directory would make XAPI forget all disks."""
        self.require_usable()
        return True

    def _kickGC(self) -> None:
        luna_gc.start(self.uuid)

    def _tell(self, name: str, priority: int, text: str) -> None:
        """Adds a message to `xe message-list`, which Xen Orchestra shows too."""
        self.session.xenapi.message.create(name, priority, "SR", self.uuid, f"{luna_host.cluster_name(luna_sm.host_uuid())}: {text}")

    def _unclaimed_lun(self) -> luna_lun.Lun:
        """The LUN, unless another SR of the pool has it. Releasing it afterwards would then remove that SR's multipath map."""
        lun = luna_lun.of(self)
        for pbd in self.session.xenapi.PBD.get_all_records().values():
            if pbd["SR"] != self.sr_ref and pbd["device_config"].get("SCSIid") == lun.scsi_id:
                owner = self.session.xenapi.SR.get_uuid(pbd["SR"])
                raise luna_sm.error("SRInUse", f"LUN {lun.scsi_id} belongs to SR {owner}; choose another LUN")
        return lun

    def _mount(self, lun: luna_lun.Lun, device: str) -> None:
        if self.mpath == "true":
            luna_host.enable_queueing(lun.scsi_id)
        luna_host.open_firewall()
        options = self.dconf.get("options", "")
        wanted = luna_host.wanted_address(options)
        address = luna_host.free_address(wanted)
        self.mount.mount(device, luna_host.cluster_name(luna_sm.host_uuid()), address, options)
        if wanted not in (None, address):
            rule = f"it needs a free port from {luna_host.PORTS[0]} to {luna_host.PORTS[-1]}, and an IPv4 address of this host"
            self._tell("LUNA_OPTION_CHANGED", NOTICE_PRIORITY, f"the mount listens on {address} instead of {wanted}, because {rule}")

    def _release(self, lun: luna_lun.Lun) -> None:
        """Undoes whatever exists of an attachment. If the volume stays mounted, so does everything that it needs."""
        self.mount.unmount()
        # This precedes the removal of the map, which multipathd would create again when it reads its configuration.
        luna_host.restore_queueing(lun.scsi_id)
        lun.disconnect()
        luna_host.close_firewall()

    @contextlib.contextmanager
    def _released_on_failure(self, lun: luna_lun.Lun) -> Iterator[None]:
        try:
            yield
        except Exception:
            try:
                self._release(lun)
            except Exception as error:  # noqa: BLE001
                # The administrator needs the first error.
                luna_sm.log(f"cannot release LUN {lun.scsi_id}: {error}")
            raise


class LunaVDI(luna_sm.FileVDI):
    """A disk. Every command on a disk begins by loading it."""

    sr: LunaSR

    def load(self, vdi_uuid: str) -> None:
        self.is_loaded = self.sr.srcmd.cmd not in COMMANDS_WITHOUT_FILES or self.sr.is_usable_now()
        if self.is_loaded:
            self._load_file(vdi_uuid)
        else:
            # This is all that sm needs to stop tapdisk, for a raw disk too.
            self.vdi_type = luna_sm.VHD
            self.path = os.path.join(self.sr.path, f"{vdi_uuid}.vhd")

    def attach(self, sr_uuid: str, vdi_uuid: str) -> str:
        """Precedes each start of tapdisk, on a disk that sm has just loaded again."""
        if not self.is_loaded:
            self._load_file(vdi_uuid)
        return super().attach(sr_uuid, vdi_uuid)

    def _load_file(self, vdi_uuid: str) -> None:
        self.sr.require_usable()
        super().load(vdi_uuid)
        # For a new disk, sm has now chosen the format, but has not created the file.
        if self.sr.srcmd.cmd in COMMANDS_THAT_CREATE_FILES and self.vdi_type not in (luna_sm.VHD, luna_sm.RAW):
            advice = "use a VHD disk of at most 2040 GiB, or another SR"
            raise luna_sm.error("VDIType", f"cannot create a {self.vdi_type} file on a Luna SR; {advice}")


if __name__ == "__main__":
    luna_sm.run(LunaSR, DRIVER_INFO)
else:
    luna_sm.register(LunaSR)
