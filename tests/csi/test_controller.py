"""Images and snapshots."""

import json
import os
import subprocess
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import grpc
from driver import EXT4, MIB, READ_WRITE_MANY, file_system, of_claim
from hosts import LUNA, ClusterTest, get, put, run, wait_until


def repeat_while_aborted(call):
    while True:
        try:
            return call()
        except grpc.RpcError as error:
            if error.code() != grpc.StatusCode.ABORTED:
                raise


class ControllerTest(ClusterTest):
    def test_a_claim_is_a_thin_image_with_its_name_and_limit(self):
        for driver in (self.driver, self.other_driver):
            self.assertEqual(driver.create("pvc-1", (100 << 30) - 5, EXT4, iops="500", **of_claim("database")), "vms/pvc-1")
        image = self.second.image("vms/pvc-1", "shop")
        self.assertEqual(image.stat().st_size, 100 << 30)
        self.assertLess(image.stat().st_blocks * 512, image.stat().st_size / 500)
        self.assertEqual(self.first.store.stat().st_mode & 0o777, 0o700)
        self.assertIn("500 IOPS", run(LUNA, "limit", image))
        self.assertIn("(claim shop/database)", run(LUNA, "disks", self.second.mount))
        self.assertEqual(json.loads(run(LUNA, "disks", "--json", self.second.mount))["disks"][0]["claim"], "shop/database")
        command = [LUNA, "web", self.second.mount, "--listen", "127.0.0.1:8750", "--token-file", self.work / "token"]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as web:
            try:
                wait_until("the dashboard finds the claim by its name", lambda: "Claim shop/database" in self.search_dashboard("database"))
            finally:
                web.terminate()
        with self.refused("ALREADY_EXISTS"):
            self.driver.create("pvc-1", 200 << 30, EXT4, iops="500", **of_claim("database"))
        with self.refused("ALREADY_EXISTS"):
            self.driver.create("pvc-1", 100 << 30, iops="500", **of_claim("database"))
        self.assertEqual([self.driver.expand("vms/pvc-1", size) for size in (101 << 30, MIB)], [101 << 30] * 2)
        self.assertTrue(4 << 30 < self.driver.call("Controller/GetCapacity")[1][0] < 8 << 30)

    def search_dashboard(self, text):
        try:
            headers = {"Authorization": f"Bearer {(self.work / 'token').read_text().strip()}"}
            request = urllib.request.Request(f"http://127.0.0.1:8750/images?search={text}", headers=headers)
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as page:
                return page.read().decode()
        except OSError:
            return ""

    def test_snapshots_and_clones_outlive_their_sources(self):
        volume = self.driver.create("source")
        put(self.second.image(volume), "old")
        snapshot = self.driver.snapshot(volume, "before")
        put(self.second.image(volume), "new")
        clone = self.driver.create("clone", source=volume)
        with self.refused("ALREADY_EXISTS"):
            self.driver.snapshot(clone, "before")
        self.driver.delete(volume)
        self.assertEqual(self.driver.snapshot(volume, "before"), snapshot)
        self.assertEqual(self.driver.create("clone", source=volume), clone)
        restored = self.other_driver.create("restored", 32 * MIB, source=snapshot)
        self.driver.delete_snapshot(snapshot)
        self.assertEqual([get(self.first.image(clone)), get(self.first.image(restored))], ["new", "old"])
        self.assertEqual(self.first.image(restored).stat().st_size, 32 * MIB)
        self.assertEqual(self.first.files(), ["_/clone", "_/clone/disk.raw", "_/restored", "_/restored/disk.raw"])

    def test_a_page_of_snapshots_follows_even_a_deleted_one(self):
        volumes = [self.driver.create(name, **of_claim(name, namespace)) for name, namespace in (("a", "z"), ("a-b", "y"))]
        snapshots = [self.driver.snapshot(volume, f"s{number}") for volume in volumes for number in range(3)]
        page, token = self.driver.list_snapshots(4)
        self.assertEqual(page, dict.fromkeys(snapshots[:4], 16 * MIB))
        self.driver.delete_snapshot(snapshots[3])
        self.assertEqual(self.driver.list_snapshots(2, token), (dict.fromkeys(snapshots[4:], 16 * MIB), ""))
        self.assertEqual(list(self.driver.list_snapshots(source=volumes[0])[0]), snapshots[:3])
        self.assertEqual(self.driver.list_snapshots(source=volumes[1], snapshot=snapshots[0]), ({}, ""))

    def test_two_controllers_make_one_image_and_never_shrink_it(self):
        drivers = [self.driver, self.other_driver] * 3
        with ThreadPoolExecutor(len(drivers)) as pool:
            volumes = pool.map(lambda driver: repeat_while_aborted(lambda: driver.create("raced", capability=EXT4)), drivers)
            self.assertEqual(set(volumes), {"vms/raced"})
            for largest in range(30, 130, 10):
                sizes = [(largest - number) * MIB for number in range(len(drivers))]
                list(pool.map(lambda driver, size: repeat_while_aborted(lambda: driver.expand("vms/raced", size)), drivers, sizes))
                self.assertEqual(self.first.image("vms/raced").stat().st_size, largest * MIB)
        self.assertEqual(self.first.files(), ["_/raced", "_/raced/disk.raw"])

    def test_a_deleted_claim_leaves_no_scheduled_snapshot_and_no_alarm(self):
        volume = self.driver.create("protected", 64 * MIB)
        self.driver.create("remaining", 64 * MIB)
        image = self.first.image(volume)
        run(LUNA, "snapshot", image, "--name", "manual")
        (self.work / "backups").mkdir()
        run(LUNA, "backup", "init", self.work / "backups")
        run(LUNA, "protect", self.first.store, "--snapshots", "hourly=2", "--backup", self.work / "backups")
        run(LUNA, "protect", self.first.store, "--now")
        self.assertGreater(len(os.listdir(image.parent)), 2)
        self.assertIn("_/protected", run(LUNA, "protect", self.first.mount))
        self.driver.delete(volume)
        self.assertEqual(os.listdir(image.parent), ["disk.raw@manual"])
        (mention,) = [line for line in run(LUNA, "protect", self.first.mount).splitlines() if "_/protected" in line]
        self.assertRegex(mention, r"^note +kubernetes/_/protected/disk.raw is gone, but its snapshots \(1\) hold")
        (image.parent / "disk.raw@manual").unlink()
        self.assertNotIn("_/protected", run(LUNA, "protect", self.first.mount))

    def test_a_bad_request_names_its_fault_and_leaves_nothing(self):
        source = self.driver.create("source")
        for code, pattern, arguments in [
            ("INVALID_ARGUMENT", "volumeMode: Block", {"capability": file_system(READ_WRITE_MANY)}),
            ("INVALID_ARGUMENT", "only ext4", {"capability": file_system(kind="xfs")}),
            ("INVALID_ARGUMENT", "no ext4", {"capability": EXT4, "source": source}),
            ("INVALID_ARGUMENT", "not 'writer'", {"writer": "one"}),
            ("INVALID_ARGUMENT", "iops must be a whole number", {"iops": "é\n" * 9000}),
            ("INVALID_ARGUMENT", "storage class for vms", {"source": source, "volume": "other"}),
            ("INVALID_ARGUMENT", "not a valid size", {"size": (1 << 64) - 1}),
            ("OUT_OF_RANGE", "limit", {"size": (1 << 63) - 1}),
            ("OUT_OF_RANGE", "limit", {"source": source, "size": MIB, "limit": MIB}),
            ("NOT_FOUND", "does not exist", {"source": f"{source}@missing"}),
            ("UNAVAILABLE", "not mounted on .*/other; .* one of: vms", {"volume": "other"}),
        ]:
            with self.subTest(pattern), self.refused(code, pattern):
                self.driver.create("bad", **arguments)
        self.assertEqual(self.first.files(), ["_/source", "_/source/disk.raw"])

    def test_no_name_or_link_leads_out_of_the_directory(self):
        outside = self.first.mount / "outside"
        outside.mkdir()
        (outside / "disk.raw").write_text("precious")
        volume = self.driver.create("../../outside")
        self.assertRegex(self.driver.snapshot(volume, "/../../../outside/new"), r"^vms/hash_\w+@hash_\w+$")
        for parameters in ({"volume": "../mounts/vms"}, of_claim("name", "..")):
            with self.refused("INVALID_ARGUMENT"):
                self.driver.create("outside", **parameters)
        (self.first.store / "linked-namespace").symlink_to(self.first.mount)
        for name in ("vms/../../outside", f"vms/{outside}", "vms/outside", "vms/..", "vms/a\0"):
            self.driver.delete(name)
            self.driver.delete_snapshot(f"{volume}@/../{name}")
            with self.refused("NOT_FOUND"):
                self.driver.expand(name, MIB)
            with self.refused("NOT_FOUND"):
                self.driver.publish(name, "pod")
        (self.first.store / "_/linked").symlink_to(outside)
        self.first.image(volume).unlink()
        self.first.image(volume).symlink_to(outside / "disk.raw")
        for name in ("vms/linked", volume):
            with self.refused("FAILED_PRECONDITION"):
                self.driver.delete(name)
            with self.refused("FAILED_PRECONDITION"):
                self.driver.create("copy", source=name)
        with self.refused("FAILED_PRECONDITION"):
            self.driver.create("new", **of_claim("new", "linked-namespace"))
        self.assertEqual([file.read_text() for file in outside.iterdir()], ["precious"])
