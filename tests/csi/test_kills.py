"""Kills the driver before each system call with which a call changes something, and then repeats or undoes the call."""

import os
import re
import subprocess
from collections import Counter
from contextlib import contextmanager
from pathlib import Path

from api_server import new_pod
from driver import BLOCK, EXT4, MIB, of_claim
from hosts import LUNA, ClusterTest, get, put, run
from kubevirt import clone_claim

# Requests to the daemon begin with connect. wait4 follows mkfs.ext4. Not every architecture has those with a question mark.
STEPS = "?mkdir,mkdirat,mknodat,flock,ftruncate,fsetxattr,lsetxattr,fsync,renameat2,?unlink,?rmdir,unlinkat,mount,fsmount,move_mount,umount2,connect,wait4"


class KillTest(ClusterTest):
    @contextmanager
    def traced(self, *options):
        command = ["strace", "-f", "--detach-on=execve", "-o", self.work / "trace", "-p", str(self.driver.process.pid), *options]
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as strace:
            try:
                self.assertIn("attached", strace.stderr.readline())
                yield
            finally:
                self.driver.kill()
        self.driver.start()

    def kill_at_each_step(self, call, finish, prepare=lambda: None, traced=STEPS):
        """`finish` must reach and check the final state from any intermediate one."""
        prepare()
        threads = Path(f"/proc/{self.driver.process.pid}/task").iterdir()
        background = {thread.name for thread in threads if (thread / "comm").read_text() == "background\n"}
        with self.traced(f"--trace={traced}"):
            call()
        finish()
        steps = re.findall(r"^(\d+) +(\w+)\(", (self.work / "trace").read_text(), re.MULTILINE)
        counts = Counter(step for thread, step in steps if thread not in background)
        if counts["fsync"]:
            # How often DeleteVolume asks for the image's users depends on timing, but the first three requests always happen.
            counts["connect"] = min(counts["connect"], 3)
        self.assertGreater(counts.total(), 3)
        for step, count in counts.items():
            for number in range(1, count + 1):
                with self.subTest(step=step, number=number):
                    prepare()
                    with self.traced(f"--trace={step}", f"--inject={step}:signal=KILL:when={number}"), self.refused("UNAVAILABLE"):
                        call()
                    finish()
        print(f"{counts.total()} kills", end=" ", flush=True)

    def create_source(self):
        put(self.second.image(self.driver.create("source")), "content")

    def test_create(self):
        def create():
            return self.driver.create("new", capability=EXT4, iops="9000")

        def finish():
            run("e2fsck", "-fn", self.second.image(create()))
            self.assertEqual(self.first.files(), ["_/new", "_/new/disk.raw"])
            self.driver.delete("vms/new")

        self.kill_at_each_step(create, finish)

    def test_clone_and_expand(self):
        def clone():
            return self.driver.create("new", 20 * MIB, source="vms/source")

        def expand():
            return self.driver.expand("vms/new", 24 * MIB)

        def finish():
            self.assertEqual(get(self.second.image(clone())), "content")
            self.assertEqual(expand(), self.second.image("vms/new").stat().st_size)
            self.driver.delete("vms/new")
            self.assertEqual(self.first.files(), ["_/source", "_/source/disk.raw"])

        self.create_source()
        self.kill_at_each_step(clone, finish)
        self.kill_at_each_step(expand, finish, clone)

    def test_snapshot_and_delete(self):
        def snapshot():
            self.driver.snapshot("vms/source", "new")

        def delete_all():
            self.driver.delete("vms/source")
            self.driver.delete_snapshot("vms/source@new")
            self.assertEqual(self.first.files(), [])

        def finish_snapshot():
            snapshot()
            self.assertEqual(get(f"{self.second.image('vms/source')}@new"), "content")
            delete_all()

        def leave_only_snapshot():
            self.create_source()
            snapshot()
            self.driver.delete("vms/source")

        self.kill_at_each_step(snapshot, finish_snapshot, self.create_source)
        self.kill_at_each_step(lambda: self.driver.delete("vms/source"), delete_all, self.create_source)
        self.kill_at_each_step(lambda: self.driver.delete_snapshot("vms/source@new"), delete_all, leave_only_snapshot)

    def test_move_to_another_namespace(self):
        def prepare():
            self.driver.snapshot(self.driver.create("pvc-1", **of_claim(clone_claim(), "images")), "first")

        def publish():
            self.driver.publish("vms/pvc-1", "pod", **{**new_pod("pod"), "writers": "many"})

        def finish():
            publish()
            self.assertEqual(self.second.files(), ["shop/pvc-1", "shop/pvc-1/disk.raw", "shop/pvc-1/disk.raw@first"])
            for path in (shop / "pvc-1").iterdir():
                self.assertEqual(int(os.getxattr(path, "trusted.luna.quota").split()[1]), shop.stat().st_ino)
            self.driver.unpublish("vms/pvc-1", "pod")
            self.driver.delete("vms/pvc-1")
            self.driver.delete_snapshot("vms/pvc-1@first")

        shop = self.first.store / "shop"
        shop.mkdir(parents=True)
        run(LUNA, "quota", shop, "--size", "1G")
        self.kill_at_each_step(publish, finish, prepare, traced="lsetxattr,renameat2,fsync")

    def check_node_calls(self, capability):
        volume = self.driver.create("disk", capability=capability)

        def publish():
            return self.driver.publish(volume, "pod", capability, writers="one")

        def unpublish():
            self.driver.unpublish(volume, "pod")

        def undo():
            unpublish()
            self.assertEqual(self.first.status()["disks"], [])
            self.assertFalse(self.driver.target("pod").exists())

        def repeat():
            self.assertEqual(len(run("findmnt", "--noheadings", "--mountpoint", publish()).splitlines()), 1)
            self.assertEqual([disk["locked"] for disk in self.first.status()["disks"]], [True])
            undo()

        self.kill_at_each_step(publish, repeat)
        self.kill_at_each_step(publish, undo)
        self.kill_at_each_step(unpublish, undo, publish)
        self.kill_at_each_step(lambda: self.driver.expand_target(volume, "pod"), repeat, publish)

    def test_block_device(self):
        self.check_node_calls(BLOCK)

    def test_file_system(self):
        self.check_node_calls(EXT4)
