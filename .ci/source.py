"""Names the content of the working tree, so that a pass can be tied to the source that it has tested.

Invariant: the digest depends on the names, modes and contents of the files, but not on the commit or on the directory of the tree.
"""

import hashlib
import os
import subprocess
from enum import Enum, auto
from pathlib import Path

# The conformance suites are compiled with the first page's list of deviations (tests/src/deviations.rs), and the recipes are scripts of tests.
PAGES_THAT_ARE_CODE = ("docs/internals/conformance.md", "tests/recipes/")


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


def commit() -> str:
    return subprocess.check_output(["git", "rev-parse", "HEAD"], text=True).strip()
