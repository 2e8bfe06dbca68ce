#!/bin/bash
# An array that mirrors its LUN over two sites (docs/stretched.md). Site A has the host h1 and the portal a, site B has h2 and b, and each host
# runs a VM. After the fault, the array pauses all I/O while it chooses a site, and then serves only B.
#   SAN_fault=loss     site A loses its host and its half of the array together
#   SAN_fault=split    all links between the sites fail, and the host of site A keeps running
#   SAN_fault=loss san.sh run -n 2 -s 2G cases/stretched.sh
# shellcheck disable=SC1091,SC2016,SC2317
# shellcheck source=tests/san/guest/check
. check
. disks
. libvirt
OPTIONS=on_evict=/usr/libexec/luna/stop-vms
# The longest pause that NetApp states for SnapMirror active sync.
ARBITRATION_SECONDS=50

eventually() { for _ in {1..150}; do "$@" && return; sleep 2; done; return 1; }
# Both hosts share one kernel, so only the loss of both addresses separates them.
network() {
    ip addr "$1" 10.99.0.1/32 dev fabric
    ip addr "$1" 10.99.0.2/32 dev fabric
}
runs_on() { luna ha /mnt/h2 2>&1 | grep -Eq "^$2 +$1 .*  running"; }
# writes a|b VM: the number of blocks that the guest has written since its start, including the one that counts its boots
writes() { "$1" domblkstat "$2" hda | awk '/wr_bytes/ { print int($NF / 4096) }'; }
has_more_writes() { [ "$(writes "$1" "$2")" -gt "$3" ]; }
keeps_writing() { eventually has_more_writes "$1" "$2" $(($(writes "$1" "$2") + 10)); }
# start_vm a|b NAME
start_vm() {
    must on "$1" dd if=/run/disk of="/srv/vms/$2.raw" bs=64M conv=sync,fsync
    cat >"/run/$2.xml" <<END
<domain type='qemu'><name>$2</name><memory unit='MiB'>32</memory><os><type arch='x86_64' machine='pc'>hvm</type></os><devices>
<disk type='file'><driver name='qemu' type='raw' cache='directsync'/><source file='/srv/vms/$2.raw'/><target dev='hda'/></disk>
<controller type='usb' model='none'/><memballoon model='none'/></devices></domain>
END
    must "$1" define "/run/$2.xml"
    must "$1" start "$2"
    must eventually has_more_writes "$1" "$2" 10
}
# is_executing PID: whether a thread of the process is running or may wake up by itself. One that waits for the LUN stops as soon as it returns.
is_executing() { grep -qs '^State:.[RS]' /proc/"$1"/task/*/status; }
# The PID file of the new instance exists before its guest executes anything.
watch_for_overlap() {
    until [ -e /run/stop-watching ]; do
        if [ -e /run/hostb/qemu/east.pid ]; then
            if is_executing "$old_qemu"; then echo overlap; else echo alone; fi
        fi
        sleep 0.5
    done >/out/instances
}
# The children of the daemon go first, because one of them would run stop-vms.
power_off_site_a() {
    local daemon
    daemon=$(pgrep -f "mount --daemon /dev/san/h1 ")
    pkill -KILL -P "$daemon"
    kill -KILL "$daemon" "$service_a" "$(</run/a.pid)" "$old_qemu"
}

install_packages
network add
must luna mkfs -y -f /dev/san/h1
mkdir -p /srv/vms /mnt/h2
# The second host would keep the mount of the first one.
must luna mount /dev/san/h2 /mnt/h2 --name h2 --listen 10.99.0.2:7700 -o $OPTIONS
start_b
must on b umount -il /mnt/h2
must luna mount /dev/san/h1 /srv/vms --name h1 --listen 10.99.0.1:7700 -o $OPTIONS
start_a
unshare -m bash -c 'umount -il /mnt/h2; exec luna ha --serve' >/out/ha-a.log 2>&1 &
service_a=$!
on b luna ha --serve >/out/ha-b.log 2>&1 &
must luna ha /srv/vms --enable
is "both hosts are ready" "\[0\]" eventually luna ha /srv/vms
as --32 -o /run/guest.o "$REPO/tests/hosts/guest.S" && ld -m elf_i386 -Ttext 0x7c00 --oformat binary -o /run/disk /run/guest.o
start_vm a east
start_vm b west
must eventually runs_on h1 east
must eventually runs_on h2 west
is "each site could take the VM of the other" "\[0\]" eventually luna ha /mnt/h2

old_qemu=$(</run/libvirt/qemu/east.pid)
is "the watch sees a running VM" "\[0\]" is_executing "$old_qemu"
watch_for_overlap &
watcher=$!
completed=$(writes a east)
network del
san cut all a
san cut all b
[ "${SAN_fault:?}" = split ] || power_off_site_a
sleep $ARBITRATION_SECONDS
san heal h2 b
served=$SECONDS

is "the VM of site A runs on site B" "\[0\]" eventually test -e /run/hostb/qemu/east.pid
echo "        $((SECONDS - served)) s after the array has resumed"
is "  as HA reports" "\[0\]" eventually runs_on h2 east
is "  after a fence by reservation" "h1 was fenced \(the LUN rejects its writes\)" luna events /mnt/h2
is "  and writes" "\[0\]" keeps_writing b east
is "the VM of site B writes again" "\[0\]" keeps_writing b west
[ "$SAN_fault" = loss ] || is "the old instance still exists, and is suspended" "^State:.T" grep -h '^State:.T' /proc/"$old_qemu"/task/*/status

# The writes that multipath has queued on site A now reach the array.
network add
san heal all a
san heal h1 b
is "when site A is back, its old instance is gone" "\[0\]" eventually test ! -e "/proc/$old_qemu/task/$old_qemu/fd/0"
is "  and the new one keeps writing" "\[0\]" keeps_writing b east
touch /run/stop-watching
wait $watcher
is "the VM has never run twice" "^alone \[0\]" sort -u /out/instances

must b suspend east
added=$(($(writes b east) - 1))
must b destroy east
must b destroy west
is "it has booted once more, and its disk has no gap" "^2 [0-9]+ \[0\]" shown written /mnt/h2/east.raw
read -r _ last < <(written /mnt/h2/east.raw)
is "  and had every write from before the fault" "\[0\]" test $((last - added)) -ge "$completed"
is "the VM of site B has not booted again" "^1 [0-9]+ \[0\]" shown written /mnt/h2/west.raw
# The namespace of the service has its own copy of the lost mount.
[ "$SAN_fault" = loss ] || kill "$service_a"
wait "$service_a"
umount -il /srv/vms
is "the host of site A joins again" "\[0\]" timeout 120 luna mount /dev/san/h1 /srv/vms --name h1 --listen 10.99.0.1:7701
is "  and reads the same disk" "^ \[0\]" cmp /srv/vms/east.raw /mnt/h2/east.raw

pkill -xf 'luna ha --serve'
end_b
is "umount h1" "\[0\]" timeout 60 luna umount /srv/vms
is "umount h2" "\[0\]" timeout 60 luna umount /mnt/h2
is "fsck" "clean.*\[0\]" luna fsck -n /dev/san/h2
exit "$failed"
