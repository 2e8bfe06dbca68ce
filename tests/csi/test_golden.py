"""The claims and the holders of earlier releases keep working. make_golden.py has created them."""

import json
import lzma
import unittest
from pathlib import Path

import api_server
from driver import EXT4, MIB, block, of_claim
from hosts import LUNA, get, run, wait_until

TESTS = Path(__file__).parent.parent
RELEASES = sorted((TESTS / "golden/csi").iterdir())


class GoldenClaims:
    lun_size = "256M"

    def create_volume(self):
        (self.work / "lun.img").write_bytes(lzma.decompress((self.release / "lun.xz").read_bytes()))
        return self.luns()

    def setUp(self):
        super().setUp()
        self.claims = json.loads((self.release / "claims.json").read_text())

    def assert_content(self, volume, text):
        self.assertEqual(get(self.other_driver.publish(volume, "pod")), text)
        self.other_driver.unpublish(volume, "pod")

    def listed_images(self):
        return json.loads(run(LUNA, "disks", "--json", self.first.mount))["disks"]

    def follow_pod(self, volume, snapshot):
        """A clone that no pod has used yet moves to the namespace of its first one, and must not escape the quota there."""
        self.assertEqual(self.driver.create("pvc-in-transit", source=snapshot, **of_claim("tmp-pvc-1", "templates")), volume)
        pod = api_server.new_pod("web-1")
        run(LUNA, "quota", self.first.store / "shop", "--files", "1")
        with self.refused("RESOURCE_EXHAUSTED", "to the namespace shop"):
            self.driver.publish(volume, "pod", **pod)
        run(LUNA, "quota", self.first.store / "shop", "--remove")
        self.assertEqual(get(self.driver.publish(volume, "pod", **pod)), "before the snapshot")
        self.assertTrue(self.first.image(volume, "shop").exists())
        self.driver.unpublish(volume, "pod")
        self.driver.delete(volume)

    def test_claims_are_found_and_can_be_used_and_deleted(self):
        disk, snapshot, clone, files = (self.claims[key] for key in ("disk", "snapshot", "clone", "files"))
        self.assertEqual(self.driver.create("pvc-disk", iops="500", **of_claim("disk")), disk)
        self.assertEqual(self.driver.create("pvc-clone", source=snapshot, **of_claim("clone", "test")), clone)
        self.assertEqual(self.driver.create("pvc-files", capability=EXT4, **of_claim("files")), files)
        self.assertEqual(self.driver.list_snapshots(source=disk), ({snapshot: 16 * MIB}, ""))
        # Release 0.4.0 has no such clone.
        if "in_transit" in self.claims:
            self.follow_pod(self.claims["in_transit"], snapshot)
        # A host reports its open files only once a round, and the clone was open just before its deletion.
        wait_until("no deleted image is in use", lambda: not any(image.get("deleted") for image in self.listed_images()))
        self.assertEqual(sorted(image["claim"] for image in self.listed_images()), ["shop/disk", "shop/files", "test/clone"])
        restored = self.driver.create("pvc-restored", source=snapshot)
        self.assertEqual(self.driver.expand(disk, 32 * MIB), 32 * MIB)
        self.assert_content(disk, "after the snapshot")
        for volume in (clone, restored):
            self.assert_content(volume, "before the snapshot")
        self.assertEqual((self.driver.publish(files, "pod", EXT4) / "file").read_text(), "on ext4")
        self.driver.unpublish(files, "pod")
        self.driver.delete_snapshot(snapshot)
        for volume in (disk, clone, files, restored):
            self.driver.delete(volume)
        self.assertEqual(self.first.files(), [])

    def test_holders_admit_their_own_pod_and_are_released(self):
        volume = self.claims["disk"]
        for use in self.claims["holders"]:
            api_server.pods["web-0"] = use["pod"]
            attach = [LUNA, "attach", "--lock", use["lock"], "--holder", use["holder"], self.first.image(volume, "shop")]
            self.driver.target("earlier").touch()
            run("mount", "--bind", run(*attach).strip(), self.driver.target("earlier"))
            device = self.driver.publish(volume, "again", block(use["mode"]), use["read_only"], **use["context"])
            self.assertEqual(get(device), "after the snapshot")
            with self.refused("FAILED_PRECONDITION", "on node1, by Kubernetes"):
                self.other_driver.publish(volume, "rival", **api_server.new_pod("rival"))
            for target in ("again", "earlier"):
                self.driver.unpublish(volume, target)
            self.assertEqual(self.first.status()["disks"], [], use)


class PreviousReleaseTest(unittest.TestCase):
    def test_it_has_golden_claims(self):
        self.assertIn((TESTS / "previous-release").read_text()[:8], [release.name for release in RELEASES])


globals().update({release.name: type(f"Golden_{release.name}", (GoldenClaims, api_server.ApiTest), {"release": release}) for release in RELEASES})
