#!/bin/bash
# The first process of a simulated host (tests/src/machine.rs), in namespaces of its own: init.sh DIR NAME PACKAGES LUNA DISK
#
# Gives the host a root file system of its own: the one of this machine, and above it a tmpfs with the unpacked PACKAGES, which takes all
# changes. So a host can configure and start services, and nothing of it remains. DISK is the LUN, the same for all hosts.
set -euo pipefail
dir=$1 name=$2 packages=$3 luna=$4 disk=$5
hostname "$name"
mount -t tmpfs tmpfs "$dir"
mkdir "$dir/work" "$dir/root"
cp -a "$packages" "$dir/up"
root=$dir/root
mount -t overlay overlay -o "lowerdir=/,upperdir=$dir/up,workdir=$dir/work" "$root"
mount -t proc proc "$root/proc"
mount -t sysfs sysfs "$root/sys"
for d in run tmp dev; do mount -t tmpfs -o mode=755 tmpfs "$root/$d"; done
chmod 1777 "$root/tmp"
for d in null zero full random urandom tty fuse loop-control; do cp -a "/dev/$d" "$root/dev/"; done
mkdir "$root/dev/pts" "$root/dev/shm" "$root/dev/mapper" "$root/old"
mount -t devpts -o newinstance,ptmxmode=666,mode=620 devpts "$root/dev/pts"
ln -s pts/ptmx "$root/dev/ptmx"
ln -s /proc/self/fd "$root/dev/fd"
cp -a "$disk" "$root/dev/"
for name in mpatha WWID; do ln -s "../${disk##*/}" "$root/dev/mapper/$name"; done
# as `make install` does
touch "$root/usr/local/sbin/luna"
mount --bind "$luna" "$root/usr/local/sbin/luna"
for link in mkfs.luna fsck.luna mount.luna; do ln -sf /usr/local/sbin/luna "$root/usr/sbin/$link"; done
{ echo "127.0.0.1 localhost"; cat "$dir.hosts"; } >"$root/etc/hosts"
# libvirt distinguishes hosts by the time of their boot: another hour for each, and another second for each boot
printf '[2] [00000] [~~  ] [reboot  ] [~           ] [0.0                 ] [0.0.0.0        ] [2026-01-01T%02d:%s,000000+00:00]\n' \
    $(($(printf '%d' "'${name: -1}") - 97)) "$(date +%M:%S)" | utmpdump -r >"$root/run/utmp" 2>/dev/null
pivot_root "$root" "$root/old"
cd /
umount -l /old
trap 'exec unshare --cgroup bash /tmp/systemd.sh' USR1
# The parent waits for this line.
echo ready
exec >/dev/null 2>&1 </dev/null
# A process whose parent has ended becomes a child of this one. `wait` also collects these.
while :; do sleep 3600 & wait; done
