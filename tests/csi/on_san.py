"""The node calls on iSCSI with multipath and device-mapper. Growing a mounted ext4 also needs CAP_SYS_RESOURCE, which build hosts may lack."""

from driver import EXT4, MIB
from hosts import ClusterTest, get, put, run, wait_until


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
