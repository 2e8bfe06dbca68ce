"""All that the driver takes from sm, the storage manager of XCP-ng, whose code is private and changes within a version.

Invariants:
- No other file of the driver imports a module of sm.
- REQUIRED names each function that the driver calls or replaces in sm. A replaced one that sm had renamed would silently lose its effect.
"""

# XCP-ng 8.3 has Python 3.6, which lacks the newer forms of annotations.
# ruff: noqa: UP006, UP035, UP045

import contextlib
import importlib
import os
from typing import Any, Dict, List, Optional

from luna_command import LunaError

UNKNOWN_VERSION = (
    "the Luna driver does not know this version of XCP-ng's package sm, which lacks {missing}; "
    "update luna-xcp-ng, or return to the previous version with 'yum downgrade sm sm-fairlock'"
)

try:
    import cleanup
    import devscan
    import HBASR
    import SR
    import SRCommand
    import util
    import xs_errors
    from FileSR import FileSR as FileSR  # noqa: PLC0414
    from FileSR import FileVDI as FileVDI  # noqa: PLC0414
    from xs_errors import SROSError as SROSError  # noqa: PLC0414
except ImportError as import_error:
    raise ImportError(UNKNOWN_VERSION.format(missing=f"a module ({import_error})")) from None

SR_TYPE = "luna"
# The names of image formats, which sm shares with tapdisk.
VHD = "vhd"
RAW = "aio"

# The lvmoiscsi driver has had the first name since sm 3.2.12-17.2, which brought qcow2.
ISCSI_DRIVER_NAMES = ("LVMoISCSISR", "LVHDoISCSISR")


def _find_iscsi_driver() -> Any:
    for name in ISCSI_DRIVER_NAMES:
        with contextlib.suppress(ImportError, AttributeError):
            return getattr(importlib.import_module(name), name)
    return None


ISCSI_DRIVER = _find_iscsi_driver()

REQUIRED = [
    ("FileSR", FileSR, ["load", "scan", "_checkmount", "_kickGC"]),
    ("FileVDI", FileVDI, ["load", "attach"]),
    (ISCSI_DRIVER_NAMES[0], ISCSI_DRIVER, ["create_iscsi_sessions", "check_sr"]),
    ("HBASR", getattr(HBASR, "HBASR", None), ["attach", "print_devs"]),
    ("cleanup", cleanup, ["normalizeType", "gc", "gc_force", "abort"]),
    ("cleanup.SR", getattr(cleanup, "SR", None), ["TYPE_FILE"]),
    ("devscan", devscan, ["adapters"]),
    ("SR", SR, ["MOUNT_BASE"]),
    ("util", util, ["SMlog", "SRtoXML", "get_this_host", "wait_for_path"]),
    ("xs_errors", xs_errors, ["XenError"]),
]


def version_problem() -> Optional[str]:
    """Why the driver must not work with the installed sm, if anything."""
    missing = [f"{title}.{name}" for title, owner, names in REQUIRED for name in names if not hasattr(owner, name)]
    return UNKNOWN_VERSION.format(missing=", ".join(missing)) if missing else None


def require_known_version() -> None:
    """Fails unless the installed sm has all that the driver needs."""
    problem = version_problem()
    if problem is not None:
        raise LunaError(problem)


def run(driver: type, driver_info: Dict[str, Any]) -> None:
    """Executes the call of XAPI that is on the command line."""
    SRCommand.run(driver, driver_info)


def register(driver: "type[FileSR]") -> None:
    """Lets sm construct SRs of this type."""
    SR.registerSR(driver)


def error(name: str, text: str) -> Exception:
    """The error that XAPI knows by this name."""
    return xs_errors.XenError(name, opterr=text)


def log(text: str) -> None:
    """Writes to /var/log/SMlog."""
    util.SMlog(f"Luna: {text}")


def host_uuid() -> str:
    """The UUID of this host in XAPI."""
    return util.get_this_host()


def mount_point(sr_uuid: str) -> str:
    """The directory in which the garbage collector expects the files of an SR."""
    return os.path.join(SR.MOUNT_BASE, sr_uuid)


def probe_result(sr_uuids: List[str]) -> str:
    """The reply to `xe sr-probe`."""
    return util.SRtoXML({sr_uuid: {} for sr_uuid in sr_uuids})


def wait_for_path(path: str, timeout_s: int) -> bool:
    """Whether the file appears in time."""
    return util.wait_for_path(path, timeout_s)


def iscsi_portals(sr: FileSR, owner: str) -> Any:
    """Only the part of the lvmoiscsi driver that turns device-config into portals, so that its keys mean the same."""
    portals = type("Portals", (ISCSI_DRIVER,), {"load": ISCSI_DRIVER.create_iscsi_sessions})
    # sm has overwritten the session and the passwords in `srcmd`, for its log.
    return portals(sr.original_srcmd, owner)


def adapters(sr: FileSR, owner: str) -> HBASR.HBASR:
    """The HBAs of this host."""
    return HBASR.HBASR(sr.original_srcmd, owner)


def rescan_adapters() -> None:
    """Finds the LUNs that were mapped after the boot. Listing the adapters has that effect."""
    devscan.adapters()


def collect_garbage(sr_uuid: str) -> None:
    """Deletes and coalesces VHD files until there is nothing left to do."""
    _register_type_with_collector()
    cleanup.gc(None, sr_uuid, False)


def collect_garbage_now(session: Any, sr_uuid: str) -> None:
    """Stops a running collector, and deletes the VHD files that no disk needs."""
    _register_type_with_collector()
    cleanup.gc_force(session, sr_uuid)


def stop_collector(sr_uuid: str) -> None:
    """Returns once no collector uses the SR."""
    cleanup.abort(sr_uuid)


def _register_type_with_collector() -> None:
    """Makes the collector of this process treat a Luna SR like any other directory of VHD files."""
    normalize = cleanup.normalizeType
    cleanup.normalizeType = lambda sr_type: cleanup.SR.TYPE_FILE if sr_type == SR_TYPE else normalize(sr_type)
