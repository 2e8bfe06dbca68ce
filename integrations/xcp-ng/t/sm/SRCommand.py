"""Stands in for sm's parser of XAPI's calls."""

from typing import Any


def run(driver: type, driver_info: "dict[str, Any]") -> None:
    raise NotImplementedError
