# shellcheck shell=bash disable=SC2034,SC2154 # This file shares variables with day.sh and hosts.sh.
# Hosts that are guests of QEMU, with Debian's kernel, udev, AppArmor, open-iscsi and multipath. A third guest is the array (array.sh).
# The CPUs are emulated, so no KVM is needed.

# By this factor, the clocks of all guests are slower than real time (slow_clock.c).
SLOWDOWN=${LUNA_SLOWDOWN:-3}
POLL_SECONDS=$((2 * SLOWDOWN))
COMMAND_SECONDS=3000
UNAVOIDABLE_FINDING=
BRIDGES=(lan san1 san2)
SUBNETS=("$LAN" 198.51.100 203.0.113)
started=$EPOCHSECONDS
declare -A qemu_pid
wwid=

host_seconds() { echo $(($(od -An -td8 -N8 "$work/clock") / SLOWDOWN / 1000000000)); }

start_storage() {
    truncate -s 4096 "$work/clock"
    cc -O2 -Wall -Wextra -shared -fPIC -DSLOWDOWN="$SLOWDOWN" -o "$work/slow_clock.so" tests/first-day/slow_clock.c
    ip link add san1 up type bridge
    ip link add san2 up type bridge
    truncate -s 32G "$work/lun"
    power_on array
    # Only a running QEMU advances the clock, by which all later waits end.
    until grep -qs 'the array is ready' "$work/array.log"; do
        if ! is_powered array || [ "$(host_seconds)" -gt 300 ]; then fail "the array does not start"; fi
        sleep 1
    done
}

# The manual leaves the login to the administrator. All settings of open-iscsi and multipath keep their defaults.
connect_to_storage() {
    local host
    for host in "${HOSTS[@]}"; do
        type_on "$host" "iscsiadm -m discovery -t sendtargets -p ${SUBNETS[1]}.${HOST_NUMBER[array]} && iscsiadm -m node --login"
        wait_until 60 "$host has both paths" on "$host" 'udevadm settle && test -b /dev/sda -a -b /dev/sdb'
        wwid=$(on "$host" '/usr/lib/udev/scsi_id --whitelisted /dev/sda')
        type_on "$host" "multipath -a $wwid && multipath && udevadm settle && multipath -ll"
        wait_until 60 "$host has the multipath device" on "$host" "test -b /dev/mapper/$wwid"
    done
}

# As for a further LUN. It rewrites the records of the portals.
rediscover() { must "$1" "iscsiadm -m discovery -t sendtargets -p ${SUBNETS[1]}.${HOST_NUMBER[array]}"; }

# The second controller returns only after the mount, when open-iscsi has long given up.
restore_array() {
    ip link set "${1}1" master san1
    wait_until 300 "$1 reports its missing path" says "$1" 'luna status' '^DEGRADED: .*only 1 of 2 paths'
    ip link set "${1}2" master san2
    wait_until 240 "$1 has stopped logging in" on "$1" '! systemctl is-active luna-login@srv-vms'
    must "$1" "[ \$(iscsiadm -m session | wc -l) = 2 ] && systemctl reset-failed open-iscsi"
}

rename_map() {
    local state='findmnt --noheadings --output ID /srv/vms' before
    before=$(on "$1" "$state")
    must "$1" "printf 'defaults {\\n    user_friendly_names yes\\n}\\n' >/etc/multipath.conf && multipathd reconfigure"
    wait_until 60 "the map of $1 has its new name" on "$1" "udevadm settle && test -b /dev/mapper/mpatha -a ! -e /dev/mapper/$wwid"
    must "$1" 'sleep 10 && rm /etc/multipath.conf && ! luna status | grep "paths to" && multipathd reconfigure'
    wait_until 60 "the map of $1 has its old name" on "$1" "udevadm settle && test -b /dev/mapper/$wwid"
    [ "$(on "$1" "$state")" = "$before" ] || fail "$1 has unmounted the volume"
}

# The host then sees only the single paths, like one whose administrator has not told multipath about the LUN.
remove_map() {
    must "$1" "systemctl stop luna-ha luna-protect && umount $VOLUME && udevadm settle && multipath -w $wwid && multipath -f $wwid"
    must "$1" "test ! -e /dev/mapper/$wwid"
}

adapt_command() { sed "s|/dev/mapper/WWID|/dev/mapper/$wwid|"; }

# check_platform HOST: the guest, which runs there, is confined, and the volume has both paths and is fenced by reservations.
check_platform() {
    must "$1" "virsh dominfo vm1 | grep '^Security label: *libvirt-.*(enforcing)'"
    must "$1" "! journalctl --dmesg | grep -E 'apparmor=\"DENIED\".*(luna|/srv/vms)'"
    must "$1" 'luna status | grep reservation'
    wait_until 60 "$1 has both paths" says "$1" "multipathd show paths raw format '%t'" $'^active *\nactive *$'
}

install_host() {
    local identity=$1/identity index
    write_identity "$2" "$identity"
    mkdir -p "$identity"/etc/{chrony,iscsi,network/interfaces.d}
    echo "InitiatorName=iqn.2003-01.org.example:$2" >"$identity/etc/iscsi/initiatorname.iscsi"
    printf '%s\n' "server $LAN.${HOST_NUMBER[array]} iburst maxpoll 6" 'makestep 1 3' rtcsync >"$identity/etc/chrony/chrony.conf"
    printf '%s\n' '/dev/vda / ext4 defaults 0 0' "$LAN.${HOST_NUMBER[array]}:/mnt/backup /mnt/backup nfs4 _netdev 0 0" >"$identity/etc/fstab"
    for index in "${!SUBNETS[@]}"; do
        printf 'auto eth%s\niface eth%s inet static\n    address %s/24\n' "$index" "$index" "${SUBNETS[index]}.${HOST_NUMBER[$2]}"
    done >"$identity/etc/network/interfaces.d/site"
    # The array has the same disk, but the hosts are no NFS servers.
    mask_units "$identity" getty.target timers.target nfs-{server,blkmap}.service rpcbind.{service,socket} e2scrub_reap.service
    install tests/first-day/array.sh "$identity/array"
}

# Only the first boot gets the host's own files.
make_initrd() {
    local dir=$work/initramfs
    cp -a "$cache/emulated/initramfs" "$dir"
    install tests/first-day/emulated-init.sh "$dir/init"
    [ -e "$work/$1.qcow2" ] || install_host "$dir" "$1"
    [ "$1" != array ] || rm "$dir"/identity/root/*.deb
    (cd "$dir" && find . | busybox cpio -o -H newc 2>/dev/null) >"$work/$1.initrd"
    rm -r "$dir"
}

# power_on HOST [without-array]
power_on() {
    local number=${HOST_NUMBER[$1]} index now
    local options=(-drive "file=$work/$1.qcow2,if=virtio,format=qcow2")
    local arguments=(console=ttyS0 loglevel=4 net.ifnames=0 panic=-1 systemd.show_status=error)
    # Hardening and self-tests are expensive to emulate, and a starved CPU is no lockup.
    arguments+=(mitigations=off init_on_alloc=0 cryptomgr.notests no_timer_check nosoftlockup)
    # The TSC is that of the real CPU, and would ignore the slow clock.
    arguments+=(tsc=unstable clocksource=hpet)
    make_initrd "$1"
    if [ ! -e "$work/$1.qcow2" ]; then
        qemu-img create -q -f qcow2 -F raw -b "$cache/emulated/disk.raw" "$work/$1.qcow2"
        for index in "${!BRIDGES[@]}"; do
            ip tuntap add "$1$index" mode tap
            ip link set "$1$index" up master "${BRIDGES[index]}"
        done
    fi
    if [ -n "${2:-}" ]; then
        ip link set "${1}1" nomaster
        ip link set "${1}2" nomaster
    fi
    for index in "${!BRIDGES[@]}"; do
        options+=(-netdev "tap,id=net$index,ifname=$1$index,script=no,downscript=no")
        options+=(-device "virtio-net-pci,netdev=net$index,romfile=,mac=52:54:00:00:0$index:$(printf %02d "$number")")
    done
    if [ "$1" = array ]; then
        # The target reports the write cache of this disk, and the doctor would warn about one.
        options+=(-m 512 -drive "file=$work/lun,if=virtio,format=raw,discard=unmap,cache=writethrough")
        arguments+=(next_init=/array "array_addresses=${SUBNETS[0]}.$number,${SUBNETS[1]}.$number,${SUBNETS[2]}.$number")
    else
        options+=(-m 2048)
        arguments+=(next_init=/usr/lib/systemd/systemd)
    fi
    # The hosts must agree on the time of day, whenever they boot.
    now=$(date --utc --date "@$((started + $(host_seconds)))" +%FT%T)
    SLOW_CLOCK=$work/clock LD_PRELOAD=$work/slow_clock.so \
        qemu-system-x86_64 -name "$1" -accel tcg,tb-size=512 -machine q35 -cpu Westmere,+rdrand -nodefaults \
        -display none -no-reboot -rtc "base=$now,clock=vm" -uuid "$(printf '00000000-0000-4000-8000-%012d' "$number")" -serial stdio \
        -kernel "$cache/emulated/vmlinuz" -initrd "$work/$1.initrd" -append "${arguments[*]}" "${options[@]}" >>"$work/$1.log" 2>&1 &
    qemu_pid[$1]=$!
    disown
}

is_powered() { kill -0 "${qemu_pid[$1]}" 2>/dev/null; }

cut_power() { kill -KILL "${qemu_pid[$1]}"; }
