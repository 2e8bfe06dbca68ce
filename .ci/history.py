#!/usr/bin/env python3
"""What CI remembers between its runs on one host: each test's time and last pass, and the times of the latest runs' steps.

    .ci/history.py FILE begin     starts the record of a run
    .ci/history.py FILE gate      adds the results of the gate, from nextest's reports
    .ci/history.py FILE report    adds the steps from target/times, and prints the slowest ones and the oldest pass

`make test-release` keeps a history of its own, and adopts the passes of CI on the same source (release.py).

Invariant: in CI, the history decides only the order of tests. Losing it fails no run, and lets no test count as passed.
"""

import json
import os
import sys
import time
from dataclasses import asdict, dataclass, field
from pathlib import Path
from xml.etree import ElementTree

import source

MAX_RUNS = 20
SLOWEST_TESTS = 20


@dataclass
class Record:
    """The latest results of one test. Runs are numbered from 1, so a `passed_in_run` of 0 means never.

    Only a pass sets `seconds`. With the time of a hang, the test would never fit into the queue again.
    `failures` has the time of the latest failure on each source, until the test passes on that same source.
    """

    seconds: float = 0
    passed_at: float = 0
    passed_in_run: int = 0
    failed_in_run: int = 0
    passed_commit: str = ""
    passed_source: str = ""
    failures: dict[str, float] = field(default_factory=dict)

    def is_failing(self) -> bool:
        """A pass clears `failed_in_run`."""
        return self.failed_in_run > 0


@dataclass
class Run:
    number: int
    commit: str
    step_seconds: dict[str, int] = field(default_factory=dict)
    has_reached_queue: bool = False
    source: str = ""


@dataclass
class History:
    """Tests are named as nextest prints them: the ID of their program, a space, and their path in it."""

    path: Path
    tests: dict[str, Record] = field(default_factory=dict)
    runs: list[Run] = field(default_factory=list)

    @classmethod
    def load(cls, path: Path) -> "History":
        try:
            stored = json.loads(path.read_text())
            tests = {name: Record(**record) for name, record in stored["tests"].items()}
            return cls(path, tests, [Run(**run) for run in stored["runs"]])
        except FileNotFoundError:
            return cls(path)
        except (ValueError, LookupError, TypeError, AttributeError) as error:
            print(f"ci: starting a new history, because {path} cannot be read: {error!r}", file=sys.stderr)
            return cls(path)

    def save(self) -> None:
        stored = {"runs": [asdict(run) for run in self.runs], "tests": {name: asdict(record) for name, record in self.tests.items()}}
        staging = self.path.with_suffix(".new")
        staging.write_text(json.dumps(stored, indent=1))
        staging.replace(self.path)

    def begin_run(self, commit: str, digest: str = "") -> None:
        number = self.runs[-1].number + 1 if self.runs else 1
        self.runs = [*self.runs, Run(number, commit, source=digest)][-MAX_RUNS:]

    def record_of(self, test: str) -> Record:
        return self.tests.setdefault(test, Record())

    def note_pass(self, test: str, seconds: float) -> None:
        run = self.runs[-1]
        failures = self.record_of(test).failures
        failures.pop(run.source, None)
        self.tests[test] = Record(round(seconds, 2), time.time(), run.number, passed_commit=run.commit, passed_source=run.source, failures=failures)

    def note_failure(self, test: str) -> None:
        self.record_of(test).failed_in_run = self.runs[-1].number
        self.record_of(test).failures[self.runs[-1].source] = time.time()

    def keep_only(self, tests: list[str]) -> None:
        """Forgets the tests that were renamed or removed, and adds new ones as never passed."""
        self.tests = {test: self.record_of(test) for test in tests}

    def add_junit_report(self, path: Path) -> None:
        for case in ElementTree.parse(path).iter("testcase"):
            test = f"{case.attrib['classname']} {case.attrib['name']}"
            seconds = float(case.get("time", 0))
            outcomes = {child.tag for child in case}
            if outcomes & {"failure", "error"}:
                self.note_failure(test)
            elif "skipped" not in outcomes:
                self.note_pass(test, seconds)

    def add_steps(self, times: Path) -> None:
        """The first line of the file is the load of the host (tests/timed.sh)."""
        for line in times.read_text().splitlines()[1:]:
            seconds, name = line.split(" ", 1)
            self.runs[-1].step_seconds[name] = int(seconds)

    def report(self) -> list[str]:
        run = self.runs[-1]
        passed = [test for test, record in self.tests.items() if record.passed_in_run == run.number]
        failed = [test for test, record in self.tests.items() if record.failed_in_run == run.number]
        failing = {test: record.failed_in_run for test, record in self.tests.items() if record.is_failing()}
        slowest = sorted(passed, key=lambda test: -self.tests[test].seconds)[:SLOWEST_TESTS]
        return [
            "== slowest tests, in seconds",
            *(f"{self.tests[test].seconds:6.0f}  {test}" for test in slowest),
            *self.describe_oldest_pass(),
            *(f"FAILED in run {number}: {test}" for test, number in failing.items()),
            f"== the times of all tests and of the last {MAX_RUNS} runs are in {self.path}",
            f"ci: {len(passed)} passed, {len(failed)} failed",
        ]

    def describe_oldest_pass(self) -> list[str]:
        lines = []
        passed = {test: record for test, record in self.tests.items() if record.passed_in_run}
        if passed:
            test, oldest = min(passed.items(), key=lambda item: (item[1].passed_in_run, item[1].passed_at))
            date = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(oldest.passed_at))
            lines.append(f"== oldest pass: in run {oldest.passed_in_run} of {self.runs[-1].number}, on {date}: {test}")
        if len(passed) < len(self.tests):
            lines.append(f"== {len(self.tests) - len(passed)} of {len(self.tests)} tests have not yet run and passed on this host")
        return lines


def main() -> None:
    if len(sys.argv) != 3 or sys.argv[2] not in ("begin", "gate", "report"):
        sys.exit("usage: .ci/history.py FILE begin|gate|report")
    history = History.load(Path(sys.argv[1]))
    match sys.argv[2]:
        case "begin":
            are_tests_changed = source.variable_that_changes_tests(os.environ) is not None
            digest = source.digest(source.Scope.CODE)
            history.begin_run(source.commit(), source.with_changed_tests(digest) if are_tests_changed else digest)
        case "gate":
            for path in Path("target/nextest").glob("*/junit.xml"):
                history.add_junit_report(path)
        case "report":
            history.add_steps(Path("target/times"))
            print("\n".join(history.report()))
    history.save()


if __name__ == "__main__":
    main()
