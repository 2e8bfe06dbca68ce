"""Whom the target of a KubeVirt migration may join. docs/internals/assumptions.md has the sources of these pods' metadata."""

import signal
import subprocess

import api_server
from api_server import ApiTest, Vm, hotplug_pod, name_and_uid, new_pod
from hosts import LUNA, get, put, run
from kubevirt import MIGRATING


def holder_in_0_4(pod):
    return "Kubernetes pod shop/{name} ({uid})".format(**name_and_uid(pod))


class MigrationTest(ApiTest):
    def setUp(self):
        super().setUp()
        self.volume = self.driver.create("disk", writers="one")
        self.image = self.first.image(self.volume)
        self.db = Vm()
        self.web = Vm()

    def assert_keeps_out(self, vm):
        """The image is in use on the first node."""
        holders = [disk.get("holder") for disk in self.first.status()["disks"]]
        for driver in (self.driver, self.other_driver):
            for pod in (vm.target(), vm.hotplug_target()):
                with self.refused("FAILED_PRECONDITION", "node1"):
                    driver.publish(self.volume, "intruder", **pod)
        self.assertEqual([disk.get("holder") for disk in self.first.status()["disks"]], holders)
        self.assertEqual(self.second.status()["disks"], [])

    def publish_as_0_4(self, launcher):
        device = run(LUNA, "attach", "--lock", "exclusive", "--holder", holder_in_0_4(launcher), self.image).strip()
        bound = self.driver.target("earlier")
        bound.touch()
        run("mount", "--bind", device, bound)

    def test_a_target_joins_only_its_own_vm(self):
        for source, target in [(self.db.launcher(), self.db.target()), (hotplug_pod(self.db.launcher()), self.db.hotplug_target())]:
            device = self.driver.publish(self.volume, "source", **source)
            # A pod that was deleted by force still runs.
            del api_server.pods[name_and_uid(source)["name"]]
            self.assert_keeps_out(self.web)
            put(self.other_driver.publish(self.volume, "target", **target), "migrated")
            self.assertEqual(get(device), "migrated")
            # The VM returns before its first pod is gone.
            self.driver.publish(self.volume, "back", **self.db.target())
            self.other_driver.unpublish(self.volume, "target")
            self.driver.unpublish(self.volume, "source")
            self.assert_keeps_out(self.web)
            self.driver.unpublish(self.volume, "back")

    def test_a_target_joins_no_reader_and_no_other_pod(self):
        for read_only in (True, False):
            self.driver.publish(self.volume, "pod", read_only=read_only, **new_pod("pod"))
            del api_server.pods["pod"]
            self.assert_keeps_out(self.web)
            self.driver.unpublish(self.volume, "pod")

    def test_a_target_joins_no_administrator(self):
        for options in (["exclusive"], ["read"], ["shared", "--holder", "backup"]):
            run(LUNA, "attach", "--lock", *options, self.image)
            self.assert_keeps_out(self.web)
            run(LUNA, "detach", self.image)

    def test_a_target_does_not_join_its_vm_beside_a_stranger(self):
        self.driver.publish(self.volume, "source", **self.db.launcher())
        run(LUNA, "attach", "--lock", "shared", self.second.image(self.volume))
        with self.refused("FAILED_PRECONDITION"):
            self.other_driver.publish(self.volume, "target", **self.db.target())
        run(LUNA, "detach", self.second.image(self.volume))
        self.driver.unpublish(self.volume, "source")

    def test_a_storage_migration_gets_an_unused_claim_for_itself(self):
        target = self.db.target()
        for pod in ("hotplug-1", "hotplug-2"):
            self.driver.publish(self.volume, pod, **hotplug_pod(target, **MIGRATING))
        self.assert_keeps_out(self.web)
        for pod in ("hotplug-1", "hotplug-2"):
            self.driver.unpublish(self.volume, pod)

    def test_a_holder_whose_host_does_not_answer_is_not_joined(self):
        run(LUNA, "tune", self.first.mount, "lease=5m")
        self.driver.publish(self.volume, "source", **self.db.launcher())
        # This caches the locks that the second node needs to find the image and to open it.
        self.other_driver.publish(self.volume, "target", **self.db.target())
        self.other_driver.unpublish(self.volume, "target")
        self.first.daemon.send_signal(signal.SIGSTOP)
        with subprocess.Popen(["sh", "-c", f"sleep 15; kill -CONT {self.first.daemon.pid}"]), self.refused("FAILED_PRECONDITION"):
            self.other_driver.publish(self.volume, "intruder", **self.web.target())
        self.driver.unpublish(self.volume, "source")

    def test_a_holder_of_0_4_keeps_working(self):
        launcher = self.db.launcher()
        self.publish_as_0_4(launcher)
        self.driver.publish(self.volume, "hotplug", **hotplug_pod(launcher))
        self.assert_keeps_out(self.web)
        for _ in ("the API server knows its VM", "nobody knows it"):
            self.other_driver.publish(self.volume, "target", **self.db.target())
            self.other_driver.unpublish(self.volume, "target")
            api_server.pods.pop(name_and_uid(launcher)["name"], None)
        self.driver.unpublish(self.volume, "earlier")
        self.driver.unpublish(self.volume, "hotplug")

    def test_a_hotplug_target_waits_until_its_vm_is_known(self):
        target = self.db.target()
        del api_server.pods[name_and_uid(target)["name"]]
        with self.refused("UNAVAILABLE", "cannot read the pod shop/virt-launcher"):
            self.driver.publish(self.volume, "hotplug", **hotplug_pod(target, **MIGRATING))

    def test_a_holder_of_0_4_is_not_joined_unless_the_api_server_answers(self):
        launcher = self.db.launcher()
        name = name_and_uid(launcher)["name"]
        self.publish_as_0_4(launcher)
        api_server.failing.add(name)
        with self.refused("UNAVAILABLE", "503"):
            self.other_driver.publish(self.volume, "intruder", **self.web.target())
        api_server.failing.remove(name)
        # Another pod has taken its name.
        new_pod(name, labels={"kubevirt.io/created-by": self.web.uid})
        self.assert_keeps_out(self.web)
        self.driver.unpublish(self.volume, "earlier")

    def test_a_hotplug_pod_never_holds_a_claim_for_any_vm(self):
        launcher = self.db.launcher()
        name = name_and_uid(launcher)["name"]
        api_server.failing.add(name)
        with self.refused("UNAVAILABLE", "503"):
            self.driver.publish(self.volume, "hotplug", **hotplug_pod(launcher))
        api_server.failing.remove(name)
        del api_server.pods[name]
        self.driver.publish(self.volume, "hotplug", **hotplug_pod(launcher))
        self.assert_keeps_out(self.web)
        self.driver.unpublish(self.volume, "hotplug")
