"""Stands in for sm's garbage collector, and records in `runs` the SRs on which it has run."""

from typing import Any, Callable  # noqa: UP035

runs: "list[str]" = []


class SR:
    TYPE_FILE = "file"


def _refuse(sr_type: str) -> str:
    raise ValueError(f"unknown SR type {sr_type}")


normalizeType: Callable[[str], str] = _refuse


def gc(session: Any, sr_uuid: str, is_in_background: bool) -> None:
    gc_force(session, sr_uuid)


def gc_force(session: Any, sr_uuid: str) -> None:
    assert normalizeType("luna") == SR.TYPE_FILE
    runs.append(sr_uuid)


def abort(sr_uuid: str) -> None:
    pass
