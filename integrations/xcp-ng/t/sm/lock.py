"""Stands in for sm's locks, which are local to a host."""


class Lock:
    def __init__(self, name: str, namespace: str) -> None:
        pass
