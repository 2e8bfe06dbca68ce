"""The node calls on iSCSI with multipath and device-mapper. Growing a mounted ext4 also needs CAP_SYS_RESOURCE, which build hosts may lack."""

import errno
import fcntl
import os
import re
import struct
from pathlib import Path

from driver import EXT4, MIB
from hosts import ClusterTest, get, put, run, wait_until

# From linux/pr.h. Since Linux 6.5, whoever can write to a device may send these.
IOC_PR_REGISTER = 0x401870C8
IOC_PR_RESERVE = 0x401070C9
IOC_PR_RELEASE = 0x401070CA
IOC_PR_PREEMPT = 0x401870CB
IOC_PR_PREEMPT_ABORT = 0x401870CC
IOC_PR_CLEAR = 0x401070CD
PR_FL_IGNORE_KEY = 1
PR_WRITE_EXCLUSIVE_ALL_REGS = 5


def reservation_requests(key, other_key):
    yield IOC_PR_REGISTER, struct.pack("QQI4x", key, 0, 0)
    # When a registration fails, device-mapper unregisters its key from all devices of the target.
    yield IOC_PR_REGISTER, struct.pack("QQI4x", 0, key, PR_FL_IGNORE_KEY)
    for request in (IOC_PR_RESERVE, IOC_PR_RELEASE):
        yield request, struct.pack("QI4x", key, PR_WRITE_EXCLUSIVE_ALL_REGS)
    for request in (IOC_PR_PREEMPT, IOC_PR_PREEMPT_ABORT):
        yield request, struct.pack("QQI4x", key, other_key, PR_WRITE_EXCLUSIVE_ALL_REGS)
    yield IOC_PR_CLEAR, struct.pack("Q8x", key)


class SanTest(ClusterTest):
    def luns(self):
        return ["/dev/san/h1", "/dev/san/h2"]

    def test_a_file_system_and_its_larger_clone_grow_online(self):
        volume = self.driver.create("files", 64 * MIB, EXT4)
        self.driver.publish(volume, "reader", EXT4, read_only=True)
        file = self.driver.publish(volume, "pod", EXT4) / "file"
        file.write_text("content")
        run("sync", file)
        clone = self.driver.create("clone", 512 * MIB, EXT4, source=volume)
        self.assertEqual((self.other_driver.publish(clone, "pod", EXT4) / "file").read_text(), "content")
        self.assertGreater(self.other_driver.total_bytes(clone, "pod"), 450 * MIB)
        self.other_driver.expand(volume, 256 * MIB)
        self.driver.expand_target(volume, "pod")
        self.assertGreater(self.driver.total_bytes(volume, "pod"), 220 * MIB)
        self.driver.unpublish(volume, "reader")
        for driver, name in ((self.driver, volume), (self.other_driver, clone)):
            driver.unpublish(name, "pod")
            run("e2fsck", "-fn", self.first.image(name))

    def test_a_device_bypasses_fuse_and_is_replaced_after_a_crash(self):
        context = {"bypassWrites": "true"}
        volume = self.driver.create("disk", **context)
        device = self.driver.publish(volume, "pod", **context)
        put(device, "one")
        wait_until("reads bypass FUSE", lambda: all(get(device) == "one" for _ in range(100)) and self.first.status()["disks"][0]["direct"])
        name = self.first.status()["disks"][0]["device"]
        # The kubelet keeps the device open, so the kernel keeps its page cache.
        with open(device, "rb") as pinned:
            self.assertEqual(pinned.read(3), b"one")
            put(self.second.image(volume), "two")
            with open(self.driver.publish(volume, "reader", read_only=True, **context), "rb") as reader:
                self.assertEqual(reader.read(3), b"two")
            self.driver.unpublish(volume, "reader")
            self.first.daemon.kill()
            self.first.daemon.wait()
            run("umount", "-il", self.first.mount)
            self.first.start_daemon()
            replacement = self.driver.publish(volume, "replacement", **context)
            self.assertEqual(self.first.status()["disks"][0]["device"], name)
            self.assertRaises(OSError, put, device, "late")
        self.driver.unpublish(volume, "pod")
        self.assertEqual(get(replacement), "two")
        self.driver.unpublish(volume, "replacement")

    def registrations(self):
        """The output includes the generation, which counts all changes."""
        return run("sg_persist", "--no-inquiry", "--read-keys", self.second.lun)

    def assert_cannot_reach_reservations(self, device):
        before = self.registrations()
        keys = list({int(key, 16) for key in re.findall(r"^ +(0x\w+)$", before, re.MULTILINE)})
        self.assertEqual(len(keys), 2, before)
        for request, argument in [*reservation_requests(*keys), *reservation_requests(*reversed(keys))]:
            with self.assertRaises(OSError, msg=hex(request)) as caught:
                fcntl.ioctl(device, request, argument)
            self.assertIn(caught.exception.errno, (errno.ENOTTY, errno.EOPNOTSUPP))
        self.assertEqual(self.registrations(), before)

    def test_a_device_cannot_reach_the_reservations_of_the_lun(self):
        volume = self.driver.create("disk", MIB)
        # An image with one extent and no holes has the simplest tables.
        run("dd", "if=/dev/urandom", f"of={self.first.image(volume)}", "bs=1M", "count=1", "oflag=direct", "conv=notrunc,fsync")
        path = self.driver.publish(volume, "pod", bypassWrites="true")
        with open(path, "r+b") as device:

            def flushes_bypass_fuse():
                for _ in range(50):
                    put(path, "data")
                    os.fsync(device)
                number = path.stat().st_rdev
                below = Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}/slaves")
                return any(uuid.read_text().endswith("flush\n") for uuid in below.glob("*/dm/uuid"))

            self.assert_cannot_reach_reservations(device)
            wait_until("flushes bypass FUSE", flushes_bypass_fuse)
            self.assert_cannot_reach_reservations(device)
        self.driver.unpublish(volume, "pod")
