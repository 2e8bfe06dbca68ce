"""Ties a Luna volume to its SR by the label, and creates the volume.

The volume of an SR has the label `sr-UUID`. Before the SR is complete and after its deletion, the label is `unused-UUID`, and a new SR
may take the volume over.

Invariant: a LUN that holds anything is formatted only on request, and never if `luna status` finds a volume on it.
"""

# XCP-ng 8.3 has Python 3.6, which lacks the newer forms of annotations.
# ruff: noqa: UP045

import json
import os
import re
from typing import NamedTuple, Optional

import luna_command
from luna_command import LunaError
from luna_mount import Mount

UUID_PATTERN = r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}"

# A pool has up to 64 hosts, and the number of slots cannot be raised later.
SLOTS = 64
MKFS_TIMEOUT_S = 300
# `luna status LUN` watches the heartbeats for a while.
READ_TIMEOUT_S = 60


def sr_label(sr_uuid: str) -> str:
    """The label of the volume that holds this SR."""
    return f"sr-{sr_uuid}"


def unused_label(sr_uuid: str) -> str:
    """The label of a volume that this SR has not taken yet, or has given up. The UUID only keeps labels unique."""
    return f"unused-{sr_uuid}"


class Volume(NamedTuple):
    """The Luna volume on a LUN."""

    label: str

    def sr_uuid(self) -> Optional[str]:
        """The SR that it holds."""
        match = re.fullmatch(sr_label(f"({UUID_PATTERN})"), self.label)
        return match.group(1) if match else None

    def is_unused(self) -> bool:
        """Whether a new SR may take it over, provided that it is empty."""
        return re.fullmatch(unused_label(UUID_PATTERN), self.label) is not None


def read(device: str) -> Optional[Volume]:
    """The volume on a LUN. None if Luna finds none that it can mount."""
    result = luna_command.run([luna_command.LUNA, "status", "--json", device], READ_TIMEOUT_S)
    return Volume(json.loads(result.output)["volume"]["label"]) if result.status == 0 else None


def require_sr(device: str, sr_uuid: str) -> None:
    """Fails unless the LUN holds this SR. Mounting another volume, even briefly, would join its cluster."""
    words = [luna_command.LUNA, "status", "--json", device]
    label = json.loads(luna_command.check(f"cannot find SR {sr_uuid} on {device}", words, READ_TIMEOUT_S))["volume"]["label"]
    if label != sr_label(sr_uuid):
        raise LunaError(f"cannot find SR {sr_uuid} on {device}: it holds the Luna volume '{label}'; check device-config:SCSIid")


def provide_unused(device: str, sr_uuid: str, *, may_overwrite: bool = False) -> Volume:
    """Returns the unused volume on a LUN, which it creates if the LUN is blank or may be overwritten."""
    volume = read(device)
    if volume is None:
        volume = Volume(unused_label(sr_uuid))
        force = ["--force"] if may_overwrite else []
        # A deleted VHD file is of no use without its parents, which XCP-ng may have merged since.
        options = ["--slots", str(SLOTS), "--label", volume.label, "--undelete", "off"]
        words = [luna_command.LUNA, "mkfs", "--yes", *force, *options, device]
        result = luna_command.run(words, MKFS_TIMEOUT_S)
        if result.status != 0:
            advice = "" if may_overwrite else ". If the LUN has data that is not needed, add device-config:overwrite=SCSIID"
            raise LunaError(f"cannot create the SR: {result.message}{advice}")
    elif volume.sr_uuid() is not None:
        raise LunaError(f"cannot create the SR: {device} holds SR {volume.sr_uuid()}; use 'xe sr-introduce' for it, or choose another LUN")
    elif not volume.is_unused():
        raise LunaError(f"cannot create the SR: {device} holds the Luna volume '{volume.label}'; choose another LUN")
    return volume


def relabel_empty(mount: Mount, label: str) -> None:
    """Gives a mounted volume to another owner. Fails if it has files, or if other hosts use it."""
    names = sorted(os.listdir(mount.directory))
    if names:
        advice = "delete the disks of an SR with 'xe vdi-destroy', and move any other files away"
        raise LunaError(f"the Luna volume '{mount.label}' still has files, such as '{names[0]}'; {advice}")
    hosts = sorted(member["name"] for member in mount.status()["members"] if member["state"] == "member")
    if len(hosts) > 1:
        raise LunaError(f"the Luna volume '{mount.label}' is mounted on {', '.join(hosts)}; unmount it on the other hosts")
    luna_command.check(f"cannot change the label of '{mount.label}'", [luna_command.LUNA, "tune", mount.directory, f"label={label}"])
    mount.label = label
