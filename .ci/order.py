"""The order of the queue: tests that have failed, then those near the changes, then those that passed longest ago.

Invariant: the tests near the changes get only a share of the time. Otherwise, a series of commits to one directory would keep all other
tests from ever running.
"""

import re
import zlib
from collections.abc import Iterable
from dataclasses import dataclass

from history import History

# Nine of ten tests are faster.
UNKNOWN_TEST_SECONDS = 180
NEAR_SHARE = 0.2


@dataclass(frozen=True)
class Test:
    """`threads` and `group` are the test's settings in .config/nextest.toml."""

    id: str
    threads: int = 1
    group: str | None = None

    @property
    def program(self) -> str:
        return self.id.split(" ")[0]

    @property
    def name(self) -> str:
        return self.id.split(" ")[1]


def expected_seconds(test: Test, history: History) -> float:
    return history.record_of(test.id).seconds or UNKNOWN_TEST_SECONDS


def near_prefixes(changed_files: Iterable[str], table: str) -> tuple[str, ...]:
    """Returns how the names of the tests near these files begin. `table` is the content of tests/near."""
    rows = [line.split() for line in table.splitlines() if line and not line.startswith("#")]
    prefixes = set()
    for file in changed_files:
        if module := re.match(r"tests/tests/all/(\w+)", file):
            prefixes.add(f"{module[1]}::")
        for directory, *names in rows:
            if file.startswith(directory):
                prefixes.update(names)
    return tuple(sorted(prefixes))


def in_order(tests: list[Test], history: History, near: tuple[str, ...], sample: int, thread_seconds: float) -> list[Test]:
    """`sample` chooses the place to start among tests that have never passed. `thread_seconds` is the capacity of the queue."""
    # The checksum mixes the modules, so that tests that wait run beside tests that compute.
    ring = sorted(tests, key=lambda test: zlib.crc32(test.id.encode()))
    start = sample % max(len(ring), 1)
    by_age = sorted(ring[start:] + ring[:start], key=lambda test: history.record_of(test.id).passed_at)
    first = [test for test in by_age if history.record_of(test.id).is_failing()]
    allowance = NEAR_SHARE * thread_seconds
    for test in by_age:
        cost = test.threads * expected_seconds(test, history)
        if test.name.startswith(near) and cost <= allowance and test not in first:
            first.append(test)
            allowance -= cost
    return first + [test for test in by_age if test not in first]
