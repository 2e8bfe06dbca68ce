"""Stands in for sm's search for HBAs."""


def adapters() -> None:
    pass
