"""Prints how long the calls take, and how much memory the driver needs. Both hosts and the NBD server run on this host."""

import mmap
import os
import re
import statistics
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from driver import MIB, of_claim
from hosts import ClusterTest, get, open_direct

CLAIM_BYTES = 100 << 30
CLAIMS = 1000
# The default of the provisioner.
CONCURRENT_CALLS = 100


def measure(what, call, arguments, threads=1):
    def seconds_of(argument):
        begun = time.monotonic()
        call(argument)
        return time.monotonic() - begun

    with ThreadPoolExecutor(threads) as pool:
        times = list(pool.map(seconds_of, arguments))
    print(f"{what}: {len(times)} calls, {threads} at a time, median {statistics.median(times):.3f} s, at most {max(times):.3f} s", flush=True)


class Benchmark(ClusterTest):
    def runTest(self):
        driver = self.driver
        names = [f"pvc-{number}" for number in range(CLAIMS)]
        claims = {name: of_claim(name, f"tenant-{number % 20}") for number, name in enumerate(names)}
        measure("create", lambda name: driver.create(name, CLAIM_BYTES, **claims[name]), names, CONCURRENT_CALLS)
        measure("snapshot", lambda name: driver.snapshot(f"vms/{name}", f"of-{name}"), names, 10)
        measure("list all snapshots", lambda _: self.assertEqual(len(driver.list_snapshots()[0]), CLAIMS), range(3))
        self.clone_fragmented_claim()
        # A kubelet runs at most this many pods by default.
        published = names[:110]
        measure("publish", lambda name: driver.publish(f"vms/{name}", name), published, 10)
        measure("unpublish", lambda name: driver.unpublish(f"vms/{name}", name), published, 10)
        measure("delete", lambda name: driver.delete(f"vms/{name}"), names, CONCURRENT_CALLS)
        peak_kib = int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{driver.process.pid}/status").read_text())[1])
        print(f"peak resident memory of the driver with {CLAIMS} claims: {peak_kib / 1024:.1f} MiB")

    def clone_fragmented_claim(self):
        source = self.driver.create("source", CLAIM_BYTES)
        offsets = range(0, CLAIM_BYTES, 32 * MIB)
        with mmap.mmap(-1, MIB) as buffer, open_direct(self.other_driver.publish(source, "pod"), "r+b") as device:
            buffer.write(b"x" * MIB)
            for offset in offsets:
                os.pwrite(device.fileno(), buffer, offset)
            os.fsync(device.fileno())
            what = f"clone 100 GiB with {len(offsets)} extents of 1 MiB, published on the other host"
            measure(what, lambda number: self.driver.create(f"clone-{number}", CLAIM_BYTES, source=source), range(20))
        self.other_driver.unpublish(source, "pod")
        self.assertEqual(get(self.first.image("vms/clone-19")), "x" * 4096)


unittest.main()
