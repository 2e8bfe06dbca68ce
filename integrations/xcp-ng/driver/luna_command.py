"""Runs programs with a time limit, and defines the error of the driver.

Invariant: run() returns within its limit, even if the program waits in the kernel for a LUN and cannot be killed.
"""

# XCP-ng 8.3 has Python 3.6, which lacks the newer forms of annotations.
# ruff: noqa: UP035

import os
import subprocess
import tempfile
from typing import NamedTuple, Sequence

LUNA = "/usr/sbin/luna"

# For a program that waits neither for the LUN nor for other hosts.
QUICK_TIMEOUT_S = 30


class LunaError(Exception):
    """A failure whose text says what failed, on what, and what to do."""


class Result(NamedTuple):
    """The exit status and the output of a program."""

    status: int
    output: str
    message: str


def run(words: Sequence[str], timeout_s: float = QUICK_TIMEOUT_S) -> Result:
    """Runs a program, whatever its exit status."""
    # The state of replication can take seconds to read, and must not keep a VM from starting.
    environment = dict(os.environ, LUNA_STATUS_NO_REPLICATION="1")
    # Pipes would have to be read to their end, which a blocked child can put off forever.
    with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
        try:
            child = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=output, stderr=errors, cwd="/", env=environment)
        except OSError as error:
            raise LunaError(f"cannot run {words[0]}: {error.strerror}; check that its package is installed on this host") from error
        try:
            status = child.wait(timeout_s)
        except subprocess.TimeoutExpired:
            child.kill()
            command = " ".join(words)
            raise LunaError(f"'{command}' has not finished after {timeout_s:g} s; see 'multipath -ll' and 'journalctl -t luna'") from None
        output.seek(0)
        errors.seek(0)
        # Messages end up in xe's one line of error parameters.
        message = " ".join(errors.read().decode(errors="replace").split())
        return Result(status, output.read().decode(errors="replace"), message or f"exit status {status}")


def check(failure: str, words: Sequence[str], timeout_s: float = QUICK_TIMEOUT_S) -> str:
    """Runs a program that must succeed, and returns its output. `failure` begins the message if it does not."""
    result = run(words, timeout_s)
    if result.status != 0:
        raise LunaError(f"{failure}: {result.message}")
    return result.output
