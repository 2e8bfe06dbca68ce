#!/usr/bin/env python3
"""Runs the tests outside the gate, in the order of order.py, for as long as time allows.

    .ci/run_queue.py HISTORY END STOP     the times are in seconds since the epoch

No test starts that would end after END if it took as long as last time, and those that still run at STOP are killed. Nextest cannot
decide that, so each test gets a nextest of its own, and this program applies the thread counts and groups of .config/nextest.toml.

Invariant: each test passes, fails, or is named under NOT RUN. Only a failure fails the run.
"""

import subprocess
import sys
import time
import tomllib
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from history import History
from order import Test, expected_seconds, in_order, near_prefixes

NEXTEST = "tests/nextest.sh"
LOGS = Path("target/queue")
POLL_SECONDS = 0.1


def output_of(*command: str) -> list[str]:
    return subprocess.check_output(command, text=True, timeout=120).splitlines()


@dataclass(frozen=True)
class Capacity:
    threads: int
    threads_of_group: dict[str, int]


def load_tests(end: float, listing: str = "outside-gate") -> tuple[list[Test], Capacity]:
    """`listing` is a subcommand of tests/nextest.sh. As in nextest, the first override that sets a value counts."""
    config = tomllib.loads(Path(".config/nextest.toml").read_text())
    threads = int(output_of(NEXTEST, "threads")[0])
    settings: dict[str, dict[str, str]] = {test: {} for test in output_of(NEXTEST, listing)}
    for override in config["profile"]["default"]["overrides"]:
        # Each listing takes a moment, and the settings no longer matter once no test can start.
        if time.monotonic() >= end:
            break
        for test in output_of(NEXTEST, listing, override["filter"]):
            settings[test] = override | settings[test]
    tests = []
    for test, values in settings.items():
        required = values.get("threads-required", 1)
        required = threads if required == "num-test-threads" else min(int(required), threads)
        tests.append(Test(test, required, values.get("test-group")))
    return tests, Capacity(threads, {name: group["max-threads"] for name, group in config["test-groups"].items()})


def changed_files(history: History) -> list[str]:
    """Compares the tree with the last commit whose queue has run on this host, or else with the parent commit."""
    tested = [run.commit for run in history.runs[:-1] if run.has_reached_queue]
    for base in [*tested[-1:], "HEAD^"]:
        diff = subprocess.run(["git", "diff", "--name-only", "--no-renames", base, "--"], capture_output=True, text=True, check=False)
        if diff.returncode == 0:
            return diff.stdout.splitlines()
    return []


@dataclass
class Job:
    test: Test
    process: subprocess.Popen[bytes]
    log: Path
    started: float

    def seconds(self) -> float:
        return time.monotonic() - self.started


@dataclass
class Queue:
    waiting: list[Test]
    capacity: Capacity
    history: History
    running: list[Job] = field(default_factory=list)
    has_failure: bool = False
    before_results: Callable[[], None] = lambda: None

    def next_test(self, seconds_left: float) -> Test | None:
        """A test that lacks threads is not overtaken, because smaller ones could otherwise keep it waiting forever."""
        free_threads = self.capacity.threads - sum(job.test.threads for job in self.running)
        for test in self.waiting:
            if expected_seconds(test, self.history) <= seconds_left and self.has_room_in_group(test):
                return test if test.threads <= free_threads else None
        return None

    def has_room_in_group(self, test: Test) -> bool:
        if test.group is None:
            return True
        in_group = [job.test.threads for job in self.running if job.test.group == test.group]
        return not in_group or sum(in_group) + test.threads <= self.capacity.threads_of_group[test.group]

    def start(self, test: Test) -> None:
        self.waiting.remove(test)
        log = LOGS / f"{test.name}.log"
        selection = f"binary_id(={test.program}) and test(={test.name})"
        # When nextest dies, tests/contain.sh removes the test's processes and mounts.
        command = ["setpriv", "--pdeathsig", "KILL", NEXTEST, "run", "--run-ignored", "all", "-E", selection]
        with log.open("wb") as output:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        self.running.append(Job(test, process, log, time.monotonic()))

    def collect_results(self) -> None:
        for job in [job for job in self.running if job.process.poll() is not None]:
            self.before_results()
            self.running.remove(job)
            if job.process.returncode == 0:
                print(f"PASS [{job.seconds():7.1f}s] {job.test.id}", flush=True)
                self.history.note_pass(job.test.id, job.seconds())
            else:
                print(f"FAIL [{job.seconds():7.1f}s] {job.test.id}\n{job.log.read_text(errors='replace')}", flush=True)
                self.history.note_failure(job.test.id)
                self.has_failure = True
            self.history.save()

    def run(self, end: float, stop: float) -> None:
        """The times are those of the monotonic clock."""
        try:
            while time.monotonic() < stop:
                while test := self.next_test(end - time.monotonic()):
                    self.start(test)
                if not self.running:
                    return
                time.sleep(POLL_SECONDS)
                self.collect_results()
        finally:
            for job in self.running:
                job.process.kill()

    def name_tests_not_run(self) -> None:
        names = [job.test.name for job in self.running] + sorted(test.name for test in self.waiting)
        if not names:
            return
        (LOGS / "not-run").write_text("".join(f"{name}\n" for name in names))
        print(f"== NOT RUN: {len(names)} tests, which the next run on this host takes by the age of their last pass")
        for job in self.running:
            print(f"{job.test.name} (cut off after {job.seconds():.0f} s)")
        for name in names[len(self.running) :]:
            print(name)
        print(f"== to run them: cd {Path.cwd()} && {NEXTEST} listed {LOGS}/not-run")


def main() -> None:
    if len(sys.argv) != 4:
        sys.exit("usage: .ci/run_queue.py HISTORY END STOP")
    end, stop = (float(moment) - time.time() + time.monotonic() for moment in sys.argv[2:])
    history = History.load(Path(sys.argv[1]))
    tests, capacity = load_tests(end)
    if not tests:
        sys.exit(f"ci: '{NEXTEST} outside-gate' lists no tests")
    near = near_prefixes(changed_files(history), Path("tests/near").read_text())
    run = history.runs[-1]
    run.has_reached_queue = True
    in_gate = [test for test, record in history.tests.items() if record.passed_in_run == run.number]
    history.keep_only(in_gate + [test.id for test in tests])
    history.save()

    print(f"== queue: {len(tests)} tests; near the changes: {' '.join(near) or 'none'}", flush=True)
    LOGS.mkdir(parents=True, exist_ok=True)
    thread_seconds = capacity.threads * (end - time.monotonic())
    queue = Queue(in_order(tests, history, near, int(run.commit[:7], 16), thread_seconds), capacity, history)
    queue.run(end, stop)
    queue.name_tests_not_run()
    sys.exit(1 if queue.has_failure else 0)


if __name__ == "__main__":
    main()
