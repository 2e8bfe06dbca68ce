#!/bin/bash
# Replaces the first process of a simulated host (init.sh), which is in a control group and a cgroup namespace of its own by then.
set -euo pipefail
# Nothing here may change the kernel of this machine.
mount --bind /proc/sys /proc/sys
mount -o remount,bind,ro /proc/sys
mount -o remount,bind,ro /sys
mount -t cgroup2 cgroup2 /sys/fs/cgroup
hostname >/etc/hostname
mount --make-rshared /
for unit in systemd-update-utmp.service timers.target networking.service; do ln -sf /dev/null "/etc/systemd/system/$unit"; done
exec env -i container=luna PATH=/usr/sbin:/usr/bin /lib/systemd/systemd --unit=basic.target
