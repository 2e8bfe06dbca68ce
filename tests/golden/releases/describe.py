#!/usr/bin/env python3
"""Prints, as JSON, what a mounted golden volume contains.

    describe.py MOUNT_POINT [LUNA]

With the path of a luna binary, the description also has the results of its commands.

make.sh records the manifest with this script and the binary that wrote the volume. tests/tests/all/golden_releases.rs runs it again with
the current binary, and compares the results. The stored manifests are never regenerated, so existing keys must keep their meaning.
"""

import errno
import fcntl
import hashlib
import json
import os
import stat
import subprocess
import sys

# A host was killed while it wrote to this directory, so its exact content is unknown.
BUSY_DIRECTORY = "busy"

FS_IOC_GETFLAGS = 0x80086601

# The arguments of each command. Those that begin with a slash are paths on the volume.
COMMANDS = {
    "quota": ["quota", "/tenant"],
    "limit": ["limit", "/tenant/vm.raw"],
    "du": ["du", "/tenant/vm.raw", "/tenant/vm.raw@1", "/tenant/vm.raw@3", "/clone-of-1.raw", "/clone.raw", "/rolled-back.raw"],
    "diff": ["diff", "/tenant/vm.raw@1", "/tenant/vm.raw@3"],
    "tune": ["tune", "/"],
    "volume status": ["volume", "status", "/"],
}


def data_ranges(fd):
    """Returns the start and end offsets of everything that is not a hole."""
    ranges = []
    end = 0
    while True:
        try:
            start = os.lseek(fd, end, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:
                return ranges
            raise
        end = os.lseek(fd, start, os.SEEK_HOLE)
        ranges.append([start, end])


def describe_content(path):
    """The checksum leaves out the holes, because a sparse file can be too large to read."""
    checksum = hashlib.sha256()
    with open(path, "rb", buffering=0) as file:
        ranges = data_ranges(file.fileno())
        for start, end in ranges:
            checksum.update(os.pread(file.fileno(), end - start, start))
    return {"data_ranges": ranges, "sha256": checksum.hexdigest()}


def file_flags(path: str) -> int:
    """Returns the flags that lsattr(1) shows. Early releases do not know the ioctl."""
    with open(path, "rb") as file:
        try:
            return int.from_bytes(fcntl.ioctl(file, FS_IOC_GETFLAGS, bytes(8))[:4], sys.byteorder)
        except OSError as error:
            if error.errno in (errno.ENOTTY, errno.ENOSYS):
                return 0
            raise


def describe_file(root, name):
    path = os.path.join(root, name)
    status = os.lstat(path)
    xattrs = sorted(os.listxattr(path, follow_symlinks=False))
    description = {
        "path": name,
        "inode": status.st_ino,
        "mode": stat.filemode(status.st_mode),
        "owner": f"{status.st_uid}:{status.st_gid}",
        "links": status.st_nlink,
        "size": status.st_size,
        # This is a string because jq rounds numbers of this size.
        "mtime_ns": str(status.st_mtime_ns),
        "xattrs": [[xattr, os.getxattr(path, xattr, follow_symlinks=False).hex()] for xattr in xattrs],
    }
    if stat.S_ISLNK(status.st_mode):
        description["target"] = os.readlink(path)
    if stat.S_ISREG(status.st_mode):
        description.update(describe_content(path), flags=file_flags(path))
    return description


def describe_files(root):
    names = []
    for directory, subdirectories, files in os.walk(root):
        if BUSY_DIRECTORY in subdirectories:
            subdirectories.remove(BUSY_DIRECTORY)
        names += [os.path.relpath(os.path.join(directory, name), root) for name in subdirectories + files]
    return [describe_file(root, name) for name in sorted(names)]


def run_command(luna, root, arguments):
    arguments = [root + argument if argument.startswith("/") else argument for argument in arguments]
    output = subprocess.run([luna, *arguments, "--json"], check=True, stdout=subprocess.PIPE, text=True).stdout
    return json.loads(output.replace(root + "/", "/"))


def main():
    root = os.path.abspath(sys.argv[1])
    description = {"files": describe_files(root)}
    if len(sys.argv) > 2:
        description["commands"] = {name: run_command(sys.argv[2], root, arguments) for name, arguments in COMMANDS.items()}
    json.dump(description, sys.stdout)


if __name__ == "__main__":
    main()
