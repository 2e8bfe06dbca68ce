"""Names the content of the working tree, so that a pass can be tied to the source that it has tested.

Invariant: the digest depends on the names, modes and contents of the files, but not on the commit or on the directory of the tree.
"""

import hashlib
import os
import subprocess
from collections.abc import Mapping
from enum import Enum, auto
from pathlib import Path

# The conformance suites are compiled with the first page's list of deviations (tests/src/deviations.rs), and the recipes are scripts of tests.
PAGES_THAT_ARE_CODE = ("docs/internals/conformance.md", "tests/recipes/")
# With other variables of these families, tests skip themselves, try another binary or kernel, or take fewer seeds or shorter faults.
TEST_VARIABLE_PREFIXES = ("LUNA_", "SAN_", "BENCH_SAN", "OLD_KERNEL")
HARMLESS_VARIABLES = {"LUNA_SUMMARY_OF", "LUNA_RETRIED", "LUNA_PVE", "LUNA_VMFS"}


class Scope(Enum):
    CODE = auto()
    CODE_AND_DOCS = auto()


def is_documentation(name: str) -> bool:
    return not name.startswith(PAGES_THAT_ARE_CODE) and (name.startswith("docs/") or name.endswith(".md"))


def digest(scope: Scope) -> str:
    """Covers the files that git tracks or would add."""
    listing = subprocess.check_output(["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"])
    total = hashlib.sha256()
    for name in sorted(set(listing.split(b"\0"))):
        path = Path(os.fsdecode(name))
        if scope is Scope.CODE and is_documentation(str(path)):
            continue
        if path.is_symlink():
            total.update(b"%s\0link\0%s\0" % (name, os.fsencode(path.readlink())))
        elif path.is_file():
            is_executable = bool(path.stat().st_mode & 0o100)
            total.update(b"%s\0%d\0%s" % (name, is_executable, hashlib.sha256(path.read_bytes()).digest()))
    return total.hexdigest()[:16]


def variable_that_changes_tests(environment: Mapping[str, str]) -> str | None:
    """A pass with such a variable says nothing about the source. Make exports the variables of its command line."""
    names = (name for name, value in environment.items() if value and name not in HARMLESS_VARIABLES)
    return next((name for name in names if name.startswith(TEST_VARIABLE_PREFIXES)), None)


def with_changed_tests(unchanged_digest: str) -> str:
    """Takes the place of the digest in a run with such a variable."""
    return f"{unchanged_digest}-changed"


def commit() -> str:
    return subprocess.check_output(["git", "rev-parse", "HEAD"], text=True).strip()
