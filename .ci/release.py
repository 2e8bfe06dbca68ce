#!/usr/bin/env python3
"""Runs every test that has a fixed length, as `make test-release`, and continues where an earlier run has stopped.

A *check* is a step, which passes or fails as a whole, or one test of a suite. The checks that have failed or never run come first, and
then those that have passed only on an older source. A failure stops nothing, so that one run shows all failures.

Invariant: the exit status is 0 only if every check has passed on this source (source.py), and has not failed since.
"""

import argparse
import math
import os
import re
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from pathlib import Path

import source
from history import History, Record
from order import Test, in_order
from run_queue import LOGS, Capacity, Queue, load_tests
from source import Scope

HISTORY = Path("target/test-release.json")
HISTORY_OF_CI = Path("/var/cache/luna-ci/history.json")
MAKE = "make --no-print-directory"
BUILD = f"{MAKE} setup-test built"
BUILD_WITH_PREVIOUS_RELEASE = f"{BUILD} packages && tests/earlier.sh"
TESTS_OF_THE_MANUAL = "tests/nextest.sh run -E 'test(/^(docs|tidy)::/) or test(the_generated_pages_are_current)'"
MAX_LISTED_CHECKS = 40


class State(Enum):
    PASSED = "passed"
    PASSED_EARLIER = "passed on an older source"
    FAILED = "failed"
    NOT_RUN = "not run"


class Gate(Enum):
    """How a step relates to CI's gate, whose tests belong to no suite."""

    UNRELATED = auto()
    SAME_TESTS_OTHER_BUILD = auto()
    INCLUDES_THE_STEP = auto()


@dataclass(frozen=True)
class Step:
    name: str
    command: str
    scope: Scope = Scope.CODE
    gate: Gate = Gate.UNRELATED


@dataclass(frozen=True)
class Suite:
    """`listing` is the subcommand of tests/nextest.sh that prints the tests, and `preparation` provides what they need."""

    name: str
    listing: str
    preparation: str


PARTS: list[Step | Suite] = [
    Step("linters and rustdoc", f"{MAKE} --assume-old=book doc"),
    Step("manual", f"{BUILD} book && {TESTS_OF_THE_MANUAL}", Scope.CODE_AND_DOCS),
    # This alone tries the unoptimized build, which a first `make demo` runs.
    Step("make test", f"{MAKE} test", gate=Gate.SAME_TESTS_OTHER_BUILD),
    Step("unit and safety tests", f"{BUILD_WITH_PREVIOUS_RELEASE} && {MAKE} safety", gate=Gate.INCLUDES_THE_STEP),
    Suite("other tests", "outside-gate", BUILD_WITH_PREVIOUS_RELEASE),
    Suite("slow tests", "for-release", f"{BUILD_WITH_PREVIOUS_RELEASE} && {MAKE} setup-exports setup-older-libvirt"),
    Step("Kubernetes", f"{MAKE} test-kubernetes"),
    Step("large models", f"{MAKE} model-large"),
    Step("Debian packages", f"{MAKE} deb"),
    Step("long iSCSI cases", f"{MAKE} san SAN_GUESTS=san"),
    Step("long NVMe cases", f"{MAKE} san SAN_GUESTS=nvme"),
    Step("archive and RPMs", f"{MAKE} test-dist"),
    Step("old kernel", f"{MAKE} test-old-kernel"),
    Step("Xen", f"{MAKE} test-xen"),
    Step("first day on emulated hosts", f"{MAKE} test-first-day"),
    # The measurements also check their own setup.
    Step("measurements", f"{MAKE} bench-micro bench-san"),
]


def state_of(record: Record, digest: str) -> State:
    if record.is_failing():
        return State.FAILED
    if not record.passed_in_run:
        return State.NOT_RUN
    return State.PASSED if record.passed_source == digest else State.PASSED_EARLIER


def succeeds(command: str) -> bool:
    # The descriptors of make's job server must stay open.
    return subprocess.run(command, shell=True, stdin=subprocess.DEVNULL, close_fds=False, check=False).returncode == 0


class SourceHasChanged(Exception):
    """Later results would be recorded for a source that they have not tested."""


@dataclass
class Qualification:
    parts: list[Step | Suite]
    history: History
    # A report may be printed beside a run, whose results it must not overwrite.
    is_report_only: bool = False
    digests: dict[Scope, str] = field(default_factory=lambda: {scope: source.digest(scope) for scope in Scope})
    suites: dict[Suite, tuple[list[Test], Capacity]] = field(default_factory=dict)

    def list_tests(self) -> None:
        for part in self.parts:
            if isinstance(part, Suite):
                self.suites[part] = load_tests(math.inf, part.listing)

    def states(self, part: Step | Suite) -> dict[str, State]:
        """A suite whose tests are unknown, because they could not be built, counts as one check."""
        if isinstance(part, Step):
            return {part.name: state_of(self.history.record_of(part.name), self.digests[part.scope])}
        if part not in self.suites:
            return {part.name: State.NOT_RUN}
        tests, _ = self.suites[part]
        return {test.id: state_of(self.history.record_of(test.id), self.digests[Scope.CODE]) for test in tests}

    def adopt_results(self, ci: History) -> None:
        """Takes what CI has found on this source. A failure there counts until the check has passed here afterwards."""
        digest = self.digests[Scope.CODE]
        steps = [part for part in self.parts if isinstance(part, Step)]
        steps_of_gate = [step.name for step in steps if step.gate is not Gate.UNRELATED]
        checks = self.all_states()
        for test, theirs in ci.tests.items():
            failed_at = max(theirs.failures.get(name, 0) for name in (digest, source.with_changed_tests(digest)))
            if failed_at:
                for check in [test] if test in checks else steps_of_gate:
                    self.adopt_failure(check, failed_at)
            elif test in checks and state_of(theirs, digest) is State.PASSED:
                self.adopt_pass(test, theirs.seconds)
        if any(run.has_reached_queue and run.source == digest for run in ci.runs):
            for step in steps:
                if step.gate is Gate.INCLUDES_THE_STEP:
                    self.adopt_pass(step.name, 0)
        if not self.is_report_only:
            self.history.save()

    def adopt_failure(self, check: str, failed_at: float) -> None:
        ours = self.history.record_of(check)
        has_passed_since = state_of(ours, self.digests[Scope.CODE]) is State.PASSED and ours.passed_at > failed_at
        if not has_passed_since:
            self.history.note_failure(check)

    def adopt_pass(self, check: str, seconds: float) -> None:
        """Replaces only the result of another source."""
        digest = self.digests[Scope.CODE]
        ours = self.history.record_of(check)
        if digest not in ours.failures and state_of(ours, digest) is not State.PASSED:
            self.history.note_pass(check, seconds)

    def run(self, selection: re.Pattern[str]) -> None:
        os.environ["LUNA_RETRIED"] = str(self.log_of_retries(self.digests[Scope.CODE]))
        for wanted in ({State.FAILED, State.NOT_RUN}, {State.PASSED_EARLIER}):
            for part in self.parts:
                states = self.states(part)
                due = {check for check in states if states[check] in wanted and selection.search(f"{part.name}: {check}")}
                if not due:
                    continue
                self.check_source()
                if isinstance(part, Step):
                    self.run_step(part)
                elif part in self.suites:
                    self.run_suite(part, due)

    def check_source(self) -> None:
        if source.digest(Scope.CODE) != self.digests[Scope.CODE]:
            raise SourceHasChanged

    def run_step(self, step: Step) -> None:
        print(f"== {step.name}", flush=True)
        digest = source.digest(step.scope)
        started = time.monotonic()
        has_passed = succeeds(step.command)
        self.check_source()
        if has_passed:
            self.history.note_pass(step.name, time.monotonic() - started)
            self.history.record_of(step.name).passed_source = digest
            self.digests[step.scope] = digest
        else:
            self.history.note_failure(step.name)
        self.history.save()

    def run_suite(self, suite: Suite, due: set[str]) -> None:
        print(f"== {suite.name}: {len(due)} to run", flush=True)
        if not succeeds(suite.preparation):
            print(f"test-release: the {suite.name} cannot run, because this has failed: {suite.preparation}", file=sys.stderr)
            return
        self.check_source()
        tests, capacity = self.suites[suite]
        LOGS.mkdir(parents=True, exist_ok=True)
        waiting = in_order([test for test in tests if test.id in due], self.history, near=(), sample=0, thread_seconds=0)
        Queue(waiting, capacity, self.history, before_results=self.check_source).run(math.inf, math.inf)

    def all_states(self) -> dict[str, State]:
        return {check: state for part in self.parts for check, state in self.states(part).items()}

    def table(self) -> list[str]:
        counts = {part.name: Counter(self.states(part).values()) for part in self.parts}
        counts["total"] = Counter(self.all_states().values())
        width = max(map(len, counts))
        lines = ["  ".join([" " * width, *(state.value for state in State)])]
        for name, count in counts.items():
            lines.append("  ".join([name.ljust(width), *(str(count[state] or "-").rjust(len(state.value)) for state in State)]))
        return lines

    def checks_in(self, state: State) -> list[str]:
        checks = [check for check, actual in self.all_states().items() if actual is state]
        if state is State.PASSED_EARLIER:
            checks = [f"{check} (at {self.history.record_of(check).passed_commit[:8]})" for check in checks]
        if state is not State.FAILED and len(checks) > MAX_LISTED_CHECKS:
            checks[MAX_LISTED_CHECKS:] = [f"and {len(checks) - MAX_LISTED_CHECKS} more"]
        return [f"{state.value.upper()}: {check}" for check in checks]

    def log_of_retries(self, digest: str) -> Path:
        """tests/san/case.sh appends to it. A pass outlives the run, and so must the retries that it has needed."""
        return self.history.path.absolute().with_suffix(f".{digest}.retried")

    def retries(self) -> list[str]:
        """Those of this run's source, and of every source whose passes are in the table."""
        sources = {self.history.runs[-1].source, *(self.history.record_of(check).passed_source for check in self.all_states())}
        logs = [self.log_of_retries(digest) for digest in sorted(sources)]
        lines = [line for log in logs if log.exists() for line in log.read_text(errors="replace").splitlines()]
        return ["== RETRIED: check whether Luna has caused these failures of a guest kernel", *lines] if lines else []

    def report(self) -> list[str]:
        return [
            *self.retries(),
            *self.checks_in(State.PASSED_EARLIER),
            *self.checks_in(State.NOT_RUN),
            *self.checks_in(State.FAILED),
            f"== make test-release at {source.commit()[:8]}; the results are in {self.history.path}",
            *self.table(),
        ]

    def is_complete(self) -> bool:
        return set(self.all_states().values()) == {State.PASSED}


def make_hides_failures(flags: str) -> bool:
    """With -n, -i, -q or -t, which the steps would inherit, make reports a success without one. MAKEFLAGS begins with its one-letter options."""
    letters = flags.split(" ")[0]
    return letters.isalpha() and bool(set(letters) & set("niqt"))


def load_history(path: Path, environment: Mapping[str, str]) -> History:
    if variable := source.variable_that_changes_tests(environment):
        print(f"test-release: {variable} is set, so this run starts from the beginning, and cannot be continued")
        return History(Path(tempfile.mkdtemp(prefix="luna-test-release.")) / path.name)
    path.parent.mkdir(parents=True, exist_ok=True)
    return History.load(path)


def load_history_of_ci(path: Path, environment: Mapping[str, str]) -> History:
    """A run of changed tests cannot use the results of the unchanged ones."""
    return History(path) if source.variable_that_changes_tests(environment) else History.load(path)


def main() -> None:
    parser = argparse.ArgumentParser(prog="make test-release RELEASE='...'", description="Runs the checks that have not passed on this source.")
    parser.add_argument("--only", type=re.compile, default=re.compile(""), metavar="REGEX", help="run only the steps and tests that match")
    parser.add_argument("--report", action="store_true", help="run nothing, and only print the table")
    parser.add_argument("--history", type=Path, default=HISTORY, metavar="FILE", help="where the results are kept (default: %(default)s)")
    options = parser.parse_args()
    if make_hides_failures(os.environ.get("MAKEFLAGS", "")):
        parser.error("make's options -n, -i, -q and -t would record steps as passed; use RELEASE=--report to see what is left")
    qualification = Qualification(PARTS, load_history(options.history, os.environ), is_report_only=options.report)
    qualification.history.begin_run(source.commit(), qualification.digests[Scope.CODE])
    try:
        if succeeds(BUILD):
            qualification.list_tests()
            qualification.adopt_results(load_history_of_ci(HISTORY_OF_CI, os.environ))
        if not options.report:
            print("test-release: a whole run takes most of a working day on two cores; after an interruption, the same command continues it")
            qualification.run(options.only)
            # CI may have finished a run in the meantime.
            if qualification.suites:
                qualification.adopt_results(load_history_of_ci(HISTORY_OF_CI, os.environ))
    except KeyboardInterrupt:
        print("test-release: interrupted; run the same command to continue", file=sys.stderr)
    except SourceHasChanged:
        print("test-release: stopped, because the source has changed during the run; run the same command again", file=sys.stderr)
    qualification.digests = {scope: source.digest(scope) for scope in Scope}
    print("\n".join(qualification.report()))
    sys.exit(0 if qualification.is_complete() else 1)


if __name__ == "__main__":
    main()
