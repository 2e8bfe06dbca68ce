#!/usr/bin/env python3
"""Kills the mount in the directory a, for make.sh, and copies its mirror to the file mirror.

The mirror has a failed handle of lost.raw, a working one of dir/kept.raw with a lock on bytes 100 to 109, and in its ring the write of
4 KiB of the letter k at 1 MiB.
"""

import fcntl
import mmap
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path


def find_process(pattern):
    return int(subprocess.check_output(["pgrep", "--full", "--", pattern]))


def wait_for_event(text):
    while text not in subprocess.check_output([sys.argv[1], "events", "b"], text=True):
        time.sleep(1)


supervisor = find_process("supervise .*/a( |$)")
mirror = next(path for path in Path(f"/proc/{supervisor}/fd").iterdir() if "luna-mirror" in os.readlink(path))
# A child of this process would close copies of its descriptors, and wait for the daemon.
holder = subprocess.Popen(["sh", "-c", "exec 3<>a/lost.raw; echo; exec sleep 600"], stdout=subprocess.PIPE)
holder.stdout.readline()
os.kill(supervisor, signal.SIGSTOP)
os.kill(find_process("--name a .*--successor"), signal.SIGKILL)
Path("b/lost.raw").write_text("taken")
os.kill(supervisor, signal.SIGCONT)
wait_for_event("could not resume lost.raw")
subprocess.run([sys.argv[1], "umount", "b"], check=True)

daemon = find_process("--name a .*--successor")
os.mkdir("a/dir")
kept = os.open("a/dir/kept.raw", os.O_CREAT | os.O_RDWR | os.O_DIRECT)
fcntl.lockf(kept, fcntl.LOCK_EX, 10, 100)
os.ftruncate(kept, 2 << 20)
block = mmap.mmap(-1, 4096)
# The first write to a file waits for the journal instead.
os.pwrite(kept, block, 0)
os.fsync(kept)
block.write(b"k" * 4096)
os.pwrite(kept, block, 1 << 20)
os.kill(supervisor, signal.SIGSTOP)
os.kill(daemon, signal.SIGKILL)
shutil.copyfile(mirror, "mirror")
os.kill(supervisor, signal.SIGKILL)
holder.kill()
