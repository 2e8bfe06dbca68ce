# shellcheck shell=bash disable=SC2034,SC2154 # This file shares variables with day.sh and hosts.sh.
# Hosts that boot systemd in namespaces. They run at native speed, but have no udev events, iSCSI, multipath or AppArmor.

POLL_SECONDS=1
COMMAND_SECONDS=300
# The clock belongs to the shared kernel, so no container can synchronize it.
UNAVOIDABLE_FINDING='^warn +clock: '
LUN=nbd://$LAN.254/vms

host_seconds() { echo $SECONDS; }

start_storage() {
    mkdir "$work/backup"
    "$LUNA_BIN" serve "$work/lun" --create 32G --listen "$LAN.254:10809" --allow "$LAN.0/24" --export vms >"$work/array.log" 2>&1 &
    wait_until 60 "the NBD server listens" bash -c ": </dev/tcp/$LAN.254/10809"
}

connect_to_storage() { :; }

check_platform() { :; }

rediscover() { :; }

restore_array() { must "$1" 'ip rule delete ipproto tcp dport 10809 prohibit'; }

# An NBD export has neither a device nor a link for its label.
adapt_command() { sed "s|/dev/mapper/WWID|$LUN|; s|LABEL=vms|$LUN|"; }

install_host() {
    local changes=$work/$1/changes
    mkdir -p "$changes/etc/libvirt" "$work/$1"/{overlay,root}
    write_identity "$1" "$changes"
    mask_units "$changes" getty.target timers.target
    # A container has no DMI table, from which libvirt would take the host's UUID, and cannot create devices or enable cgroup controllers.
    cp -a "$root"/etc/libvirt/{libvirtd,qemu}.conf "$changes/etc/libvirt/"
    echo 'host_uuid_source = "machine-id"' >>"$changes/etc/libvirt/libvirtd.conf"
    printf '%s\n' 'cgroup_controllers = [ ]' 'namespaces = [ ]' >>"$changes/etc/libvirt/qemu.conf"
}

# power_on HOST [without-array]
power_on() {
    local number=${HOST_NUMBER[$1]}
    [ -d "$work/$1" ] || install_host "$1"
    # The kernel removes the network namespace of the previous boot only after a while.
    ip link delete "$1" 2>/dev/null || true
    ip netns add "$1"
    ip link add "$1" up master lan type veth peer name eth0 address "52:54:00:00:00:0$number" netns "$1"
    ip -n "$1" address add "$LAN.$number/24" dev eth0
    ip -n "$1" link set eth0 up
    [ -z "${2:-}" ] || ip -n "$1" rule add ipproto tcp dport 10809 prohibit
    [ ! -d "$cgroup/$1" ] || find "$cgroup/$1" -depth -type d -delete
    mkdir "$cgroup/$1"
    (
        echo 0 >"$cgroup/$1/cgroup.procs"
        exec 3<"/run/netns/$1"
        ip netns delete "$1"
        exec nsenter --net=/proc/self/fd/3 unshare --cgroup --mount --uts --ipc --pid --fork \
            tests/first-day/container-init.sh "$root" "$work/$1" "$work/backup"
    ) >>"$work/$1.log" 2>&1 &
    disown
    wait_until 60 "$1 is on" is_powered "$1"
}

is_powered() { grep -qx 'populated 1' "$cgroup/$1/cgroup.events"; }

cut_power() {
    # Otherwise, the kernel would close the host's connections, which a dead host cannot do.
    ip link set "$1" down
    echo 1 >"$cgroup/$1/cgroup.kill"
}
