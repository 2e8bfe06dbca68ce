"""An image follows its claim through CDI's temporary ones, and protection knows it by that claim."""

import json
import subprocess

from api_server import ApiTest, Vm, bind, new_pod
from driver import MIB, of_claim
from hosts import LUNA, get, put, run, wait_until
from kubevirt import CLONE_TARGET, clone_claim, import_claim


def report(*arguments):
    """Ignores the exit status, which only sums up the report."""
    return json.loads(subprocess.run([LUNA, *arguments, "--json"], capture_output=True, check=False).stdout)


def fill(path, mebibytes):
    run("dd", "if=/dev/urandom", f"of={path}", "bs=1M", "seek=1", f"count={mebibytes}", "oflag=direct", "conv=notrunc,fsync")


class ClaimCase(ApiTest):
    def setUp(self):
        super().setUp()
        self.store = self.first.store
        self.repository = self.work / "backup"
        for directory in (self.store / "images", self.store / "shop", self.repository):
            directory.mkdir(parents=True)
        run(LUNA, "backup", "init", self.repository)

    def set_quota(self, namespace, size):
        run(LUNA, "quota", self.store / namespace, "--size", size)

    def used_mebibytes(self, namespace):
        return report("quota", self.store / namespace)[0]["used_size"] // MIB

    def create_clone(self, name="pvc-web", **options):
        return self.driver.create(name, 32 * MIB, writers="one", **of_claim(clone_claim(), "images"), **options)

    def claims(self):
        disks = report("disks", self.first.mount)["disks"]
        return {disk["file"].removeprefix("kubernetes/").removesuffix("/disk.raw"): disk["claim"] for disk in disks if disk.get("claim")}

    def let_controller_reach(self, expected):
        """A new driver does not wait for its next round."""
        self.other_driver.kill()
        self.other_driver.start()
        wait_until(f"the claims are {expected}", lambda: expected.items() <= self.claims().items())

    def protection(self):
        return {vm["vm"].removeprefix("kubernetes/"): (*vm["names"], vm["state"]) for vm in report("protect", self.store)["vms"]}


class ClaimTest(ClaimCase):
    def test_a_clone_is_in_its_own_namespace_before_its_vm_starts(self):
        self.set_quota("images", "1G")
        self.set_quota("shop", "1M")
        golden = self.driver.create("pvc-golden", 32 * MIB, **of_claim("debian", "images"))
        fill(self.first.image(golden, "images"), 16)
        volume = self.create_clone(source=golden)
        fill(self.driver.publish(volume, "cdi", **new_pod("cdi", namespace="images", **CLONE_TARGET)), 2)
        self.driver.unpublish(volume, "cdi")
        run(LUNA, "protect", self.store, "--snapshots", "daily=7")
        self.assertEqual(list(self.protection()), ["images/pvc-golden"])

        with self.refused("RESOURCE_EXHAUSTED", "to the namespace shop"):
            self.other_driver.publish(volume, "vm", **Vm().launcher())
        self.set_quota("shop", "8M")
        device = self.other_driver.publish(volume, "vm", **Vm().launcher())
        self.assertEqual([self.used_mebibytes("images"), self.used_mebibytes("shop")], [16, 2])
        bind(volume, "shop/web")
        self.let_controller_reach({"shop/pvc-web": "shop/web"})
        run(LUNA, "protect", self.store, "--run")
        self.assertEqual(self.protection()["shop/pvc-web"], ("shop/web", "protected"))
        self.assertRaises(AssertionError, fill, device, 16)
        self.other_driver.unpublish(volume, "vm")

    def test_a_deleted_claim_is_found_by_its_name(self):
        run(LUNA, "tune", self.first.mount, "undelete=1h")
        volume = self.driver.create("pvc-web", **of_claim(import_claim()))
        put(self.first.image(volume, "shop"), "imported")
        run(LUNA, "protect", self.store, "--backup", self.repository)
        run(LUNA, "protect", self.store, "--run")
        bind(volume, "shop/web")
        self.let_controller_reach({"shop/pvc-web": "shop/web"})
        run(LUNA, "protect", self.store, "--run")
        self.assertRegex(run(LUNA, "protect", self.store), r"kubernetes/shop/pvc-web +shop/web .* protected")
        self.assertIn("pvc-web/disk.raw", run(LUNA, "vm", "list", self.first.mount, "shop/web"))
        self.driver.delete(volume)

        self.assertIn("pvc-web/disk.raw (claim shop/web)", run(LUNA, "undelete", self.second.mount))
        self.assertRegex(run(LUNA, "backup", "list", self.repository), r"kubernetes/shop/pvc-web .*shop/web")
        run(LUNA, "backup", "restore", self.repository, "shop/web")
        self.assertEqual(self.claims(), {"shop/pvc-web": "shop/web"})
        self.assertEqual(get(self.other_driver.publish(volume, "vm", **Vm().launcher())), "imported")
        self.other_driver.unpublish(volume, "vm")

        self.driver.delete(volume)
        self.driver.create("pvc-new", **of_claim("web"))
        run(LUNA, "protect", self.store, "--run")
        restore = subprocess.run([LUNA, "backup", "restore", self.repository, "shop/web"], capture_output=True, text=True, check=True)
        self.assertIn("for its backups, specify kubernetes/shop/pvc-web", restore.stderr)
