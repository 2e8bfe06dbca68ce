#!/bin/bash
# Runs PROGRAM as the first process of a throwaway copy of this machine. It sees the files of this machine and can change all of them, but the
# changes are only in memory. It has its own processes, mounts, host name and network. When PROGRAM ends, all of this is gone.
#
#   tests/machine/run.sh DIR PROGRAM [ARGS...]
#
# DIR is the only directory that both machines share; in the copy it is /shared. /changes has the files that the copy has changed. PROGRAM may
# be systemd: tests/tests/all/systemd.rs boots it. If stdin is a terminal, it becomes the console.
set -euo pipefail
shared=$(realpath "$1")
shift

if [ -z "${LUNA_MACHINE:-}" ]; then
    # systemd needs a control group of its own
    groups=$(findmnt -n -t cgroup2 -o TARGET | head -n 1)
    if [ -n "$groups" ] && group=$(mktemp -d "$groups/luna-machine-XXXXXX" 2>/dev/null); then
        chmod 755 "$group"
        trap 'find "$group" -depth -type d -exec rmdir {} + 2>/dev/null || true' EXIT
        join="echo 0 >'$group/cgroup.procs'"
    fi
    bash -c "${join:-true}"'; exec "$@"' - env LUNA_MACHINE=1 \
        unshare --mount --pid --uts --ipc --net --cgroup --fork --kill-child --propagation private "$0" "$shared" "$@" || exit $?
    exit
fi
# The copy has an empty /tmp.
unset LUNA_MACHINE TMPDIR

# an empty file system on a directory that every Debian has
mount -t tmpfs machine /mnt
mkdir /mnt/{changes,work,root}
mount -t overlay machine -o lowerdir=/,upperdir=/mnt/changes,workdir=/mnt/work /mnt/root
cd /mnt/root
mount -t proc proc proc
# nothing here may change the kernel of this machine
mount --bind proc/sys proc/sys && mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup || true
for dir in dev run tmp; do mount -t tmpfs machine $dir; done
cp -a /dev/{null,zero,full,random,urandom,tty,fuse} dev/
mkdir dev/{pts,shm}
mount -t devpts -o newinstance,ptmxmode=0666 devpts dev/pts
ln -s pts/ptmx dev/ptmx
ln -s /proc/self/fd dev/fd
if tty -s; then touch dev/console && mount --bind "$(tty)" dev/console; fi
# what 'make install' left on this machine would come before the package
find usr/local usr/sbin -name '*luna*' -prune -exec rm -rf {} +
mkdir shared changes old
mount --bind "$shared" shared
mount --bind /mnt/changes changes
ip link set lo up
pivot_root . old
umount -l old
rmdir old
cd /
exec "$@"
