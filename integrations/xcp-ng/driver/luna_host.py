"""Prepares dom0 for a Luna mount: its name in the cluster, its port and the firewall, and the multipath settings of its LUN."""

# XCP-ng 8.3 has Python 3.6, which lacks the newer forms of annotations.
# ruff: noqa: UP045

import contextlib
import os
import socket
from typing import Optional

import luna_command
import luna_mount
from luna_command import LunaError

FIREWALL = "/etc/xapi.d/plugins/firewall-port"
MULTIPATHD = "/usr/sbin/multipathd"
MULTIPATH_DIRECTORY = "/etc/multipath/conf.d"

# Each mount takes one port. Hosts announce theirs on the LUN, so an SR need not have the same one on all of them.
PORTS = range(7810, 7874)
LISTEN_ADDRESS = "0.0.0.0"

# Luna's names have at most 63 bytes.
MAX_HOST_NAME_CHARS = 48

# XCP-ng's multipath-tools 0.4.9 ignores the section `overrides`, which would also change the LUNs of other SRs. An entry for a WWID
# takes precedence over the settings for the array, but cannot set fast_io_fail_tmo.
MULTIPATH_SETTINGS = """\
# The Luna SR driver writes this file when it attaches the SR on this LUN, and removes it when it detaches the SR.
multipaths {{
    multipath {{
        wwid           "{scsi_id}"
        no_path_retry  queue
    }}
}}
"""


def cluster_name(host_uuid: str) -> str:
    """This host's name in Luna's cluster, which must be unique. XCP-ng does not require that of host names."""
    return f"{socket.gethostname().split('.')[0][:MAX_HOST_NAME_CHARS]}-{host_uuid[:8]}"


def wanted_address(options: str) -> Optional[str]:
    """The value of the mount option `listen`."""
    pairs = (option.partition("=") for option in reversed(options.split(",")))
    return next((value for name, _, value in pairs if name == "listen"), None)


def free_address(wanted: Optional[str] = None) -> str:
    """An address for a new mount to listen on. XAPI attaches one SR at a time, so no other SR takes it meanwhile.

    It is as close to the wanted one as possible. That may belong to another host, because `xe sr-create` gives all hosts the same options.
    """
    wanted_ip, _, wanted_port = (wanted or "").partition(":")
    ports = sorted(PORTS, key=lambda port: str(port) != wanted_port)
    for ip in filter(None, [wanted_ip, LISTEN_ADDRESS]):
        for port in ports:
            with socket.socket() as probe, contextlib.suppress(OSError):
                # This rejects a host name, whose lookup could take long for each port.
                socket.inet_pton(socket.AF_INET, ip)
                probe.bind((ip, port))
                return f"{ip}:{port}"
    raise LunaError(f"cannot mount the SR: all TCP ports from {PORTS[0]} to {PORTS[-1]} are in use on this host; unplug another Luna SR")


def open_firewall() -> None:
    """Lets the other hosts connect. Otherwise, their messages would take the slow way through the LUN."""
    _set_firewall("open")


def close_firewall() -> None:
    """Closes the ports, unless another mount may use one."""
    if all(entry.fs_type != "fuse.luna" for entry in luna_mount.mount_table()):
        _set_firewall("close")


def _set_firewall(action: str) -> None:
    ports = f"{PORTS[0]}:{PORTS[-1]}"
    luna_command.check(f"cannot {action} the TCP ports {ports} in the firewall", [FIREWALL, action, ports, "tcp"])


def enable_queueing(scsi_id: str) -> None:
    """Makes multipath queue the I/O of this LUN while all its paths are down."""
    path = _multipath_file(scsi_id)
    # multipathd reads only the files that end in .conf, and so never a partial one.
    with open(f"{path}.new", "w", encoding="ascii") as file:
        file.write(MULTIPATH_SETTINGS.format(scsi_id=scsi_id))
        file.flush()
        os.fsync(file.fileno())
    os.rename(f"{path}.new", path)
    luna_command.check(f"cannot apply {path}", [MULTIPATHD, "reconfigure"])


def restore_queueing(scsi_id: str) -> None:
    """Returns the LUN to XCP-ng's own settings, for whatever uses it next."""
    path = _multipath_file(scsi_id)
    if os.path.exists(path):
        os.unlink(path)
        # This fails if multipathing has been turned off since, and then there is nothing to restore.
        luna_command.run([MULTIPATHD, "reconfigure"])


def _multipath_file(scsi_id: str) -> str:
    return os.path.join(MULTIPATH_DIRECTORY, f"luna-{scsi_id}.conf")
