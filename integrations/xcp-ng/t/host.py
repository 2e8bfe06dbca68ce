"""A simulated dom0 for the tests of the driver: its programs, its mount table, and one LUN."""

import json
import os
import tempfile
import types
import unittest
from unittest import mock

import cleanup
import FileSR
import luna_command
import luna_host
import luna_mount
import LunaSR
import LVMoISCSISR
import SR

UUID = "11111111-2222-3333-4444-555555555555"
OTHER_UUID = "99999999-2222-3333-4444-555555555555"
SCSI_ID = "36001405abc"


class HostTest(unittest.TestCase):
    """Each test begins with a LUN that holds the SR, and nothing mounted."""

    def setUp(self):
        scratch = tempfile.TemporaryDirectory()
        self.addCleanup(scratch.cleanup)
        self.addCleanup(os.chdir, os.getcwd())
        self.base = os.path.realpath(scratch.name)
        self.directory = os.path.join(self.base, UUID)
        self.multipath_file = os.path.join(self.base, f"luna-{SCSI_ID}.conf")
        self.label = f"sr-{UUID}"
        self.options = []
        self.problems = []
        self.silent_luns = []
        self.members = ["a"]
        self.failing = set()
        self.calls = []
        self.pbds = {}
        self.session = mock.Mock()
        self.session.xenapi.PBD.get_all_records.return_value = self.pbds
        self.patch(SR, "MOUNT_BASE", self.base)
        self.patch(SR.Multipath, "maps", set())
        self.patch(LVMoISCSISR, "sessions", set())
        self.patch(FileSR, "accesses", [])
        self.patch(cleanup, "runs", [])
        self.patch(cleanup, "normalizeType", cleanup.normalizeType)
        self.patch(luna_command, "run", self.run_program)
        self.patch(luna_host, "MULTIPATH_DIRECTORY", self.base)
        self.patch(luna_host, "LISTEN_ADDRESS", "127.0.0.1")
        self.patch(luna_mount, "MOUNT_TABLE", os.path.join(self.base, "mountinfo"))
        self.patch(luna_mount, "MAX_OUTAGE_S", 0)
        self.set_mount(None)

    def patch(self, owner, name, value):
        patcher = mock.patch.object(owner, name, value)
        patcher.start()
        self.addCleanup(patcher.stop)

    def sr(self, command="sr_scan", params=None, **device_config):
        srcmd = types.SimpleNamespace(cmd=command, dconf=dict({"SCSIid": SCSI_ID}, **device_config), session=self.session)
        srcmd.params = params or {}
        return LunaSR.LunaSR(srcmd, "" if command == "sr_probe" else UUID)

    def set_mount(self, fs_type, options="sync"):
        self.is_mounted = fs_type is not None
        self.options = options.split(",")
        flags = "ro" if "ro" in self.options else "rw"
        with open(luna_mount.MOUNT_TABLE, "w") as table:
            table.write("1 0 8:1 / / rw - ext3 /dev/sda1 rw\n")
            if self.is_mounted:
                os.makedirs(self.directory, exist_ok=True)
                table.write(f"2 1 0:50 / {self.directory} {flags},nosuid shared:7 - {fs_type} lun rw\n")

    def add_problem(self, kind):
        self.problems.append({"kind": kind, "why": f"why {kind}", "do": "what to do"})

    def calls_of(self, name):
        return [words for words in self.calls if name in words and "remount,sync" not in words]

    def run_program(self, words, timeout_s=None):
        self.calls.append(words)
        if words[1] in self.failing:
            return luna_command.Result(1, "", f"{words[1]} has failed")
        if words[0] != luna_command.LUNA:
            return luna_command.Result(0, "", "")
        return luna_command.Result(*getattr(self, f"luna_{words[1]}")(words[2:]), "a message of Luna")

    def luna_status(self, words):
        members = [{"name": name, "state": "member"} for name in self.members]
        report = {"volume": {"label": self.label}, "problems": self.problems, "members": members, "silent_luns": self.silent_luns}
        return int(self.label is None), json.dumps(report)

    def luna_mkfs(self, words):
        self.label = words[words.index("--label") + 1]
        return 0, ""

    def luna_mount(self, words):
        if words[1] == "remount,sync":
            return int("sync" not in self.options), ""
        self.set_mount("fuse.luna", words[1])
        return 0, ""

    def luna_umount(self, words):
        self.set_mount(None)
        self.problems = []
        return 0, ""

    def luna_tune(self, words):
        self.label = words[1].partition("=")[2]
        return 0, ""
