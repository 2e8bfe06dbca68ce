#!/bin/busybox sh
# shellcheck shell=dash
# Uses Luna in a root directory whose only C library is glibc 2.17, in mount and network namespaces of its own.
set -eu
export PATH=/bin
/bin/busybox --install -s /bin
mount -t proc proc /proc
mount -t sysfs sys /sys
mknod -m 666 /dev/null c 1 3
mknod -m 666 /dev/random c 1 8
mknod -m 666 /dev/urandom c 1 9
mknod -m 666 /dev/fuse c 10 229
ip link set lo up
# The C library loads a module for this lookup, which a static binary could not do.
echo 'hosts: files' >/etc/nsswitch.conf
echo '127.0.0.1 storage' >/etc/hosts

luna --version
luna serve /tmp/lun --create 4G --listen 127.0.0.1:10809 --export vms 2>/tmp/serve.log &
until nc 127.0.0.1 10809 </dev/null >/dev/null 2>&1; do kill -0 $! && sleep 0.1; done
grep -o '/lib64/libc-2\.17\.so' /proc/$!/maps | uniq | grep .
luna mkfs --yes --slots 4 nbd://storage/vms
for host in a b; do
    mkdir /tmp/$host
    luna mount --name $host --listen 127.0.0.1:0 nbd://storage/vms /tmp/$host
done
dd if=/bin/luna of=/tmp/a/disk bs=1M conv=fsync
luna snapshot /tmp/a/disk
luna restart /tmp/b
cmp /bin/luna /tmp/b/disk
luna status /tmp/b
luna umount /tmp/a
luna umount /tmp/b
luna fsck -n nbd://storage/vms
