#!/bin/bash
# "The ten steps" of docs/vmware.md: a machine runs from the LUN of a datastore, and its data moves meanwhile. guest/vmfs and guest/libvirt
# have the settings.
#   SAN_vmfs=DIRECTORY san.sh run -n 2 -s 8G cases/vmfs.sh
# shellcheck disable=SC1091,SC2016,SC2317
. check
. disks
. libvirt
. vmfs
# traced STEP: with the calls of luna in /run/trace
traced() {
    luna() { strace -f -b execve -qq -y -A -o /run/trace -e trace=open,openat,ioctl luna "$@"; }
    export -f luna
    step "$1"
}
# others: how many SCSI commands to the old LUN were not reads
others() {
    local path reads sum=0
    for path in "${OLD_PATHS[@]}"; do read -r reads _ <"$path/stat"; sum=$((sum + $(<"$path/device/iodone_cnt") - reads)); done
    echo $sum
}
refuses_writes() { ! put "$1" new && blockdev --setrw "$1" && ! put "$1" new; }
is_thin() { (($(stat -c %b "$1") * 512 <= $(stat -c %s "$1") / 2)); }

prepare
start_a
others=$(others) changed=$(stat -c %y /run/vmfs/lun)
is "step 2: the list" "\[0\]$" traced 2
is "step 5: prepare" "\[0\]$" shown traced 5
is "  prints the command of step 7" "^[^[]+\[0\]$" grep -F -- "$(block 7 'sh hosta')" <(step 5)
V=$(view)
is "  the device has each byte of the disk" "^ \[0\]" cmp "$V" "$WANTED"
is "  and refuses writes" "\[0\]$" refuses_writes "$V"

table=$(dmsetup table "$V")
truncate -s 4M /mnt/h2/other.raw
must luna attach --lock none /mnt/h2/other.raw
kill -KILL "$(pgrep -f 'mount --daemon /dev/san/h2 ')"
must umount -il /mnt/h2
is "a daemon with an attached disk is killed, and mounts again" "\[0\]$" timeout 90 luna mount /dev/san/h2 /mnt/h2 --name h2
is "  which leaves the device alone" "^ \[0\]" test "$(dmsetup table "$V")" = "$table"
rm /mnt/h2/other.raw

is "step 6: start" "\[0\]$" step 6
is "  the guest boots from PVSCSI" '"driver":"pvscsi".*\[0\]' grep -o '"driver":"pvscsi"' /var/log/libvirt/qemu/web.log
is "  and writes" "\[0\]$" works a
is "step 7: the copy" "\[0\]$" step 7
is "  the guest writes" "\[0\]$" works a
is "step 8: finish" "\[0\]$" shown traced 8
is "  the guest writes" "\[0\]$" works a
is "  two files are left" "^web.raw web.xml \[0\]" files /srv/vms
is "  and no device" "\[0\]$" soon no_view
is "  the saved definition names the copy alone" "^ *<source file='/srv/vms/web.raw'/> \[0\]" grep -E '<source (file|dev)' <(a dumpxml --inactive web)
is "  and so does web.xml" "^ *<source file='/srv/vms/web.raw'/> \[0\]" grep -E '<source (file|dev)' /srv/vms/web.xml
sent=$(sent a)
must a destroy web
is "another host finds the blocks of one boot, and the old disk around them" "^1 [0-9]+ \[0\]" shown whole /mnt/h2/web.raw
is "  all that the guest has written" "\[0\]" test "$(written /mnt/h2/web.raw | cut -d' ' -f2)" -ge "$sent"
is "  the disk is thin" "\[0\]" is_thin /mnt/h2/web.raw
is "the machine starts again" "\[0\]$" a start web
is "  and writes" "\[0\]$" works a
must a destroy web
is "  it was its second boot" "^2 [0-9]+ \[0\]" written /mnt/h2/web.raw

is "the array has not written the old LUN" "^0 0 \[0\]" old_writes
is "  which is unchanged" "^ \[0\]" test "$(stat -c %y /run/vmfs/lun)" = "$changed"
is "  each SCSI command to it was a read" "^$others \[0\]" others
is "  (a question for its keys is none)" "generation=0x0, there are NO registered.*\[0\]" sg_persist -k "/dev/${OLD_PATHS[0]##*/}"
is "  (and is counted)" "\[0\]" test "$(others)" -gt "$others"
cp /run/trace /out/
is "luna has opened it only for reading" "^O_RDONLY \[0\]" bash -c 'grep -F "\"$0\"" /run/trace | grep -oE "O_(RD|WR)[A-Z]+" | sort -u' "$OLD"
is "  its only calls to devices went to device-mapper" "^/dev/mapper/control \[0\]" \
    bash -c 'grep -oP "ioctl\(\d+<\K/dev/[^<>]*" /run/trace | sort -u'

is "umount h1" "\[0\]" luna umount /srv/vms
is "umount h2" "\[0\]" luna umount /mnt/h2
is "fsck" "clean.*\[0\]" luna fsck -n /dev/san/h1
exit "${failed:?}"
