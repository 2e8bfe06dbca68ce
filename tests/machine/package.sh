#!/bin/bash
# Runs in a copy of the machine (run.sh) and changes its installed packages. /shared/repo has two versions of the packages.
set -euo pipefail
fail() { echo "FAILED: $*" >&2; exit 1; }
# no other package source: the packages must go together with what is installed
rm -rf /etc/apt/sources.list /etc/apt/sources.list.d/*
cp /shared/repo/luna.sources /etc/apt/sources.list.d/
export DEBIAN_FRONTEND=noninteractive
apt-get -q update
for old in $(dpkg-query -W -f '${Package} ' luna 2>/dev/null); do dpkg --purge "$old"; done
rm -rf /etc/luna
find /changes ! -type d | sort >/tmp/before

echo "== install"
apt-get -q -y install luna=1-1
truncate -s 4G /shared/lun
mkfs -t luna --label vms --yes --slots 4 /shared/lun
mkdir -p /srv/vms
echo '/shared/lun  /srv/vms  luna  discard,_netdev,name=kvm1,listen=127.0.0.1:0  0  0' >>/etc/fstab
mount /srv/vms
[ "$(findmnt -n -o FSTYPE /srv/vms)" = fuse.luna ] || fail "wrong type of the mount"
luna status /srv/vms
for page in luna luna-mount mkfs.luna mount.luna mount.fuse.luna fsck.luna umount.fuse.luna; do [ -e /usr/share/man/man8/$page.8.gz ] || fail "no manual page $page"; done
bash -c '. /usr/share/bash-completion/completions/luna && complete -p luna' || fail "no completion"
for unit in luna-snapshot@.service luna-snapshot@.timer; do
    [ -e /usr/lib/systemd/system/$unit ] || fail "no unit $unit"
done
[ -d /etc/luna ] || fail "no directory for the configuration of the units"
[ "$(find /etc/systemd -name 'luna*' -printf '%f')" = luna-ha.service ] || fail "the package must enable luna-ha.service, and no other unit"
luna --version
/usr/libexec/luna/stop-vms --version

echo "== upgrade under a running mount"
daemon=$(pidof luna)
exec 3<>/srv/vms/disk
echo before >&3
echo IMAGES=/srv/vms/disk >/etc/luna/send-disk.conf
said=$(apt-get -q -y install luna 2>&1) || fail "the upgrade has failed: $said"
[[ $said = *'luna-send@disk '*'--replicate'* ]] || fail "the upgrade does not warn of luna-send@: $said"
rm /etc/luna/send-disk.conf
[ "$(dpkg-query -W -f '${Version}' luna)" = 1-2 ] || fail "not upgraded"
[ "$(pidof luna)" = "$daemon" ] || fail "the upgrade has touched the daemon"
echo after >&3
exec 3>&-
[ "$(cat /srv/vms/disk)" = $'before\nafter' ] || fail "the disk has other data"

echo "== remove under a running mount, and install again"
apt-get -q -y remove luna
[ "$(cat /srv/vms/disk)" = $'before\nafter' ] || fail "the mount does not survive the removal of the package"
apt-get -q -y install luna=1-1

echo "== unmount"
umount /srv/vms
! pidof luna || fail "umount has not waited for all processes of the mount: $(ps -C luna -o pid,stat,args)"
fsck -t luna /shared/lun -n

echo "== the package for Proxmox VE, without Proxmox VE"
remove_plugin() {
    dpkg --force-depends --install /shared/old/luna-proxmox_1-1_all.deb >&2
    luna-proxmox-selftest --help >&2 || fail "the self-test does not start"
    [ -e /usr/share/man/man8/luna-proxmox-selftest.8.gz ] || fail "no manual page luna-proxmox-selftest"
    # an upgrade keeps the plugin, so it must not warn
    dpkg --force-depends --install /shared/old/luna-proxmox_1-1_all.deb >/tmp/upgrade 2>&1
    ! grep storage.cfg /tmp/upgrade >&2 || fail "an upgrade of luna-proxmox warns"
    dpkg --purge luna-proxmox >/tmp/removal 2>&1 || fail "luna-proxmox cannot be removed: $(cat /tmp/removal)"
}
remove_plugin
mkdir /etc/pve
printf 'dir: luna\n\tpath /srv/vms\n\n#luna: old\n' >/etc/pve/storage.cfg
remove_plugin
! grep storage.cfg /tmp/removal || fail "the removal warns without a storage of the type luna"
printf '\nluna: vms\n\tpath /srv/vms\n' >>/etc/pve/storage.cfg
remove_plugin
grep -q 'warning: /etc/pve/storage.cfg' /tmp/removal && grep -qx '  vms' /tmp/removal || fail "the removal does not warn: $(cat /tmp/removal)"
rm -r /etc/pve /tmp/upgrade /tmp/removal

echo "== purge"
apt-get -q -y purge luna
# dpkg and apt keep notes of their own, and this script has changed fstab
left() {
    find /changes ! -type d -o -name '*luna*' | sort | comm -13 /tmp/before - |
        grep -vE '^/changes/(var/(lib/(dpkg|apt|systemd)|log|cache)/|etc/fstab$)' || true
    ls -d /run/luna 2>/dev/null || true
}
[ -z "$(left)" ] || fail "left after the purge: $(left)"

echo "== a machine whose /sbin is a directory of its own"
rm /sbin && mkdir /sbin
apt-get -q -y install luna
[ -x /sbin/mount.luna ] && [ -x /sbin/mount.fuse.luna ] && [ -x /sbin/fsck.luna ] || fail "mount(8) and fsck(8) find no helper"
apt-get -q -y purge luna
[ -z "$(ls /sbin)" ] || fail "left in /sbin: $(ls /sbin)"
echo "== all is well"
