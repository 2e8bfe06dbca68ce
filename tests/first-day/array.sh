#!/bin/bash
# The first process of the emulated array. It serves /dev/vdb with the Linux iSCSI target on two networks, the backup share with NFS, and the time.
set -euo pipefail
export PATH=/usr/sbin:/usr/bin
mount -t proc proc /proc
mount -t sysfs sysfs /sys
modprobe --all virtio_net configfs target_core_iblock iscsi_target_mod nfsd
mount -t configfs configfs /sys/kernel/config
mount -t nfsd nfsd /proc/fs/nfsd
ip link set lo up
# shellcheck disable=SC2154 # This comes from the kernel's command line.
IFS=, read -ra addresses <<<"$array_addresses"
for index in "${!addresses[@]}"; do
    ip address add "${addresses[index]}/24" dev "eth$index"
    ip link set "eth$index" up
done

# Without these directories, the target refuses persistent reservations.
mkdir -p /var/target/pr /etc/target/pr
backstore=/sys/kernel/config/target/core/iblock_0/vms
mkdir -p $backstore
echo udev_path=/dev/vdb >$backstore/control
cat /proc/sys/kernel/random/uuid >$backstore/wwn/vpd_unit_serial
echo 1 >$backstore/enable
echo 1 >$backstore/attrib/emulate_tpu

mkdir -p /sys/kernel/config/target/iscsi/iqn.2003-01.org.example:array/tpgt_1
cd /sys/kernel/config/target/iscsi/iqn.2003-01.org.example:array/tpgt_1
mkdir lun/lun_0 "np/${addresses[1]}:3260" "np/${addresses[2]}:3260"
ln -s $backstore lun/lun_0/vms
echo 0 >attrib/authentication
echo 0 >attrib/demo_mode_write_protect
echo 1 >attrib/generate_node_acls
echo 1 >attrib/cache_dynamic_acls
echo 1 >enable

exportfs -o rw,no_root_squash,no_subtree_check '*:/mnt/backup'
rpc.mountd --no-nfs-version 3
rpc.nfsd --no-nfs-version 3 --grace-time 10
chronyd 'local stratum 5' allow
echo "the array is ready"
while :; do sleep 3600; done
