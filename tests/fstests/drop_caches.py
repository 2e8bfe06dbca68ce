"""Stands in for /proc/sys/vm/drop_caches, so that a test drops the caches of its own mounts instead of those of the whole host.

Usage: drop_caches.py FILE MOUNT_POINT...

This process holds a lease on FILE. The kernel therefore blocks whoever opens FILE for writing, until the caches are dropped and the lease is released.
"""

import ctypes
import fcntl
import os
import signal
import sys
import time

SYS_FSCONFIG = 431
SYS_FSPICK = 433
AT_FDCWD = -100
FSCONFIG_CMD_RECONFIGURE = 7

libc = ctypes.CDLL(None, use_errno=True)


def drop_caches(mount_point: str) -> None:
    """Reconfigures a mount without changing an option, which evicts its unused dentries and inodes with their pages."""
    context = libc.syscall(SYS_FSPICK, AT_FDCWD, os.fsencode(mount_point), 0)
    if context < 0:
        # Nothing is mounted there at the moment.
        return
    if libc.syscall(SYS_FSCONFIG, context, FSCONFIG_CMD_RECONFIGURE, None, None, 0) < 0:
        print(f"cannot drop the caches of {mount_point}: {os.strerror(ctypes.get_errno())}", file=sys.stderr)
    os.close(context)


def main() -> None:
    file = os.open(sys.argv[1], os.O_RDONLY)
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGIO])
    while True:
        try:
            fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        except BlockingIOError:
            # The previous writer still has the file open.
            time.sleep(0.001)
            continue
        signal.sigwait([signal.SIGIO])
        for mount_point in sys.argv[2:]:
            drop_caches(mount_point)
        fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_UNLCK)


if __name__ == "__main__":
    main()
