"""Missing, dead and hanging mounts."""

import os
import signal
import subprocess

from driver import MIB
from hosts import LUNA, ClusterTest, get, put, run, wait_until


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
