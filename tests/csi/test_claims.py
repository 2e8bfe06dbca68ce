"""An image follows its claim through CDI's temporary ones, and protection knows it by that claim."""

import json
import os
import re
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


class ClaimTest(ApiTest):
    def setUp(self):
        super().setUp()
        self.store = self.first.store
        self.repository = self.work / "backup"
        for directory in (self.store / "images", self.store / "shop", self.repository):
            directory.mkdir(parents=True)

    def set_quota(self, namespace, size):
        run(LUNA, "quota", self.store / namespace, "--size", size)

    def used_mebibytes(self, namespace):
        return report("quota", self.store / namespace)[0]["used_size"] // MIB

    def create_clone(self, name="pvc-web", **options):
        return self.driver.create(name, 32 * MIB, writers="one", **of_claim(clone_claim(), "images"), **options)

    def create_clone_as_0_4(self, name="pvc-web"):
        volume = self.create_clone(name)
        image = self.first.image(volume, "images")
        record = json.loads(os.getxattr(image, "user.luna.csi"))
        record = {key: record[key] for key in ("claim", "source", "has_file_system", "created_ms")}
        os.setxattr(image, "user.luna.csi", json.dumps(record).encode())
        return volume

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

    def test_a_running_disk_of_0_4_moves_with_its_history(self):
        site = self.work / "site"
        site.mkdir()
        run("truncate", "--size", "2G", self.work / "site.img")
        run(LUNA, "mkfs", self.work / "site.img", "--yes")
        run(LUNA, "mount", self.work / "site.img", site, "--listen", "127.0.0.1:0")
        self.set_quota("shop", "1G")
        volume = self.create_clone_as_0_4()
        device = self.driver.publish(volume, "vm")
        put(device, "monday")
        snapshot = self.driver.snapshot(volume, "monday")
        replication = ["--replicate", site / "replica", "--via", f"{LUNA} receive"]
        run(LUNA, "protect", self.store, "--snapshots", "daily=7", "--backup", self.repository, *replication)
        run(LUNA, "protect", self.store, "--run")
        [monday] = self.repository.glob("*/0*.json")
        files = os.listdir(self.store / "images/pvc-web")

        bind(volume, "shop/web")
        self.let_controller_reach({"shop/pvc-web": "shop/web"})
        self.assertCountEqual(os.listdir(self.store / "shop/pvc-web"), files)
        self.assertIn(snapshot, self.driver.list_snapshots(source=volume)[0])
        put(device, "tuesday")
        for _ in ("the new jobs run", "the former ones end"):
            run(LUNA, "protect", self.store, "--run")
        self.assertEqual(self.protection(), {"shop/pvc-web": ("shop/web", "protected")})
        self.assertEqual(len(list(self.first.mount.glob(".luna-protect/*.job"))), 3)
        self.driver.unpublish(volume, "vm")

        run(LUNA, "backup", "restore", self.repository, "shop/web", "--at", monday.stem, "--replace")
        self.assertEqual(get(self.first.image(volume, "shop")), "monday")
        self.assertEqual(self.claims(), {"shop/pvc-web": "shop/web"})
        later = subprocess.run(["faketime", "-f", "+3h", LUNA, "status", site], capture_output=True, text=True, check=False)
        self.assertEqual(re.findall(r"replica/(\S+): .*\(late\)", later.stdout), ["shop+pvc-web"])
        # Two images with one ID would both be refused.
        run(LUNA, "backup", "restore", self.repository, "--removed-vms", "--into", self.work / "all")
        run(LUNA, "replica", "failover", site / "replica")
        for root in (self.work / "all", site):
            self.assertEqual(os.listdir(root / "kubernetes"), ["shop"])
            self.assertEqual(get(root / "kubernetes/shop/pvc-web/disk.raw"), "tuesday")
        run(LUNA, "umount", site)

    def test_a_disk_of_0_4_loses_neither_its_vm_nor_its_copies_by_a_move(self):
        self.set_quota("shop", "1M")
        large = self.create_clone_as_0_4("pvc-large")
        special = self.create_clone_as_0_4("pvc-special")
        fill(self.first.image(large, "images"), 2)
        run(LUNA, "protect", self.store / "images", "--backup", self.repository)
        run(LUNA, "protect", self.store / "images/pvc-special", "--snapshots", "daily=7")
        run(LUNA, "protect", self.store, "--run")
        bind(large, "shop/large")
        bind(special, "shop/special")
        self.driver.publish(large, "vm", **Vm().launcher())
        self.let_controller_reach({"images/pvc-large": "shop/large", "images/pvc-special": "shop/special"})
        self.assertIn("CSI controller", report("protect", self.store)["vms"][0]["notes"][0])
        self.set_quota("shop", "8M")
        self.let_controller_reach({"shop/pvc-large": "shop/large"})
        self.assertIn("removed", self.protection()["images/pvc-large"])
        self.driver.unpublish(large, "vm")
        self.driver.delete(large)
        self.assertEqual(list(self.protection()), ["images/pvc-special"])

    def test_only_its_own_persistent_volume_moves_an_image(self):
        names = ("pvc-foreign", "pvc-released", "pvc-shared", "static")
        foreign, released, shared, static = (self.driver.create(name, **of_claim("iso", "images")) for name in names)
        os.removexattr(self.first.image(static, "images"), "user.luna.csi")
        bind(foreign, "shop/iso", driver="other.luna")
        bind(released, "shop/iso", phase="Released")
        bind(shared, "images/iso")
        bind(shared, "shop/iso", name="iso-for-shop")
        bind("vms/missing", "shop/missing")
        bind(static, "shop/erp")
        self.driver.publish(shared, "vm", **Vm().launcher())
        self.driver.unpublish(shared, "vm")
        self.let_controller_reach({**{f"images/{name}": "images/iso" for name in names}, "images/static": "shop/erp"})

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
