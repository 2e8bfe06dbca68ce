#!/bin/bash
# Runs in a copy of the machine (run.sh), without systemd: `luna setup` on a mount that is in use, on a new one, and against conflicts.
set -euo pipefail
trap 'echo "line $LINENO has failed"; cat /etc/fstab /shared/out' ERR
dpkg --install /shared/luna_*.deb >/dev/null
dir='/srv/my "vms" #1'
printf '# Gr\xf6\xdfe\r\nproc /proc proc defaults 0 0' >/etc/fstab
cp /etc/fstab /shared/original
for name in a b; do
    truncate -s 2G "/shared/$name 1.lun"
    luna mkfs --yes --slots 4 "/shared/$name 1.lun" >/dev/null
done

# refused TEXT ARGUMENT...: the command fails, and changes nothing.
refused() {
    cp /etc/fstab /shared/before
    if luna setup "${@:2}" >/shared/out 2>&1; then return 1; fi
    grep -qF -- "$1" /shared/out && cmp /etc/fstab /shared/before
}
# json EXPRESSION: it is true of the last result, r.
json() { /usr/bin/python3 -c "import json; r = json.load(open('/shared/out')); assert $1, r"; }

mkdir -p "$dir"
touch "$dir/image.raw"
refused "would hide the files" "/shared/a 1.lun" "$dir" --yes
rm "$dir/image.raw"
refused "unknown mount option" "/shared/a 1.lun" "$dir" --yes -o dicsard
refused "the LUN comes first" "$dir" "/shared/a 1.lun" --yes

# The mount was made by hand, and a process keeps writing to it.
luna mount "/shared/a 1.lun" "$dir" -o cache=128M,name=first
exec 5>"$dir/log"
echo before >&5
refused "--yes" "/shared/a 1.lun" "$dir"
refused "another volume" "/shared/b 1.lun" "$dir" --yes
luna setup "/shared/a 1.lun" "$dir" --dry-run --json >/shared/out
json "not r['changed'] and [change['check'] for change in r['changes']] == ['fstab', 'mount', 'mount-point']"
cmp /etc/fstab /shared/original
luna setup "/shared/a 1.lun" "$dir/" --yes --json >/shared/out
json "r['changed'] and not r['conflicts'] and not [f for f in r['findings'] if f['check'] in ('fstab', 'late-lun', 'boot-mount', 'on-evict')]"
cmp /etc/fstab.before-luna.1 /shared/original
cmp --bytes="$(wc -c </shared/original)" /etc/fstab /shared/original
echo after >&5
exec 5>&-
[ "$(xargs <"$dir/log")" = "before after" ]
luna status "$dir" --json >/shared/out
json "r['on_evict'] and not r['discard'] and r['resume']['is_automatic']"
luna setup "/shared/a 1.lun" "$dir" >/shared/out
grep -qx "Nothing to change." /shared/out
grep -qE "^Linux [^ ]+ (can|cannot) resume" /shared/out
refused "cache=128M instead of cache=1G" "/shared/a 1.lun" "$dir" --yes -o cache=1G

# The doctor sees an option that is only in fstab, or only in the mount, and the problems of backups.
sed -i 's/cache=128M/lanes=2/' /etc/fstab
luna doctor "$dir" >/shared/out
grep -q "has lanes=2, but the running mount does not" /shared/out
sed -i 's/lanes=2,//' /etc/fstab
luna doctor "$dir" >/shared/out
grep -q "the running mount has cache=128M, but" /shared/out
mkdir "$dir/web" /mnt/backup
truncate -s 64M "$dir/web/disk.raw"
mount -t tmpfs share /mnt/backup
luna protect "$dir" --backup /mnt/backup >/shared/out 2>&1
umount /mnt/backup
luna protect "$dir" --run >/shared/out 2>&1 || true
luna status "$dir" --json >/shared/status || true
luna doctor "$dir" --json >/shared/out || true
json "(found := {p['why'] for p in json.load(open('/shared/status'))['problems']}) and len(found) == len([f for f in r if f['check'] == 'state' and f['state'] != 'ok'])"

# The line mounts the volume again, and a second volume gets its directory, its line and its mount.
umount "$dir"
luna setup "/shared/a 1.lun" "$dir" --yes --json >/shared/out
json "[change['check'] for change in r['changes']] == ['mount']"
refused "already mounts this volume" "/shared/a 1.lun" /srv/other --yes
luna setup "/shared/b 1.lun" /srv/new/b --yes -o noresume >/shared/out
# A later run respects that choice, and the doctor does not object.
luna setup "/shared/b 1.lun" /srv/new/b --json >/shared/out
json "not r['changes'] and not [f for f in r['findings'] if f['check'] == 'resume']"
luna status /srv/new/b --json >/shared/out
json "'resume' not in r"
umount "$dir" /srv/new/b

# Nothing can be created below an unmounted volume, not even in a directory that was there before.
chattr -i /srv/new/b
mkdir /srv/new/b/images
mount /srv/new/b
luna setup "/shared/b 1.lun" /srv/new/b --yes >/shared/out
umount /srv/new/b
for below in "$dir" /srv/new/b /srv/new/b/images; do
    if touch "$below/image.raw" 2>/dev/null; then false; fi
done

# With libvirt and SELinux, which these files stand for, VMs need a boolean unless the volume has a context.
touch /usr/sbin/virtqemud
mount -t tmpfs stand-in /sys/fs
mkdir -p /sys/fs/selinux/booleans
printf '0 0' >/sys/fs/selinux/booleans/virt_use_fusefs
luna setup "/shared/a 1.lun" "$dir" --dry-run --json >/shared/out
json "[c['actions'] for c in r['changes'] if c['check'] == 'selinux'] == [[{'run': ['setsebool', '-P', 'virt_use_fusefs', 'on']}]]"
luna setup "/shared/a 1.lun" "$dir" --dry-run --json -o context=system_u:object_r:svirt_image_t:s0 >/shared/out
json "not [c for c in r['changes'] if c['check'] == 'selinux']"
mount "$dir"
luna setup "/shared/a 1.lun" "$dir" --dry-run --json -o context=system_u:object_r:svirt_image_t:s0 >/shared/out
json "not [c for c in r['changes'] if c['check'] == 'selinux'] and 'mount it again' in str(r['todo'])"
umount "$dir"
echo passed
