#!/bin/bash
# Reservations on arrays that differ from the Linux target: they are slow, busy, used by another cluster, or lack APTPL. liar.c plays their part.
#   SAN_vendor=NAS san.sh run -n 2 -s 2G cases/quirks.sh
# shellcheck disable=SC1091,SC2119,SC2154,SC2317
. check
. paths
gcc -O2 -Wall -shared -fPIC -pthread -o /run/liar.so "$SAN_lab/liar.c"
mount_on() { luna mount "/dev/san/$1" "/mnt/$1" --name "$1" "${@:2}"; }
lying() { LIE=$1 LD_PRELOAD=/run/liar.so "${@:2}"; }
# recover_h2: kills h2, and prints what h1 logs about the fence
recover_h2() {
    put /mnt/h2/f before; sync /mnt/h2/f /mnt/h2; kill_host h2
    timeout 90 bash -c 'echo after >>/mnt/h1/f' && grep -h 'key of the host' /run/luna/*.log | sort | tail -1
}

echo "        an idle mount"
lunas
timeout 12 strace -f -qq -e trace=ioctl,openat -e signal=none -o /run/calls -p "$(pgrep -f 'mount --daemon /dev/san/h1 ')"
is "reads the keys" "^[1-9]" grep -c 'cmdp="\\x5e' /run/calls
is "  sends no PERSISTENT RESERVE OUT" "^0 " grep -cE '0x70, 0xc[89bc]|IOC_PR_|cmdp="\\x5f' /run/calls
is "  opens no path for writing, which would wake udev" "^0 " grep -cE '"/dev/sd.*O_(WRONLY|RDWR)' /run/calls
pr /dev/san/h1b replace 0 >/dev/null
is "  but notices a path that has lost its key" "\[0\]" within 30 " 4 registered" san keys h2

echo "        PREEMPT AND ABORT"
is "the Linux target does not get it under another vendor name" "have had time to complete" recover_h2
luna umount /mnt/h1; mount_on h1 -o preempt_abort=yes; mount_on h2
is "  unless the mount option says so" "aborted its writes" recover_h2

echo "        a busy array"
mount_on h2; luna umount /mnt/h2
keys=$(keys_of /dev/san/h1a)
is "beside a running host, the mount fails without offering a weaker fence" "may be busy.*the LUN has 2\); check its log, and try again \[1\]" \
    lying busy mount_on h2 -o fence=lease
is "  the keys are unchanged" "^$keys \[" keys_of /dev/san/h1a
luna umount /mnt/h1
is "the first host does not fall back to its second method" "may be busy.*\[1\]" lying busy mount_on h1 -o fence_cmd=/bin/true
is "a slow array is waited for" "\[0\]" lying slow mount_on h1
is "  on both paths" " 2 registered" san keys h2
luna umount /mnt/h1

echo "        another cluster"
for type in 3 5; do # registrants only, as fence_scsi has it; all registrants, as lvmpersist has it
    for path in h1a h1b h2a h2b; do pr /dev/san/$path replace "3abe000${path:1:1}"; done >/dev/null
    pr /dev/san/h2a reserve 3abe0002 $type >/dev/null
    keys=$(keys_of /dev/san/h1a)
    is "type $type: the mount is refused" "another cluster.*\[1\]" mount_on h1
    is "  and so is mkfs" "another cluster.*\[1\]" luna mkfs -y -f /dev/san/h1
    is "  the keys are unchanged" "^$keys \[" keys_of /dev/san/h1a
    pr /dev/san/h2a clear 3abe0002 >/dev/null
done

echo "        a write cache that the kernel has missed"
for path in h1a h1b; do echo 'temporary write through' >"$(echo "$(sysfs /dev/san/$path)"/device/scsi_disk/*)/cache_type"; done
san rescan h1
is "the map sends no flushes" "^write through" cat "$(sysfs /dev/san/h1)/queue/write_cache"
mount_on h1
for device in h1 h1a h1b; do is "  after the mount, $device does" "^write back" cat "$(sysfs /dev/san/$device)/queue/write_cache"; done
luna umount /mnt/h1

echo "        a Linux target that cannot store its keys"
mv /var/target/pr /var/target/away
is "the mount names the cause, and offers other methods" "create the directory /var/target/pr.*fence_cmd.*\[1\]" mount_on h1
is "  no key is left" "^ \[0\]" keys_of /dev/san/h2a
mv /var/target/away /var/target/pr

echo "        no APTPL"
is "another method stays in use" "\[0\]" lying no-aptpl mount_on h1 -o fence_cmd=/bin/true
is "  and leaves the LUN unreserved" "NO reservation" san reservation h2
luna umount /mnt/h1
for h in h1 h2; do is "without one, $h registers" "\[0\]" lying no-aptpl mount_on $h; done
is "  without APTPL" "PTPL_A\): 0" sg_persist -n -c /dev/san/h1a
is "  and warns" "cannot keep its reservation keys" cat /run/luna/*.log
is "  as does luna doctor" "keys do not persist" luna doctor /mnt/h1
is "a failed host is recovered" "have had time to complete" recover_h2
is "  and fenced" "EBADE" pr /dev/san/h2 write 1048576 1
is "  it mounts again" "\[0\]" lying no-aptpl mount_on h2
luna umount /mnt/h2
san cut h1 b; sleep 10
is "the last host leaves while a path is down" "\[0\]" luna umount /mnt/h1
is "  and no key remains" "^ \[0\]" keys_of /dev/san/h2a
is "fsck" "clean.*\[0\]" luna fsck -n /dev/san/h2
exit "$failed"
