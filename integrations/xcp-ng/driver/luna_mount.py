"""The mount of one SR on this host: makes it, removes it, and decides whether VHD files may be used there.

Invariants:
- A mount is usable only if it is the SR's volume, writable, and has the option `sync`. tapdisk never flushes, so without that option a
  failure of the host would lose writes that guests have seen completed.
- Nothing here waits for the mount itself without a time limit, so nothing hangs while the LUN is unreachable.
- Only a mount whose I/O already fails for good is unmounted by force.
"""

# XCP-ng 8.3 has Python 3.6, which lacks the newer forms of annotations.
# ruff: noqa: UP006, UP035, UP045

import enum
import errno
import json
import os
import threading
import time
from typing import Any, Dict, List, NamedTuple, Optional

import luna_command
from luna_command import LunaError

MOUNT_TABLE = "/proc/self/mountinfo"

# A mount waits for silent hosts for the volume's `failover` time, 75 s by default, and then recovers them one at a time.
MOUNT_TIMEOUT_S = 600
# `luna umount` gives its daemon 120 s to leave the cluster.
UNMOUNT_TIMEOUT_S = 180
# How long an operation waits for an unreachable LUN. Multipath needs up to 25 s to switch paths with XCP-ng's settings.
MAX_OUTAGE_S = 30
STATUS_TIMEOUT_S = 10
PROBE_TIMEOUT_S = 5

# The exit statuses of `luna umount` after which the daemon is gone. The others recover a host that could not leave.
UNMOUNTED = (0, 3)

REPLUG = "shut down the VMs that use the SR on this host, and run 'xe pbd-unplug' and 'xe pbd-plug' for its PBD"


class Condition(enum.Enum):
    """What keeps a mount from being used."""

    ABSENT = enum.auto()
    # Another file system or volume, which is not the driver's to unmount.
    FOREIGN = enum.auto()
    # The SR's volume, but read-only or without `sync`.
    UNSAFE = enum.auto()
    # All I/O fails until the volume is mounted again.
    STOPPED = enum.auto()
    # I/O blocks, and may continue at any time.
    WAITING = enum.auto()


class Problem(NamedTuple):
    """A condition, and the message for the administrator."""

    condition: Condition
    message: str


class Entry(NamedTuple):
    """A line of the mount table."""

    directory: str
    fs_type: str
    is_writable: bool


def mount_table() -> List[Entry]:
    """The mounts of this host, in the order in which they cover each other."""
    entries = []
    with open(MOUNT_TABLE, encoding="utf-8", errors="replace") as table:
        for line in table:
            fields = line.split(" ")
            entries.append(Entry(fields[4], fields[fields.index("-") + 1], "rw" in fields[5].split(",")))
    return entries


class Mount:
    """The place where the volume with this label belongs."""

    def __init__(self, directory: str, label: str) -> None:
        # The mount table has /run where sm says /var/run. Resolving the last name as well would access the mount.
        self.directory = os.path.join(os.path.realpath(os.path.dirname(directory)), os.path.basename(directory))
        self.label = label

    def problem(self) -> Optional[Problem]:
        """What keeps the mount from being used right now, if anything."""
        entry = self._entry()
        if entry is None:
            return Problem(Condition.ABSENT, f"the Luna volume is not mounted on {self.directory}; {REPLUG}")
        if entry.fs_type != "fuse.luna":
            return Problem(Condition.FOREIGN, f"{self.directory} has a mount of the type {entry.fs_type} instead of Luna; unmount it")
        try:
            return self._problem_in(self.status()) or self._problem_with_options(entry)
        except LunaError as error:
            if self._has_daemon_exited():
                return Problem(Condition.STOPPED, f"the Luna daemon of {self.directory} has exited; {REPLUG}")
            return Problem(Condition.WAITING, str(error))

    def require_usable(self) -> None:
        """Fails unless VHD files may be used on the mount. Outlasts a path failover."""
        deadline = time.monotonic() + MAX_OUTAGE_S
        while True:
            problem = self.problem()
            if problem is None:
                return
            if problem.condition != Condition.WAITING or time.monotonic() >= deadline:
                raise LunaError(problem.message)
            time.sleep(1)

    def status(self) -> Dict[str, Any]:
        """What `luna status --json` reports."""
        words = [luna_command.LUNA, "status", "--json", self.directory]
        report: Dict[str, Any] = json.loads(luna_command.check(f"cannot get the status of {self.directory}", words, STATUS_TIMEOUT_S))
        return report

    def mount(self, device: str, host_name: str, listen: str, options: str) -> None:
        """Mounts the volume. Leaves nothing mounted if the result is not usable."""
        os.makedirs(self.directory, mode=0o700, exist_ok=True)
        # Of contradicting options, the last one counts.
        all_options = ",".join(filter(None, [options, "sync"]))
        words = [luna_command.LUNA, "mount", "-o", all_options, "--name", host_name, "--listen", listen, device, self.directory]
        try:
            luna_command.check(f"cannot mount {device} on {self.directory}", words, MOUNT_TIMEOUT_S)
            self.require_usable()
            # Guests' disks are not for the other users of dom0.
            os.chmod(self.directory, 0o700)
        except LunaError:
            self._unmount(is_forced=False)
            raise

    def unmount(self) -> None:
        """Unmounts the volume if it is mounted, and removes the mount point."""
        problem = self.problem()
        if problem is not None and problem.condition == Condition.FOREIGN:
            raise LunaError(problem.message)
        self._unmount(is_forced=problem is not None and problem.condition == Condition.STOPPED)

    def _unmount(self, is_forced: bool) -> None:
        if self._entry() is not None:
            # sm changes into the SR's directory, which would keep the mount busy.
            os.chdir("/")
            flags = ["--force", "--lazy"] if is_forced else []
            result = luna_command.run([luna_command.LUNA, "umount", *flags, self.directory], UNMOUNT_TIMEOUT_S)
            if result.status not in UNMOUNTED:
                raise LunaError(f"cannot unmount {self.directory}: {result.message}")
        try:
            # Without the directory, nothing can be written to dom0's own file system in place of the volume.
            os.rmdir(self.directory)
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ENOTEMPTY):
                raise

    def _entry(self) -> Optional[Entry]:
        return next((entry for entry in reversed(mount_table()) if entry.directory == self.directory), None)

    def _problem_in(self, status: Dict[str, Any]) -> Optional[Problem]:
        label = status["volume"]["label"]
        if label != self.label:
            return Problem(Condition.FOREIGN, f"{self.directory} has the Luna volume '{label}' instead of '{self.label}'; unmount it")
        problems = {problem["kind"]: problem for problem in status["problems"]}
        if "stopped" in problems:
            return Problem(Condition.STOPPED, f"cannot use {self.directory}: {problems['stopped']['why']}; {REPLUG}")
        # Other problems, such as a failed host or a full volume, leave the SR usable: restarting VMs and deleting disks need it then.
        outage = problems.get("lun-away") or problems.get("write-protected")
        if outage is not None:
            return Problem(Condition.WAITING, f"cannot use {self.directory}: {outage['why']}; {outage['do']}")
        # I/O blocks long before the lease expires and the daemon reports a problem.
        silence_ms = max((lun["ms"] for lun in status["silent_luns"]), default=None)
        if silence_ms is not None:
            message = f"cannot use {self.directory}: the LUN has not answered for {silence_ms // 1000} s; see 'multipath -ll'"
            return Problem(Condition.WAITING, message)
        return None

    def _problem_with_options(self, entry: Entry) -> Optional[Problem]:
        if not entry.is_writable:
            return Problem(Condition.UNSAFE, f"{self.directory} is mounted read-only; check device-config:options, {REPLUG}")
        # The daemon implements `sync`, so the mount table does not show it. A remount accepts an option of the daemon only if the daemon
        # already has it, and changes nothing that it does not name.
        result = luna_command.run([luna_command.LUNA, "mount", "-o", "remount,sync", f"LABEL={self.label}", self.directory])
        if result.status == 0:
            return None
        # The remount also fails if the daemon has exited since its reply.
        self.status()
        message = f"{self.directory} lacks the mount option 'sync', which tapdisk needs ({result.message}); {REPLUG}"
        return Problem(Condition.UNSAFE, message)

    def _has_daemon_exited(self) -> bool:
        """Only the kernel can tell. A daemon that does not reply may still serve VMs."""
        has_exited = threading.Event()

        def probe() -> None:
            try:
                os.statvfs(self.directory)
            except OSError as error:
                if error.errno in (errno.ENOTCONN, errno.ECONNABORTED):
                    has_exited.set()

        thread = threading.Thread(target=probe, daemon=True)
        thread.start()
        thread.join(PROBE_TIMEOUT_S)
        return has_exited.is_set()
