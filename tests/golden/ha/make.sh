#!/bin/bash
# Makes the golden volume with high availability of one release, with the binary of that release and the real libvirt of target/hosts.
# Run it once per release, as root.
#
#   tests/contain.sh tests/golden/ha/make.sh COMMIT "$(tests/earlier.sh COMMIT)"
#
# It writes COMMIT.tar.xz beside this script, which tests/tests/all/golden_ha.rs opens:
#
#   lun          a volume on which host-b has failed and was drained, and host-a has restarted what it could
#   host/        the definitions that libvirt has on host-a, and the marks of its running VMs
#   expected/    the definition and the TPM state that golden-db has last had on host-b
#   report.json  the output of `luna ha` on host-a; events.json is that of `luna events`
#
# When a release stores a new field in a record, give it a value here.
set -euo pipefail
if [ $# != 2 ]; then
    echo "usage: tests/golden/ha/make.sh COMMIT LUNA" >&2
    exit 2
fi
# The hosts start an SSH server.
[ -n "${LUNA_GOLDEN_UNSHARED:-}" ] || LUNA_GOLDEN_UNSHARED=1 exec unshare --net "$0" "$@"
luna=$(realpath "$2")
here=$(dirname "$(realpath "$0")")
tree=$here/../../..
output=$here/$1.tar.xz
if [ -e "$output" ]; then
    echo "make.sh: $output exists, and golden volumes are never replaced. Use the name of another commit." >&2
    exit 1
fi
packages=$(realpath -e "$(printf '%s\n' "$tree"/target/hosts/[0-9]* | sort --version-sort | tail -n 1)")
# The definitions and the marks have absolute paths, so the test uses the same mount point.
volume=/tmp/luna-golden/ha/volume
work=$(mktemp -d)
cd "$work"
# The first process of each host.
declare -A init

# on HOST COMMAND...
on() {
    nsenter --target "${init[$1]}" --mount --uts --ipc --pid env -i PATH=/usr/local/sbin:/usr/sbin:/usr/bin HOME=/root TZ=UTC "${@:2}"
}

# wait_for PATTERN COMMAND...
wait_for() {
    local deadline=$((SECONDS + 120))
    local text
    until text=$("${@:2}" 2>&1 || true) && grep -qE "$1" <<<"$text"; do
        if [ $SECONDS -gt $deadline ]; then
            echo "make.sh: '${*:2}' has not printed '$1', but: $text" >&2
            exit 1
        fi
        sleep 1
    done
}

ha() {
    on host-a luna ha $volume "$@"
}

# The addresses of failed hosts stay on the volume, and later hosts try them. No other process should ever listen there.
mount_volume() {
    on "$1" mkdir -p $volume
    on "$1" luna mount /dev/mapper/mpatha $volume --name "$1" --listen "127.76.85.1:$2" -o on_evict=/bin/true
}

boot() {
    local host=$1
    mkdir "$host"
    touch "$host.hosts"
    unshare --pid --fork --kill-child --mount --uts --ipc --propagation private \
        bash "$tree/tests/hosts/init.sh" "$work/$host" "$host" "$packages" "$luna" "$device" >"$host.log" 2>&1 &
    wait_for '^ready$' cat "$host.log"
    init[$host]=$(pgrep --parent $!)
    install -D "$tree/integrations/libvirt/hook" "/proc/${init[$host]}/root/etc/libvirt/hooks/qemu.d/luna"
    cp key key.pub "$tree/tests/hosts/libvirt.sh" "/proc/${init[$host]}/root/tmp"
    on "$host" bash /tmp/libvirt.sh /tmp/key
    on "$host" truncate -s 1M /tmp/local.raw /tmp/tools.iso
}

# disk TARGET FILE
disk() {
    echo "<disk type='file'><driver name='qemu' type='raw'/><source file='$2'/><target dev='$1'/></disk>"
}

# start HOST NAME DEVICES: the guest has nothing to boot.
start() {
    on "$1" truncate -s 1M "$volume/$2.raw"
    on "$1" tee /tmp/domain.xml >/dev/null <<END
<domain type='qemu'><name>$2</name><memory unit='MiB'>64</memory><os><type arch='x86_64' machine='pc'>hvm</type></os>
<devices>$(disk hda "$volume/$2.raw")<controller type='usb' model='none'/><memballoon model='none'/>$3</devices></domain>
END
    on "$1" virsh -q define /tmp/domain.xml
    on "$1" virsh -q start "$2"
    wait_for "^$2 +$1 " ha
}

# golden-web survives the failure of its host, golden-db may not leave it, and golden-broken has lost its image. golden-dev is stopped.
# golden-lab is excluded, and golden-local has a disk on its host.
create_vms() {
    local cdrom="<disk type='file' device='cdrom'><source file='/tmp/tools.iso'/><target dev='hdc'/></disk>"
    start host-a golden-dev ''
    start host-a golden-lab ''
    on host-a virsh -q destroy golden-dev
    on host-a virsh -q destroy golden-lab
    start host-a golden-local "$(disk hdb /tmp/local.raw)"
    start host-b golden-web "$cdrom"
    start host-b golden-db "<tpm model='tpm-tis'><backend type='emulator' version='2.0'/></tpm>"
    start host-b golden-broken ''
    on host-b rm $volume/golden-broken.raw
    ha golden-web --priority high --apart shop --hosts host-a,host-b
    ha golden-db --apart shop --hosts host-b
    ha golden-dev --priority low
    ha golden-lab --exclude
}

fail_host_b() {
    local root=/proc/${init[host-b]}/root
    # The firmware has initialized the TPM by then, and the service has saved that state.
    sleep 5
    cp "$root/etc/libvirt/qemu/golden-db.xml" "$root"/var/lib/libvirt/swtpm/*/tpm2/tpm2-00.permall expected
    on host-b sync --file-system $volume
    kill -KILL "${init[host-b]}"
    wait_for 'restarted at' ha golden-web
    wait_for 'lacks .*golden-broken.raw' ha golden-broken
    ha --drain host-b
}

# The VMs of host-a must still count as running, so nothing may notice their end.
store_host_a() {
    ha --json >report.json || [ $? = 1 ]
    on host-a luna events $volume --json >events.json
    on host-a tar --create --directory / etc/libvirt/qemu run/luna/ha | tar --extract --directory host
    on host-a pkill -KILL --exact --full 'luna ha --serve'
    on host-a pkill -KILL --exact libvirtd
    on host-a pkill -KILL '^qemu-system'
    sleep 1
    on host-a luna umount $volume
    kill -KILL "${init[host-a]}"
}

ip link set lo up
mkdir host expected
ssh-keygen -q -t ed25519 -N '' -f key
truncate -s 64M lun
"$luna" mkfs --yes --slots 2 --label ha lun >/dev/null
device=$(losetup --find --show lun)
boot host-a
boot host-b
mount_volume host-a 61001
mount_volume host-b 61002
on host-a luna tune $volume failover=20s
for host in host-a host-b; do
    on $host luna ha --serve 2>&1 | sed "s/^/$host: /" &
done
ha --enable
ha --overcommit 1.5
create_vms
fail_host_b
store_host_a
losetup --detach "$device"
tar --create --xz --sparse --numeric-owner --file "$output" lun host expected report.json events.json
rm -rf --one-file-system "$work"
ls -l "$output"
