"""Two hosts that mount one volume, each with a driver."""

import json
import mmap
import os
import shutil
import subprocess
import tempfile
import time
import unittest
from contextlib import contextmanager
from pathlib import Path

import grpc
from driver import Driver

LUNA = os.environ["LUNA_BIN"]


def run(*command):
    result = subprocess.run(command, capture_output=True, text=True, timeout=180, check=False)
    assert result.returncode == 0, result
    return result.stdout


def wait_until(what, is_true):
    deadline = time.monotonic() + 120
    while not is_true():
        assert time.monotonic() < deadline, f"timed out: {what}"
        time.sleep(0.01)


def open_direct(path, mode):
    return open(path, mode, buffering=0, opener=lambda name, flags: os.open(name, flags | os.O_DIRECT))


def put(path, text):
    with mmap.mmap(-1, 4096) as buffer, open_direct(path, "r+b") as file:
        buffer.write(text.encode())
        file.write(buffer)


def get(path):
    with mmap.mmap(-1, 4096) as buffer, open_direct(path, "rb") as file:
        file.readinto(buffer)
        return buffer[:].rstrip(b"\0").decode()


class Host:
    def __init__(self, work, name, lun):
        self.name = name
        self.lun = lun
        self.dir = work / name
        self.mount = self.dir / "mounts/vms"
        self.store = self.mount / "kubernetes"
        self.mount.mkdir(parents=True)
        (self.dir / "pods").mkdir()
        self.start_daemon()
        self.driver = Driver(self)

    def start_daemon(self):
        command = [LUNA, "mount", self.lun, self.mount, "--name", self.name, "--listen", "127.0.0.1:0", "--foreground"]
        with open(self.dir / "daemon.log", "a") as log:
            self.daemon = subprocess.Popen(command, stdout=log, stderr=log)
        wait_until("the volume is mounted", self.mount.is_mount)
        wait_until("the daemon replies", lambda: self.status().get("state") == "member")

    def unmount(self):
        run(LUNA, "umount", self.mount)
        self.daemon.wait()

    def status(self):
        return json.loads(subprocess.run([LUNA, "status", "--json", self.mount], capture_output=True, check=False).stdout or "{}")

    def image(self, volume, namespace="_"):
        return self.store / namespace / volume.split("/")[1] / "disk.raw"

    def files(self):
        """All that is in the directories of the namespaces."""
        return sorted(str(path.relative_to(self.store)) for path in self.store.glob("*/**/*"))


class ClusterTest(unittest.TestCase):
    """Each test gets a new volume. It must leave nothing attached, and the volume must pass fsck."""

    lun_size = "8G"

    def luns(self):
        command = [LUNA, "serve", self.work / "lun.img", "--create", self.lun_size, "--export", "lun", "--socket", self.work / "lun.sock"]
        self.server = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        self.addCleanup(self.server.wait)
        self.addCleanup(self.server.kill)
        wait_until("the LUN is served", (self.work / "lun.sock").exists)
        return [f"nbd+unix:///lun?socket={self.work}/lun.sock"] * 2

    def create_volume(self):
        """Returns its LUN for each host."""
        luns = self.luns()
        run(LUNA, "mkfs", luns[0], "--label", "vms", "--slots", "4", "--yes", "--force")
        return luns

    def setUp(self):
        self.work = Path(tempfile.mkdtemp())
        luns = self.create_volume()
        self.first = Host(self.work, "node1", luns[0])
        self.second = Host(self.work, "node2", luns[1])
        self.driver = self.first.driver
        self.other_driver = self.second.driver

    def tearDown(self):
        for host in (self.first, self.second):
            host.driver.kill()
            self.assertEqual(host.status()["disks"], [], f"the logs are in {self.work}")
            self.assertEqual(os.listdir(host.dir / "pods"), [])
            host.unmount()
        run(LUNA, "fsck", self.first.lun)
        shutil.rmtree(self.work)

    @contextmanager
    def refused(self, code, pattern="."):
        with self.assertRaises(grpc.RpcError) as caught:
            yield
        self.assertEqual(caught.exception.code().name, code, caught.exception.details())
        self.assertRegex(caught.exception.details(), pattern)
