#!/usr/bin/env python3
"""Turns the console output of the benchmark guest into tables.

    report.py CONSOLE

The guest's clock counts one nanosecond per instruction, and its LUN takes 1 ms per request. Each figure is the median of the rounds.
"""

import json
import statistics
import sys
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass

SUBJECTS = {"lv": "LV", "lv-qcow2": "qcow2 on LV", "ocfs2": "OCFS2", "gfs2": "GFS2", "luna": "Luna", "luna-qcow2": "qcow2 on Luna"}
INSTRUCTION_ROWS = {
    "read-4k-1": "4 KiB read, depth 1",
    "write-4k-1": "4 KiB overwrite, depth 1",
    "read-4k-32": "4 KiB read, depth 32",
    "write-4k-32": "4 KiB overwrite, depth 32",
    "thin-4k-32": "4 KiB write to a thin image, depth 32",
    "snapshot-4k-32": "4 KiB write after a snapshot, depth 32",
    "read-64k": "64 KiB read",
    "write-64k": "64 KiB overwrite",
    "thin-64k": "64 KiB write to a thin image",
    "snapshot-64k": "64 KiB write after a snapshot",
    "read-1m": "1 MiB read",
    "write-1m": "1 MiB overwrite",
    "thin-1m": "1 MiB write to a thin image",
    "snapshot-1m": "1 MiB write after a snapshot",
    "commit": "overwrite and flush",
    "large-write": "100 GiB: 4 KiB write after a snapshot, depth 32",
}
# The key is the row and the index of its stream.
LATENCY_ROWS = {
    ("read-4k-1", 0): "4 KiB read",
    ("write-4k-1", 0): "4 KiB overwrite",
    ("commit", 0): "overwrite and flush",
    ("commit-8", 0): "the same, 8 writers",
    ("thin-commit-seq", 0): "thin image: sequential write and flush",
    ("thin-commit-rand", 0): "thin image: random write and flush",
    ("thin-commit-8", 0): "the same, 8 writers",
    ("thin-unaligned", 0): "thin image: unaligned write, 8 writers",
    ("snapshot-commit-seq", 0): "after a snapshot: sequential write and flush",
    ("snapshot-commit-512", 0): "the same with 512 bytes",
    ("snapshot-commit-rand", 0): "after a snapshot: random write and flush",
    ("snapshot-commit-8", 0): "the same, 8 writers",
    ("snapshot-unaligned", 0): "after a snapshot: unaligned write, 8 writers",
    ("snapshot-unaligned", 1): "a read beside them",
    ("database", 0): "database: commit",
    ("database", 2): "database: read",
    ("snapshot-database", 0): "database after a snapshot: commit",
    ("snapshot-database", 1): "database after a snapshot: write",
    ("snapshot-database", 2): "database after a snapshot: read",
    ("zero-1m", 0): "zeroing 1 MiB",
    ("discard-64k", 0): "discard of 64 KiB",
    ("discard-1m-8", 0): "discard of 1 MiB, depth 8",
    ("discard-beside", 1): "a write beside discards",
    ("convert", 0): "`qemu-img convert` of 32 MiB",
    ("copy", 0): "`cp` of that image",
    ("delete", 0): "`rm` of the copy",
    ("large-log", 0): "100 GiB: sequential write and flush",
    ("large-commit", 0): "100 GiB: random write and flush",
    ("large-database", 0): "100 GiB, database: commit",
    ("large-database", 1): "100 GiB, database: write",
}


@dataclass
class Sample:
    """The figures of one operation."""

    cpu_ns: int
    latencies_ns: list[int]


class Report:
    def __init__(self, lines: list[str]):
        self.kernel: str | None = None
        self.samples: dict[tuple[str, str], list[Sample]] = defaultdict(list)
        for line in lines:
            match line.split(maxsplit=3):
                case ["sample", subject, row, text]:
                    self.samples[subject, row].append(Sample(**json.loads(text)))
                case ["finished", kernel]:
                    self.kernel = kernel
        self.subjects = [subject for subject in SUBJECTS if any(subject == sampled for sampled, _ in self.samples)]

    def print_header(self, title: str) -> None:
        print(f"\n| {title} | {' | '.join(SUBJECTS[subject] for subject in self.subjects)} |")
        print("|---" * (len(self.subjects) + 1) + "|")

    def print_row(self, title: str, row: str, figure: Callable[[Sample], float]) -> None:
        def cell(samples: list[Sample] | None) -> str:
            if not samples:
                return "-"
            median = statistics.median(map(figure, samples))
            return f"{median:,.{0 if median >= 100 else 1 if median >= 10 else 2}f}"

        samples = [self.samples.get((subject, row)) for subject in self.subjects]
        if any(samples):
            print(f"| {title} | {' | '.join(map(cell, samples))} |")


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    with open(sys.argv[1], encoding="utf-8", errors="replace") as file:
        lines = file.read().splitlines()
    report = Report(lines)
    if not report.kernel:
        messages = [line for line in lines if not line.startswith("sample ")]
        sys.exit("\n".join([*messages[-10:], f"report.py: the guest did not finish; see {sys.argv[1]}"]))
    print(f"Behind QEMU on dm-multipath, with Linux {report.kernel}, one emulated core, and a LUN with 1 ms of latency.")
    report.print_header("thousands of instructions")
    for row, title in INSTRUCTION_ROWS.items():
        report.print_row(title, row, lambda sample: sample.cpu_ns / 1e3)
    report.print_header("mean latency, ms")
    for (row, stream), title in LATENCY_ROWS.items():
        report.print_row(title, row, lambda sample, stream=stream: sample.latencies_ns[stream] / 1e6)


if __name__ == "__main__":
    main()
