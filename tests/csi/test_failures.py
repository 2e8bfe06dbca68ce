"""Missing, dead, hanging and full volumes."""

import os
import signal
import subprocess
from pathlib import Path

from driver import EXT4, MIB, READ_WRITE_ONCE_POD, block
from hosts import LUNA, ClusterTest, get, put, run, wait_until
from protobuf import field


class FailureTest(ClusterTest):
    def assert_unavailable(self, volume, snapshot):
        for call, *arguments in [
            (self.driver.create, "new"),
            (self.driver.delete, volume),
            (self.driver.expand, volume, 32 * MIB),
            (self.driver.snapshot, volume, "new"),
            (self.driver.delete_snapshot, snapshot),
            (self.driver.list_snapshots,),
            (self.driver.publish, volume, "pod"),
            (self.driver.call, "Controller/GetCapacity"),
        ]:
            with self.subTest(call.__name__), self.refused("UNAVAILABLE", "vms is not available"):
                call(*arguments)
        self.driver.call("Identity/Probe")

    def test_a_dead_or_missing_mount_is_unavailable_but_its_pods_can_go(self):
        volume = self.driver.create("disk")
        put(self.driver.publish(volume, "pod"), "before")
        self.driver.publish(volume, "reader", read_only=True)
        snapshot = self.driver.snapshot(volume, "snapshot")
        # The kubelet keeps the device open.
        with open(self.driver.target("pod"), "rb"):
            self.first.daemon.kill()
            self.first.daemon.wait()
            self.assert_unavailable(volume, snapshot)
            self.driver.unpublish(volume, "reader")
            run("umount", "-il", self.first.mount)
            self.assert_unavailable(volume, snapshot)
            self.assertEqual(os.listdir(self.first.mount), [])
            self.first.start_daemon()
            with self.refused("UNAVAILABLE", "delete the pod"):
                self.driver.publish(volume, "pod")
            device = self.driver.publish(volume, "replacement")
            self.assertRaises(OSError, put, self.driver.target("pod"), "late")
        self.driver.unpublish(volume, "pod")
        self.assertEqual(get(device), "before")
        self.driver.unpublish(volume, "replacement")

    def test_a_daemon_without_its_socket_is_not_taken_for_dead(self):
        run(LUNA, "tune", self.first.mount, "lease=5m")
        volume = self.driver.create("files", capability=EXT4)
        self.driver.publish(volume, "pod", EXT4)
        socket = Path(f"/run/luna/mounts/{run('mountpoint', '--fs-devno', self.first.mount).strip()}.sock")
        moved = socket.rename(socket.with_suffix(".moved"))
        with self.refused("UNAVAILABLE", "cannot connect to the daemon"):
            self.driver.unpublish(volume, "pod")
        self.first.daemon.send_signal(signal.SIGSTOP)
        try:
            with self.refused("UNAVAILABLE", "does not reply"):
                self.driver.call("Node/NodeUnpublishVolume", field(1, volume) + field(2, str(self.driver.target("pod"))), timeout=30)
        finally:
            self.first.daemon.send_signal(signal.SIGCONT)
        moved.rename(socket)
        self.driver.unpublish(volume, "pod")
        self.other_driver.publish(volume, "pod", EXT4)
        self.other_driver.unpublish(volume, "pod")

    def test_a_quota_refuses_new_claims_but_not_deletions(self):
        volume = self.driver.create("disk")
        put(self.first.image(volume), "data")
        snapshot = self.driver.snapshot(volume, "snapshot")
        files = self.first.files()
        run(LUNA, "quota", self.first.store / "_", "--files", "1")
        for source in (None, volume, snapshot):
            with self.subTest(source), self.refused("RESOURCE_EXHAUSTED", "quota"):
                self.driver.create("new", source=source)
        with self.subTest("snapshot"), self.refused("RESOURCE_EXHAUSTED", "quota"):
            self.driver.snapshot(volume, "new")
        run(LUNA, "quota", self.first.store / "_", "--size", "16M", "--files", "none")
        with self.subTest("mkfs"), self.refused("RESOURCE_EXHAUSTED", "quota"):
            self.driver.create("new", 1 << 40, EXT4)
        self.assertEqual(self.first.files(), files)
        self.assertEqual(get(self.other_driver.publish(volume, "pod")), "data")
        self.other_driver.unpublish(volume, "pod")
        self.driver.delete(volume)
        self.driver.delete_snapshot(snapshot)
        self.assertEqual(self.first.files(), [])

    def test_an_evicted_node_cannot_write_and_its_pod_can_move(self):
        volume = self.driver.create("disk")
        alone = block(READ_WRITE_ONCE_POD)
        old_device = self.driver.publish(volume, "old", alone)
        put(old_device, "before")
        run("sync", old_device)
        self.first.daemon.send_signal(signal.SIGSTOP)
        new_device = self.other_driver.publish(volume, "new", alone)
        self.assertEqual(get(new_device), "before")
        put(new_device, "after")
        self.first.daemon.send_signal(signal.SIGCONT)
        self.assertRaises(OSError, put, old_device, "late")
        self.driver.unpublish(volume, "old")
        self.first.unmount()
        self.first.start_daemon()
        self.assertEqual(get(new_device), "after")
        self.other_driver.unpublish(volume, "new")

    def test_a_call_keeps_its_turn_after_its_client_has_given_up(self):
        volume = self.driver.create("disk")
        log = self.first.dir / "driver.log"
        freeze = [LUNA, "freeze", self.second.mount, "--timeout", "60s", "--", "sh", "-c", "echo frozen; cat >/dev/null"]
        with subprocess.Popen(freeze, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as frozen:
            self.assertEqual(frozen.stdout.readline(), b"frozen\n")
            with self.refused("DEADLINE_EXCEEDED"):
                self.driver.delete(volume, timeout=3)
            with self.refused("ABORTED", "earlier call"):
                self.driver.delete(volume)
            self.driver.call("Identity/Probe")
            frozen.communicate()
        wait_until("the first call has finished", lambda: "DeleteVolume succeeded" in log.read_text())
        self.assertEqual(self.first.files(), [])

    def test_no_call_waits_for_an_unreachable_lun(self):
        volume = self.driver.create("disk")
        self.server.send_signal(signal.SIGSTOP)
        wait_until("the daemon notices", lambda: self.first.status()["silent_luns"])
        self.assert_unavailable(volume, f"{volume}@snapshot")
        self.server.send_signal(signal.SIGCONT)
        wait_until("the LUN is back", lambda: not any(host.status()["silent_luns"] for host in (self.first, self.second)))
        self.driver.delete(volume)
