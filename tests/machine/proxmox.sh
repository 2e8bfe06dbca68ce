#!/bin/bash
# Runs in a copy of the machine (run.sh), without systemd: a node of Proxmox VE without the plugin, from `luna setup` to a lost mount.
# It uses the machine's pvesm if there is one, and then also checks that the storage is never used while the volume is not mounted.
set -Eeuo pipefail
trap 'echo "line $LINENO has failed"; cat /etc/pve/storage.cfg /shared/out' ERR
dpkg --install /shared/luna_*.deb >/dev/null
truncate -s 2G /shared/lun
luna mkfs --yes --slots 4 /shared/lun >/dev/null
disk=/srv/vms/images/100/vm-100-disk-0.raw

# json EXPRESSION: it is true of the last result, r.
json() { /usr/bin/python3 -c "import json; r = json.load(open('/shared/out')); assert $1, r"; }
# fails TEXT COMMAND...
fails() {
    if "${@:2}" >/shared/out 2>&1; then return 1; fi
    grep -qF -- "$1" /shared/out
}
soon() { for _ in {1..600}; do "$@" && return; sleep 0.2; done; return 1; }
# Knows only `add` and `alloc`. docs/internals/assumptions.md has the sources.
install_stand_in() {
    mkdir -p /usr/share/perl5/PVE /etc/pve/qemu-server
    touch /usr/share/perl5/PVE/Storage.pm /etc/pve/storage.cfg
    cat >/usr/sbin/pvesm <<'END'
#!/bin/bash -e
case $1 in
add) { echo "$2: $3"; printf '\t%s %s\n' "${@:4}" | sed 's/--//'; echo; } >>/etc/pve/storage.cfg ;;
alloc) mkdir -p "/srv/$2/images/$3"; truncate -s "$5" "/srv/$2/images/$3/$4" ;;
*) exit 255 ;;
esac
END
    chmod +x /usr/sbin/pvesm
}
has_real_pvesm=$(command -v pvesm || true)
[ -n "$has_real_pvesm" ] || install_stand_in

fails "--no-plugin" luna setup /shared/lun /srv/vms --yes
# As on the kernel of Proxmox VE, a crash of the daemon is to end the mount.
luna setup /shared/lun /srv/vms --no-plugin -o noresume --yes --json >/shared/out
json "[change['check'] for change in r['changes']] == ['fstab', 'mount', 'proxmox-storage', 'mount-point']"
json "not r['conflicts'] and not [f for f in r['findings'] if f['check'].startswith('proxmox-') and f['check'] != 'proxmox-kernel']"
for line in 'dir: vms' 'path /srv/vms' 'is_mountpoint yes' 'shared 1' 'preallocation off'; do grep -qx "\s*$line" /etc/pve/storage.cfg; done
# The other nodes find the storage, and need no option.
luna setup /shared/lun /srv/vms >/shared/out
grep -qx "Nothing to change." /shared/out

# Another node has mistyped the directory.
mkdir /srv/vm
luna mount /shared/lun /srv/vm --name other
setup_says() { luna setup /shared/lun /srv/vms >/shared/out && grep -qF -- "$1" /shared/out; }
soon setup_says "other mounts the volume on /srv/vm, but this host on /srv/vms"
luna umount /srv/vm

# A guest comes back from its backup, with its configuration.
pvesm alloc vms 100 "${disk##*/}" 64M >/shared/out
echo precious | dd of=$disk conv=notrunc,fsync status=none
printf 'name: web\nscsi0: vms:100/%s,size=64M\n' "${disk##*/}" >/etc/pve/qemu-server/100.conf
mkdir -p /mnt/backup
mount -t tmpfs share /mnt/backup
luna protect /srv/vms/images --snapshots hourly=24 --backup /mnt/backup --run >/shared/out 2>&1
grep -q "images/100 .*protected" /shared/out
rm $disk /etc/pve/qemu-server/100.conf
luna backup restore /mnt/backup web --register >/shared/out 2>&1
grep -qaF precious $disk
grep -qx "scsi0: vms:100/${disk##*/},size=64M" /etc/pve/qemu-server/100.conf

# When the mount is lost, stop-vms kills the guest for the HA manager, and mounts the volume again.
ln -sf qemu-system-x86_64 /usr/bin/kvm
kvm -accel tcg -S -nodefaults -display none -drive "file=$disk,format=raw,cache=none,if=none" -daemonize -pidfile /run/100.pid
guest=$(</run/100.pid)
kill -KILL "$(pgrep -f 'mount --daemon .*/srv/vms')"
soon test ! -e "/proc/$guest/fd/0"
soon grep -qsaF precious $disk
soon luna umount /srv/vms
fails "Operation not permitted" env LC_ALL=C mkdir /srv/vms/images

if [ -n "$has_real_pvesm" ]; then
    pvesm status >/shared/out 2>&1
    grep -Eq '^vms +dir +inactive' /shared/out
    fails "is not mounted" pvesm alloc vms 101 vm-101-disk-0.raw 64M
    fails "is not mounted" pvesm list vms
    # This command does not look at is_mountpoint.
    perl -e 'print pack("Q<", 1 << 20), "x" x (1 << 20)' >/shared/stream
    fails "Operation not permitted" pvesm import vms:101/vm-101-disk-0.raw raw+size /shared/stream
    [ -z "$(ls -A /srv/vms)" ]
    mount /srv/vms
    pvesm list vms >/shared/out
    grep -q "^vms:100/${disk##*/} " /shared/out
    umount /srv/vms
    echo "the real pvesm has left the unmounted directory alone"
fi
echo passed
