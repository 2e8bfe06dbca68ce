#!/bin/bash
# A real multipathd with its built-in table of arrays, on LUNs that carry the names of real ones. Needs one host.
# shellcheck source=tests/san/guest/check
. check
target=/sys/kernel/config/target
portals=("$target"/iscsi/iqn*/tpgt_*)
models=(DellEMC/PowerStore "HPE/MSA 2060 iSCSI" 3PARdata/VV HUAWEI/XSG1 "NETAPP/LUN C-Mode" PURE/FlashArray)
within() { local i; for ((i = 0; i < 120; i++)); do "$@" && return; sleep 0.5; done; return 1; }

for ((n = 1; n <= ${#models[@]}; n++)); do
    store=$target/core/iblock_$n/disk
    truncate -s 1G "/dev/shm/disk$n"
    mkdir -p "$store"
    echo "udev_path=$(losetup -f --show "/dev/shm/disk$n")" >"$store/control"
    echo "5a4e010$n-0000-4000-8000-000000000001" >"$store/wwn/vpd_unit_serial"
    echo 1 >"$store/enable"
    echo "${models[n - 1]%/*}" >"$store/wwn/vendor_id"
    echo "${models[n - 1]#*/}" >"$store/wwn/product_id"
    echo 1 >"$store/attrib/emulate_tpu"
    for portal in "${portals[@]}"; do
        mapped=$portal/acls/iqn.2026-01.san:h1/lun_$n
        mkdir "$portal/lun/lun_$n" "$mapped"
        ln -s "$store" "$portal/lun/lun_$n/disk"
        ln -s "$portal/lun/lun_$n" "$mapped/disk"
    done
done
dmsetup remove --noudevsync h1
iscsiadm -m session --rescan >/dev/null
unset DM_DISABLE_UDEV
/lib/systemd/systemd-udevd --daemon 2>/dev/null
udevadm trigger -c add -s block -y 'sd*'
udevadm settle -t 60

maps() { multipathd show maps raw format '%s|%N|%Q|%n' 2>/dev/null | grep -v LIO-ORG; }
# shellcheck disable=SC2317 # called through within
all_maps_are() { [ "$(maps | grep -cE "\|2\|($1)\|")" = ${#models[@]} ]; }
printf 'defaults {\n find_multipaths yes\n no_path_retry queue\n}\n' >/etc/multipath.conf
setsid multipathd -d </dev/null >/out/multipathd.log 2>&1 &
is "multipathd creates a map for each LUN" "\[0\]" within all_maps_are '[^|]*'
is "  the table of arrays overrules the section 'defaults'" "PowerStore[^|]*\|2\|3 chk" maps
lun=/dev/mapper/$(maps | sed -n '/PowerStore/s/.*|//p')
within test -e "$lun"
is "  the kernel's table does not show the limit" "queue_if_no_path" dmsetup table "$lun"

is "certify warns" "multipath +warn.*overrides" luna certify "$lun" --hosts 1 --time 1s --yes
is "mkfs" "\[0\]" luna mkfs -y -f --label vms "$lun"
udevadm settle -t 60
is "  no partition appears on the map" "^ \[0\]$" echo -n "$(ls "/sys/block/$(basename "$(readlink -f "$lun")")/holders")"
mkdir -p /mnt/h1
is "mount" "\[0\]" luna mount "$lun" /mnt/h1 --name h1
truncate -s 64M /mnt/h1/vm.raw
is "attach --direct is refused" "no_path_retry queue.*overrides.*\[1\]" luna attach --lock none --direct /mnt/h1/vm.raw
is "attach" "\[0\]" luna attach --lock none /mnt/h1/vm.raw
is "doctor warns" "attached-disks.*overrides" luna doctor /mnt/h1

echo "        with the multipath.conf of the manual"
sed -n '/^\(defaults\|overrides\) {/,/^}/p' "${SAN_lab:?}/../../docs/san.md" >/etc/multipath.conf
multipathd reconfigure >/dev/null
is "all arrays queue indefinitely" "\[0\]" within all_maps_are on
is "  and fail over after 5 s" "^5 \[0\]" bash -c 'sort -u /sys/class/iscsi_session/*/recovery_tmo'
is "attach --direct" "\[0\]" luna attach --lock none --direct /mnt/h1/vm.raw
is "doctor no longer warns" "^0 \[" bash -c "luna doctor /mnt/h1 2>&1 | grep -cE 'attached-disks|not a Luna mount'"
is "detach" "\[0\]" luna detach /mnt/h1/vm.raw

truncate -s 2G /dev/shm/disk1
losetup -c "$(losetup -n -O NAME -j /dev/shm/disk1)"
is "grow makes multipathd resize the map" "\[0\]" luna grow /mnt/h1
is "  to 2 GiB" "^2147483648 " blockdev --getsize64 "$lun"
is "umount" "\[0\]" luna umount /mnt/h1
is "fsck" "clean.*\[0\]" luna fsck -n "$lun"
exit "${failed:?}"
