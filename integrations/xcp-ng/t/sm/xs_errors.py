"""Stands in for sm's errors. The real XenError is a factory that returns an SROSError."""


class SRException(Exception):
    pass


class SROSError(SRException):
    pass


class XenError(SROSError):
    def __init__(self, name: str, opterr: str = "") -> None:
        super().__init__(f"{name}: {opterr}")
