"""An image moves after it has been used and copied, as those that 0.4.0 has stored do. These tests are too slow for the gate of CI."""

import json
import os
import re
import subprocess

from api_server import Vm, bind
from driver import MIB, of_claim
from hosts import LUNA, get, put, run
from test_claims import ClaimCase, fill


class LateMoveTest(ClaimCase):
    def create_clone_as_0_4(self, name="pvc-web", **options):
        volume = self.create_clone(name, **options)
        image = self.first.image(volume, "images")
        record = json.loads(os.getxattr(image, "user.luna.csi"))
        record = {key: record[key] for key in ("claim", "source", "has_file_system", "created_ms")}
        os.setxattr(image, "user.luna.csi", json.dumps(record).encode())
        return volume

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
        [base] = self.first.mount.glob("replica/images+pvc-web/disk.raw@*")
        self.assertEqual(int(os.getxattr(base, "trusted.luna.quota").split()[1]), (self.store / "shop").stat().st_ino)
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
        self.assertRaisesRegex(AssertionError, "same ID as", run, LUNA, "replica", "failover", site / "replica/images+pvc-web")
        run(LUNA, "umount", site)

    def test_a_move_waits_rather_than_end_backups_or_exceed_a_quota(self):
        self.set_quota("shop", "3M")
        golden = self.driver.create("pvc-golden", 32 * MIB)
        fill(self.first.image(golden), 8)
        volumes = {name: self.create_clone_as_0_4(f"pvc-{name}", source=golden) for name in ("a", "b", "special")}
        for name in ("a", "b"):
            fill(self.first.image(volumes[name], "images"), 2)
        run(LUNA, "protect", self.store / "images", "--backup", self.repository)
        run(LUNA, "protect", self.store / "images/pvc-special", "--exclude")
        run(LUNA, "protect", self.store, "--run")
        for name, volume in volumes.items():
            bind(volume, f"shop/{name}")
        self.let_controller_reach({f"images/pvc-{name}": f"shop/{name}" for name in volumes})
        self.assertIn("CSI controller", run(LUNA, "protect", self.store, "--run"))

        run(LUNA, "protect", self.store / "shop", "--backup", self.repository)
        for volume in volumes.values():
            self.driver.publish(volume, "vm", **Vm().launcher())
            self.driver.unpublish(volume, "vm")
        self.assertEqual(os.listdir(self.store / "shop"), ["pvc-a"])
        self.assertRaisesRegex(AssertionError, "same ID as", run, LUNA, "backup", "restore", self.repository, "kubernetes/images/pvc-a")
        self.assertFalse((self.store / "images/pvc-a").exists())
        run(LUNA, "protect", self.store, "--run")
        self.driver.delete(volumes["a"])
        self.assertIn("shop/pvc-a", run(LUNA, "backup", "restore", self.repository, "shop/a", "--dry-run", "--ignore-space"))

    def test_a_vm_that_has_run_in_the_wrong_namespace_can_migrate(self):
        self.set_quota("shop", "1M")
        volume = self.driver.create("pvc-web", writers="one", **of_claim("restore", "velero"))
        vm = Vm()
        fill(self.driver.publish(volume, "vm", **vm.launcher()), 2)
        bind(volume, "shop/web")
        self.let_controller_reach({"velero/pvc-web": "shop/web"})
        run(LUNA, "protect", self.store / "shop", "--snapshots", "daily=7")
        self.assertEqual(self.protection(), {"velero/pvc-web": ("shop/web", "unprotected")})
        self.other_driver.publish(volume, "vm", **vm.target())
        for driver in (self.driver, self.other_driver):
            driver.unpublish(volume, "vm")

    def test_a_manual_backup_does_not_hold_up_a_move(self):
        volume = self.create_clone_as_0_4()
        run(LUNA, "backup", "run", self.store / "images/pvc-web", "--to", self.repository)
        bind(volume, "shop/web")
        self.let_controller_reach({"shop/pvc-web": "shop/web"})

    def test_only_its_own_persistent_volume_moves_an_image(self):
        names = ("pvc-foreign", "pvc-released", "pvc-shared", "static")
        foreign, released, shared, static = (self.driver.create(name, **of_claim("iso", "images")) for name in names)
        os.removexattr(self.first.image(static, "images"), "user.luna.csi")
        bind(foreign, "shop/iso", driver="other.luna")
        bind(released, "shop/iso", phase="Released")
        bind(released, "shop/borrowed", name="borrowed")
        bind(shared, "images/iso")
        bind(shared, "shop/iso", name="iso-for-shop")
        bind("vms/missing", "shop/missing")
        bind(static, "shop/erp")
        self.driver.publish(shared, "vm", **Vm().launcher())
        self.driver.unpublish(shared, "vm")
        self.let_controller_reach({**{f"images/{name}": "images/iso" for name in names}, "images/static": "shop/erp"})
