"""Stands in for sm's helpers."""


def SMlog(message: str) -> None:
    pass


def SRtoXML(srs: "dict[str, dict[str, str]]") -> str:
    return "".join(f"<UUID>{sr_uuid}</UUID>" for sr_uuid in srs)


def get_this_host() -> str:
    return "0a1b2c3d-0000-0000-0000-000000000000"


def wait_for_path(path: str, timeout_s: int) -> bool:
    return True
