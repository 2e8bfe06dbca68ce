"""Devices, file systems, and who may write to them."""

import json
import os

import api_server
from api_server import ApiTest, Vm, hotplug_pod, new_pod
from driver import (
    EXT4,
    MIB,
    READ_ONLY_MANY,
    READ_WRITE_MANY,
    READ_WRITE_ONCE,
    READ_WRITE_ONCE_POD,
    block,
    file_system,
)
from hosts import LUNA, get, put, run, wait_until
from kubevirt import CLONE_SOURCE, CLONE_TARGET, HOTPLUGGED_IMAGE, MIGRATING


class NodeTest(ApiTest):
    def test_the_replacement_of_a_pod_is_refused_on_every_node(self):
        owners = [{"kind": "StatefulSet", "name": "web", "uid": "1"}]
        for mode in (READ_WRITE_MANY, READ_WRITE_ONCE, READ_WRITE_ONCE_POD):
            volume = self.driver.create(f"pvc-{mode}", capability=block(mode), writers="one")
            device = self.driver.publish(volume, "old", block(mode), **new_pod("web-0", ownerReferences=owners))
            old_uid = api_server.pods["web-0"]["uid"]
            replacement = new_pod("web-0", ownerReferences=owners)
            for driver in (self.driver, self.other_driver):
                with self.refused("FAILED_PRECONDITION", f"on node1, by Kubernetes pod shop/web-0 .{old_uid}"):
                    driver.publish(volume, "new", block(mode), **replacement)
                driver.unpublish(volume, "new")
            put(device, "last words")
            self.driver.unpublish(volume, "old")
            self.assertEqual(get(self.other_driver.publish(volume, "new", block(mode), **replacement)), "last words")
            self.other_driver.unpublish(volume, "new")

    def test_a_migration_target_and_hotplug_pods_are_admitted(self):
        volume = self.driver.create("disk", writers="one")
        vm = Vm()
        launcher = vm.launcher()
        for name in ("hotplug-1", "hotplug-2"):
            source = self.driver.publish(volume, name, **hotplug_pod(launcher))
        self.driver.unpublish(volume, "hotplug-1")
        target = self.other_driver.publish(volume, "target", **vm.hotplug_target())
        put(source, "migrated")
        self.assertEqual(get(target), "migrated")
        self.driver.unpublish(volume, "hotplug-2")
        with self.refused("FAILED_PRECONDITION", "on node2, by Kubernetes pod shop/virt-launcher"):
            self.driver.publish(volume, "third", **new_pod("third"))
        with self.refused("FAILED_PRECONDITION", "in use on node2"):
            self.driver.delete(volume)
        self.other_driver.unpublish(volume, "target")

    def test_a_pod_that_the_api_server_does_not_confirm_gets_no_device(self):
        volume = self.driver.create("disk", writers="one")
        old = new_pod("web")
        current = new_pod("web", labels=MIGRATING)
        with self.refused("UNAVAILABLE", "has been replaced"):
            self.driver.publish(volume, "web", **old)
        (api_server.ACCOUNT / "token").write_text("expired")
        with self.refused("UNAVAILABLE", "403"):
            self.driver.publish(volume, "web", **current)
        api_server.new_certificate()
        with self.refused("UNAVAILABLE", "certificate"):
            self.driver.publish(volume, "web", **current)

    def test_readers_share_a_static_image_and_keep_a_writer_out(self):
        image = self.first.image("vms/imported")
        image.parent.mkdir(parents=True)
        image.write_bytes(b"not raw")
        with self.refused("FAILED_PRECONDITION", "luna import"):
            self.driver.publish("vms/imported", "reader")
        image.write_bytes(b"imported".ljust(MIB, b"\0"))
        for driver in (self.driver, self.other_driver):
            self.assertEqual(get(driver.publish("vms/imported", "reader", read_only=True, **new_pod(driver.host.name))), "imported")
        for driver in (self.driver, self.other_driver):
            with self.refused("FAILED_PRECONDITION", "pods that only read"):
                self.driver.publish("vms/imported", "writer", block(READ_ONLY_MANY), **new_pod("writer"))
            driver.unpublish("vms/imported", "reader")

    def test_a_claim_has_one_writer_by_default(self):
        volume = self.driver.create("default", writers=None)
        self.assertNotIn("user.luna.shared", os.listxattr(self.first.image(volume)))
        self.driver.publish(volume, "first", **{**new_pod("first"), "writers": None})
        with self.assertRaisesRegex(Exception, "in use"):
            self.other_driver.publish(volume, "second", **{**new_pod("second"), "writers": None})
        self.driver.unpublish(volume, "first")

    def test_a_shared_device_grows_on_each_node(self):
        volume = self.driver.create("shared")
        drivers = (self.driver, self.other_driver)
        for driver in drivers:
            put(driver.publish(volume, "pod"), driver.host.name)
        self.assertIn("user.luna.shared", os.listxattr(self.first.image(volume)))
        self.driver.expand(volume, 48 * MIB)
        for driver in drivers:
            with open(driver.target("pod"), "rb") as device:
                self.assertEqual(driver.expand_target(volume, "pod"), 48 * MIB)
                self.assertEqual(device.seek(0, os.SEEK_END), 48 * MIB)
            self.assertEqual(driver.total_bytes(volume, "pod"), 48 * MIB)
            driver.unpublish(volume, "pod")

    def test_a_file_system_is_shared_on_its_node_only(self):
        volume = self.driver.create("files", capability=EXT4)
        with self.refused("INVALID_ARGUMENT", "nonsense"):
            self.other_driver.publish(volume, "writer", file_system(options="noatime,nonsense"))
        reader = self.driver.publish(volume, "reader", EXT4, read_only=True)
        writer = self.driver.publish(volume, "writer", file_system(options="noexec,commit=30"))
        self.assertTrue(os.statvfs(writer).f_flag & os.ST_NOEXEC)
        (writer / "file").write_text("content")
        self.assertRaisesRegex(OSError, "Read-only", (reader / "file").unlink)
        with self.refused("ALREADY_EXISTS"):
            self.driver.publish(volume, "reader", EXT4)
        self.driver.unpublish(volume, "writer")
        with self.refused("FAILED_PRECONDITION", "node node1"):
            self.other_driver.publish(volume, "writer", EXT4, **new_pod("target", labels=MIGRATING))
        self.driver.unpublish(volume, "reader")
        self.assertEqual((self.other_driver.publish(volume, "writer", EXT4) / "file").read_text(), "content")
        self.other_driver.unpublish(volume, "writer")

    def test_a_node_never_formats_and_never_detaches_for_an_administrator(self):
        volume = self.driver.create("raw")
        image = self.first.image(volume)
        put(image, "data")
        with self.refused("FAILED_PRECONDITION", "cannot be mounted as ext4"):
            self.driver.publish(volume, "pod", EXT4)
        device = run(LUNA, "attach", "--lock", "exclusive", image).strip()
        self.driver.unpublish(volume, "pod")
        self.assertEqual(get(device), "data")
        run(LUNA, "detach", image)

    def test_no_lock_outlives_its_users(self):
        volume = self.driver.create("files", capability=EXT4)
        # This is what an interrupted call leaves.
        run(LUNA, "attach", "--lock", "exclusive", "--holder", "Kubernetes pod shop/gone (1)", self.first.image(volume))
        target = "hotplug/volumes/kubernetes.io~csi/files/mount"
        bound = self.driver.target("launcher") / HOTPLUGGED_IMAGE
        for path in (self.driver.target(target), bound):
            path.parent.mkdir(parents=True)
        disk = self.driver.publish(volume, target, EXT4, **hotplug_pod(Vm().launcher())) / "disk.img"
        disk.touch()
        bound.touch()
        run("mount", "--bind", disk, bound)
        # After the next hotplug, the new pod does not mount this claim, and the old one is deleted.
        self.driver.unpublish(volume, target)
        bound.write_text("written by the VM")
        with self.refused("FAILED_PRECONDITION", "node1"):
            self.other_driver.publish(volume, "pod", EXT4)

        # Neither of these devices is open, but both must stay.
        self.driver.publish(self.driver.create("idle"), "idle")
        manual = self.first.image(self.driver.create("manual"))
        run(LUNA, "attach", "--lock", "exclusive", manual)
        run("umount", bound)
        wait_until("the claim is released", lambda: all("files" not in disk["file"] for disk in self.first.status()["disks"]))
        self.assertEqual((self.other_driver.publish(volume, "pod", EXT4) / "disk.img").read_text(), "written by the VM")
        self.other_driver.unpublish(volume, "pod")
        self.assertEqual(len(self.first.status()["disks"]), 2)
        self.driver.unpublish("vms/idle", "idle")
        run(LUNA, "detach", manual)
        run("rm", "-r", self.driver.target("hotplug"), self.driver.target("launcher"))

    def test_the_source_pods_of_copying_clones_are_readers(self):
        volume = self.driver.create("golden", writers="one")
        self.driver.publish(volume, "writer", **new_pod("writer", **CLONE_TARGET))
        with self.refused("FAILED_PRECONDITION", "shop/writer"):
            self.other_driver.publish(volume, "source", **new_pod("source", **CLONE_SOURCE))
        self.driver.unpublish(volume, "writer")
        sources = {"one": self.driver, "two": self.driver, "three": self.other_driver}
        for name, driver in sources.items():
            driver.publish(volume, name, **new_pod(name, **CLONE_SOURCE))
        for name, driver in sources.items():
            with self.refused("FAILED_PRECONDITION", "pods that only read"):
                self.driver.publish(volume, "vm", **Vm().launcher())
            driver.unpublish(volume, name)

    def test_the_target_of_a_removed_device_never_leads_to_another_claim(self):
        old, new = (self.driver.create(name) for name in ("old", "new"))
        stale = self.driver.publish(old, "old")
        run(LUNA, "detach", self.first.image(old))
        self.assertNotEqual(self.driver.publish(new, "new").stat().st_rdev, stale.stat().st_rdev)
        self.driver.unpublish(new, "new")
        self.driver.unpublish(old, "old")

    def test_a_file_system_that_cannot_grow_is_still_mounted(self):
        volume = self.driver.create("damaged", capability=EXT4)
        run("debugfs", "-w", "-R", "set_super_value state 2", self.first.image(volume))
        self.driver.expand(volume, 64 * MIB)
        self.assertEqual(os.listdir(self.driver.publish(volume, "pod", EXT4)), ["lost+found"])
        with self.refused("UNAVAILABLE", "cannot grow"):
            self.driver.expand_target(volume, "pod")
        self.driver.unpublish(volume, "pod")

    def test_only_a_shutdown_unmounts_below_an_open_claim(self):
        def unmount(system_state, directory=self.first.mount):
            (self.work / "systemctl").write_text(f"#!/bin/sh\necho {system_state}\n")
            (self.work / "systemctl").chmod(0o755)
            run("env", f"PATH={self.work}:{os.environ['PATH']}", "umount.fuse.luna", directory)

        (self.work / "umount.fuse.luna").symlink_to(LUNA)
        volume = self.driver.create("files", capability=EXT4)
        block_volume = self.driver.create("blocks")
        bind_mount = self.work / "bind"
        bind_mount.mkdir()
        # Like a pod with hostPID, this process is not stopped.
        with (
            open(self.driver.publish(volume, "pod", EXT4) / "file", "wb", buffering=0) as file,
            open(self.driver.publish(block_volume, "vm"), "wb", buffering=0) as device,
        ):
            run("mount", "--bind", self.first.mount, bind_mount)
            with open(bind_mount / "busy", "wb"):
                self.assertRaisesRegex(AssertionError, "in use", unmount, "stopping", bind_mount)
            unmount("stopping", bind_mount)
            file.write(b"unflushed")
            device.write(b"unflushed")
            self.assertRaisesRegex(AssertionError, "in use", unmount, "running")
            unmount("stopping")
            self.assertEqual(self.first.daemon.wait(), 0)
            # The other host learns of the departure only when it next reads the LUN.
            recorded = json.loads(run(LUNA, "status", "--json", self.first.lun))
            self.assertEqual([member["name"] for member in recorded["members"]], ["node2"])
        self.assertEqual((self.other_driver.publish(volume, "pod", EXT4) / "file").read_text(), "unflushed")
        self.assertEqual(self.second.image(block_volume).read_bytes()[:9], b"unflushed")
        self.first.start_daemon()
        self.driver.unpublish(block_volume, "vm")
        for driver in (self.driver, self.other_driver):
            driver.unpublish(volume, "pod")
