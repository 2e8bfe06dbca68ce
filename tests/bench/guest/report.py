#!/usr/bin/env python3
"""Turns the console output of the benchmark guest into tables.

    report.py CONSOLE

The guest's clock counts one nanosecond per instruction. Each figure is from the median round. Rounds that took much longer than the
fastest one are listed with the threads that used the extra time.
"""

import json
import re
import sys
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass

SUBJECTS = {"bare": "bare LUN", "file": "Luna file", "attached": "Luna attached", "ocfs2": "OCFS2", "gfs2": "GFS2"}
ROWS = {
    "read-32": "read, depth 32",
    "overwrite-32": "overwrite, depth 32",
    "thin-32": "write to a thin image, depth 32",
    "snapshot-32": "write after a snapshot, depth 32",
    "read-1": "read, depth 1",
    "overwrite-1": "overwrite, depth 1",
}
MAX_SPREAD = 1.05
DAEMON = "Luna's daemon"
IDLE = "idle"
LOAD = "load-job"
TRANSPORT = "NVMe/TCP workers"


@dataclass
class Sample:
    """All figures are per I/O."""

    elapsed_ns: float
    ns_by_consumer: Counter
    switches: float

    @property
    def instructions(self) -> float:
        return self.elapsed_ns - self.ns_by_consumer[IDLE]


def parse_sample(text: str, daemon_pid: int) -> Sample:
    figures = json.loads(text)
    ios = figures["ios"]
    sample = Sample(figures["elapsed_ns"] / ios, Counter(), 0)
    # The main thread of the load generator runs only outside the measured time.
    for thread in (thread for thread in figures["threads"] if thread["name"] != "load"):
        # The host and the target share their kernel workers, whose names change with each work item.
        name = TRANSPORT if re.match(r"kworker/\d+:\d+H", thread["name"]) else thread["name"]
        sample.ns_by_consumer[DAEMON if thread["pid"] == daemon_pid else name] += thread["cpu_ns"] / ios
        sample.switches += thread["switches"] / ios
    sample.ns_by_consumer[IDLE] = max(0, sample.elapsed_ns - sample.ns_by_consumer.total())
    return sample


class Report:
    def __init__(self, lines: list[str]):
        self.kernel = None
        self.samples = defaultdict(list)
        daemon_pid = 0
        for line in lines:
            match line.split(maxsplit=3):
                case ["daemon", pid]:
                    daemon_pid = int(pid)
                case ["sample", subject, row, text]:
                    self.samples[subject, row].append(parse_sample(text, daemon_pid))
                case ["finished", kernel]:
                    self.kernel = kernel

    def median(self, subject: str, row: str) -> Sample | None:
        samples = sorted(self.samples.get((subject, row), []), key=lambda sample: sample.elapsed_ns)
        return samples[(len(samples) - 1) // 2] if samples else None

    def print_table(self, title: str, subjects: list[str], cell: Callable[[Sample, Sample], str]) -> None:
        """`cell` gets the sample of the subject and that of the bare LUN."""
        subjects = [subject for subject in subjects if self.median(subject, "read-32")]
        print(f"| {title} | {' | '.join(SUBJECTS[subject] for subject in subjects)} |")
        print("|---" * (len(subjects) + 1) + "|")
        for row, row_title in ROWS.items():
            bare = self.median("bare", row) or self.median("bare", "overwrite-32")
            samples = [self.median(subject, row) for subject in subjects]
            print(f"| {row_title} | {' | '.join(cell(sample, bare) if sample else '-' for sample in samples)} |")
        print()

    def print_consumers(self) -> None:
        """Shows where the time went even if all rounds of a boot are equally slow."""
        expected = [DAEMON, LOAD, TRANSPORT, IDLE]
        print(f"| Luna file, ns per I/O | {' | '.join(expected)} | other threads | the busiest of them |")
        print("|---" * (len(expected) + 3) + "|")
        for row, row_title in ROWS.items():
            others = self.median("file", row).ns_by_consumer.copy()
            cells = [f"{others.pop(name, 0):,.0f}" for name in expected]
            print(f"| {row_title} | {' | '.join(cells)} | {others.total():,.0f} | {max(others, key=others.get, default='-')} |")
        print()

    def print_slow_rounds(self) -> None:
        for (subject, row), samples in self.samples.items():
            fastest = min(samples, key=lambda sample: sample.elapsed_ns)
            for number, sample in enumerate(samples, 1):
                factor = sample.elapsed_ns / fastest.elapsed_ns
                if factor > MAX_SPREAD:
                    extra = (sample.ns_by_consumer - fastest.ns_by_consumer).most_common(2)
                    causes = ", ".join(f"{name} +{ns:,.0f}" for name, ns in extra)
                    print(f"- {SUBJECTS[subject]}, {ROWS[row]}: round {number} took {factor:.2f} times the fastest ({causes})")


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    with open(sys.argv[1], encoding="utf-8", errors="replace") as file:
        lines = file.read().splitlines()
    report = Report(lines)
    if not report.kernel:
        messages = [line for line in lines if not line.startswith("sample ")]
        sys.exit("\n".join([*messages[-10:], f"report.py: the guest did not finish; see {sys.argv[1]}"]))
    print(f"4 KiB random I/O on NVMe/TCP with Linux {report.kernel}. The host and the target share one emulated core.\n")
    everything = list(SUBJECTS)
    report.print_table("IOPS relative to the bare LUN", everything[1:], lambda sample, bare: f"{bare.elapsed_ns / sample.elapsed_ns:.2f}")
    report.print_table("instructions per I/O", everything, lambda sample, _: f"{sample.instructions:,.0f}")
    report.print_table("context switches per I/O", everything, lambda sample, _: f"{sample.switches:.2f}")
    report.print_consumers()
    report.print_slow_rounds()


if __name__ == "__main__":
    main()
