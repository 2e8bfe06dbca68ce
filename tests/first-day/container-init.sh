#!/bin/bash
# The first process of a container, in new namespaces. It assembles the root file system, and becomes systemd.
#
#   container-init.sh PACKAGES HOST_DIR BACKUP_SHARE
#
# Invariant: the container cannot change the kernel's settings, modules or clock, and sees no block device.
set -euo pipefail
exec 3<&-
mount -t overlay host -o "lowerdir=$1,upperdir=$2/changes,workdir=$2/overlay" "$2/root"
cd "$2/root"
mount --bind "$3" mnt/backup

mount -t tmpfs -o mode=755 dev dev
cp -a /dev/{null,zero,full,random,urandom,tty,fuse} dev/
mkdir dev/{pts,shm}
mount -t devpts -o newinstance,ptmxmode=666,mode=620,gid=5 devpts dev/pts
ln -s pts/ptmx dev/ptmx

mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
# Luna and journald tell boots apart by this ID.
cat /proc/sys/kernel/random/uuid >dev/boot_id
mount --bind dev/boot_id proc/sys/kernel/random/boot_id

pivot_root . media
umount --lazy /media
cd /
mount --make-rshared /
exec setpriv --bounding-set -sys_module,-sys_time,-sys_rawio,-mac_admin,-audit_control,-audit_read,-syslog \
    env -i container=luna /usr/lib/systemd/systemd
