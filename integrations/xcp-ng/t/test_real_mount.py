"""What the driver concludes from the real Luna in LUNA_BIN, on an export of `luna serve`. This needs root."""

import contextlib
import os
import signal
import subprocess
import tempfile
import time
import unittest
from unittest import mock

import luna_command
import luna_volume
from host import UUID
from luna_command import LunaError
from luna_mount import Condition, Mount

MAX_WAIT_S = 60


def wait_until(condition):
    deadline = time.monotonic() + MAX_WAIT_S
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.05)


class RealMount(unittest.TestCase):
    def setUp(self):
        self.luna = os.environ.get("LUNA_BIN", "")
        if not self.luna or os.geteuid() != 0:
            give_up = self.skipTest if os.environ.get("LUNA_ALLOW_SKIP") == "1" else self.fail
            give_up("this test needs root, and the absolute path of luna in LUNA_BIN")
        stack = contextlib.ExitStack()
        self.addCleanup(stack.close)
        self.stack = stack
        stack.enter_context(mock.patch.object(luna_command, "LUNA", self.luna))
        base = stack.enter_context(tempfile.TemporaryDirectory())
        self.image = f"{base}/lun.img"
        self.lun = f"nbd+unix:///lun?socket={base}/lun.sock"
        self.start("serve", self.image, "--create", "8G", "--socket", f"{base}/lun.sock", "--export", "lun")
        wait_until(lambda: os.path.exists(f"{base}/lun.sock"))
        self.mount = Mount(f"{base}/sr", luna_volume.unused_label(UUID))

    def start(self, *words):
        process = subprocess.Popen([self.luna, *words], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        self.stack.callback(process.wait)
        self.stack.callback(process.kill)
        return process

    def condition(self):
        problem = self.mount.problem()
        return problem.condition if problem else None

    def test_a_lun_with_data_is_formatted_only_on_request(self):
        with open(self.image, "r+b") as image:
            image.write(b"precious")
        with self.assertRaisesRegex(LunaError, "cannot create the SR.*device-config:overwrite"):
            luna_volume.provide_unused(self.lun, UUID)
        with open(self.image, "rb") as image:
            self.assertEqual(image.read(1 << 20).rstrip(b"\0"), b"precious")
        created = luna_volume.provide_unused(self.lun, UUID, may_overwrite=True)
        self.assertEqual(luna_volume.read(self.lun), created)

    def test_a_volume_from_its_creation_to_a_crash(self):
        luna_volume.provide_unused(self.lun, UUID)
        self.stack.callback(luna_command.run, [self.luna, "umount", "--force", "--lazy", self.mount.directory])
        self.mount.mount(self.lun, "a", "127.0.0.1:0", "async")
        luna_volume.relabel_empty(self.mount, luna_volume.sr_label(UUID))
        self.assertIsNone(self.condition())
        self.mount.unmount()
        luna_volume.require_sr(self.lun, UUID)

        os.mkdir(self.mount.directory)
        daemon = self.start("mount", "--foreground", "-o", "dirsync", "--listen", "127.0.0.1:0", self.lun, self.mount.directory)
        wait_until(lambda: self.condition() == Condition.UNSAFE)
        # Like tapdisk, this keeps the mount busy after the crash.
        file = os.open(f"{self.mount.directory}/disk.vhd", os.O_CREAT | os.O_WRONLY)
        daemon.send_signal(signal.SIGKILL)
        wait_until(lambda: self.condition() == Condition.STOPPED)
        self.mount.unmount()
        self.assertFalse(os.path.exists(self.mount.directory))
        with contextlib.suppress(OSError):
            os.close(file)
