#!/bin/sh
# platform.sh ROOT COMMAND... runs a command, in a new mount namespace, on a host whose Proxmox VE and libvirt are the files below ROOT.
# ROOT/hanging is a share that never answers.
set -eu
root=$1
shift
mount -n -t overlay -o "lowerdir=$root/etc:/etc" none /etc
mount -n --bind "$root/etc/pve" /etc/pve
mount -n --bind "$root/etc/libvirt" /etc/libvirt
mount -n --bind "$root/var/lib" /var/lib
exec 9<>/dev/fuse
mount -n -i -t fuse.share -o fd=9,rootmode=40000,user_id=0,group_id=0 share "$root/hanging"
PATH=$root:$PATH exec timeout --signal KILL 100 "$@"
