"""Writes the golden claims of one release, with its daemon and its driver. test_golden.py opens them.

The directory gets lun.xz, and claims.json with the IDs and with the holders that the driver has given to the daemon.
"""

import json
import lzma
import sys
import unittest
from pathlib import Path

import api_server
from driver import (
    EXT4,
    READ_WRITE_MANY,
    READ_WRITE_ONCE,
    READ_WRITE_ONCE_POD,
    block,
    of_claim,
)
from hosts import ClusterTest, put

OUTPUT = Path(__file__).parent.parent / "golden/csi" / sys.argv.pop()
# The access mode, the parameter "writers", whether the pod only reads, and the lock that this leads to.
USES = [
    (READ_WRITE_MANY, "one", False, "exclusive"),
    (READ_WRITE_MANY, "one", True, "read"),
    (READ_WRITE_MANY, "many", False, "shared"),
    (READ_WRITE_ONCE, "many", False, "exclusive"),
    (READ_WRITE_ONCE_POD, "many", False, "exclusive"),
]
VM_LABELS = {"kubevirt.io/created-by": "vm"}


class Maker(ClusterTest):
    lun_size = "256M"

    def setUp(self):
        OUTPUT.mkdir(parents=True)
        self.addCleanup(api_server.start().shutdown)
        super().setUp()

    def record_holder(self, volume, mode, writers, read_only, lock, labels=VM_LABELS):
        context = {**api_server.new_pod("web-0", labels=labels), "writers": writers}
        self.driver.publish(volume, "pod", block(mode), read_only, **context)
        [disk] = self.first.status()["disks"]
        self.driver.unpublish(volume, "pod")
        pod = api_server.pods["web-0"]
        return {"mode": mode, "read_only": read_only, "context": context, "pod": pod, "lock": lock, "holder": disk["holder"]}

    def write(self, volume, text):
        put(self.driver.publish(volume, "pod"), text)
        self.driver.unpublish(volume, "pod")

    def test_make(self):
        disk = self.driver.create("pvc-disk", iops="500", **of_claim("disk"))
        self.write(disk, "before the snapshot")
        snapshot = self.driver.snapshot(disk, "snapshot-1")
        self.write(disk, "after the snapshot")
        clone = self.driver.create("pvc-clone", source=snapshot, **of_claim("clone", "test"))
        files = self.driver.create("pvc-files", capability=EXT4, **of_claim("files"))
        (self.driver.publish(files, "pod", EXT4) / "file").write_text("on ext4")
        self.driver.unpublish(files, "pod")
        holders = [self.record_holder(disk, *use) for use in USES]
        holders.append(self.record_holder(disk, *USES[0], labels={}))
        # CDI makes a clone under such a claim.
        in_transit = self.driver.create("pvc-in-transit", source=snapshot, **of_claim("tmp-pvc-1", "templates"))
        claims = {"disk": disk, "snapshot": snapshot, "clone": clone, "files": files, "in_transit": in_transit, "holders": holders}
        (OUTPUT / "claims.json").write_text(json.dumps(claims, indent=2) + "\n")
        for host in (self.first, self.second):
            host.unmount()
        (OUTPUT / "lun.xz").write_bytes(lzma.compress((self.work / "lun.img").read_bytes(), preset=1))
        for host in (self.first, self.second):
            host.start_daemon()


unittest.main()
