"""The orders of events in KubeVirt and CDI, and the guide's way back to a deleted claim."""

import os
import re
from pathlib import Path

import kubevirt
from kube import MOUNT, NAMESPACE, NODE1, NODE2, NODES, WORK, kubectl, wait_until
from workloads import DIRECTORY, WRITER, ClaimTest, Pod, expect_nothing_attached


def example_in_guide(heading, language):
    section = Path(os.environ["TREE"], "docs/kubernetes.md").read_text().partition(f"## {heading}\n")[2]
    return re.search(f"```{language}\n(.*?)```", section, re.DOTALL)[1]


class KubeVirt(ClaimTest):
    def test_a_clone_finds_its_claim_and_comes_back_from_a_backup(self):
        claim = self.create_claim("web", first_claim={"namespace": "images", "name": kubevirt.clone_claim()})
        wait_until("the image has its claim", lambda: f"(claim {NAMESPACE}/web)" in NODE1.run("luna", "disks", MOUNT))
        self.assertTrue(claim.image.exists())
        vm = Pod("launcher", NODE1, claim, WRITER, metadata=kubevirt.launcher("web"))
        claim.wait_for_writes()
        vm.delete()
        expect_nothing_attached()
        last_record = claim.last_record()
        repository = WORK / "backup"
        repository.mkdir()
        NODE1.run("luna", "backup", "init", repository)
        directory = f"{MOUNT}/kubernetes/{NAMESPACE}"
        for options in (["--backup", repository], ["--run"]):
            NODE1.run("luna", "protect", directory, *options)
        self.addCleanup(NODE1.run, "luna", "protect", directory, "--remove")
        claim.delete()

        def adapted(language):
            text = example_in_guide("Restore a deleted claim", language)
            return text.replace("/mnt/backup", str(repository)).replace("shop", NAMESPACE).replace("pvc-UID", claim.volume).replace("100Gi", "64Mi")

        self.assertIn(claim.volume, NODE2.run("sh", "-ec", adapted("sh")))
        kubectl("create", "--filename=-", stdin=adapted("yaml"))
        vm = Pod("launcher", NODE2, claim, WRITER, metadata=kubevirt.launcher("web"))
        claim.wait_for_writes()
        vm.expect_running()
        self.assertEqual(vm.log(), f"starting after record {last_record}\n")

    def test_vms_share_an_iso_of_the_shared_class(self):
        claim = self.create_claim("iso", storage_class="luna-shared")
        for node in NODES:
            Pod(f"launcher-{node.name}", node, claim, metadata=kubevirt.launcher(node.name)).expect_running()

    def test_a_hotplugged_file_system_is_released_when_its_vm_stops(self):
        claim = self.create_claim("hotplugged", "ReadWriteOnce", "Filesystem")
        launcher = Pod("launcher", NODE1, self.create_claim("root"), metadata=kubevirt.launcher("vm"))
        hotplug = Pod("hp-volume", NODE1, claim, metadata=kubevirt.hotplug(launcher.name, launcher.uid))
        for pod in (launcher, hotplug):
            pod.expect_running()
        hotplug.shell(f"echo data >{DIRECTORY}/disk.img")
        bound = f"/var/lib/kubelet/pods/{launcher.uid}/{kubevirt.HOTPLUGGED_IMAGE}"
        NODE1.run("install", "-D", "/dev/null", bound)
        NODE1.run("mount", "--bind", f"/var/lib/kubelet/pods/{hotplug.uid}/volumes/kubernetes.io~csi/{claim.volume}/mount/disk.img", bound)
        hotplug.delete()
        successor = Pod("successor", NODE2, claim)
        self.assertIn(NODE1.name, successor.expect_refusal())
        NODE1.run("umount", bound)
        NODE1.run("rm", "-r", Path(bound).parent)
        successor.expect_running()
        self.assertEqual(successor.shell(f"cat {DIRECTORY}/disk.img"), "data\n")
