#!/bin/bash
# Runs in a copy of the machine (run.sh): boots systemd with three Luna mounts and shuts it down. Afterwards, /shared/journal has the journal, with
# the order of events as "events", and /shared/checks what was seen in between.
#
#   /srv/vms    from the line in fstab that docs/install.md has
#   /srv/hand   mounted by hand in a login session
#   /srv/spare  by luna@spare.service
set -euo pipefail
units=/etc/systemd/system
dpkg --install /shared/luna_*.deb >/dev/null

for name in vms hand spare; do
    mkdir -p /srv/$name
    truncate -s 4G /shared/$name.lun
    luna mkfs --label $name --yes --slots 4 /shared/$name.lun >/dev/null
done
# There is no udev in the copy, so no /dev/disk/by-label. The rest of the line is that of the documentation.
sed "s|^LABEL=vms|/shared/vms.lun|" /shared/fstab >>/etc/fstab
mkdir -p $units/luna@spare.service.d
printf '[Service]\nEnvironment=LUN=/shared/spare.lun\n' >$units/luna@spare.service.d/lun.conf

# The sender is started below, and must have stopped when the volumes are unmounted.
mkdir -p /etc/luna $units/luna-protect.service.d
# the delay would let an unmount that does not wait go first
cat >$units/luna-protect.service.d/event.conf <<'END'
[Service]
ExecStop=/bin/sleep 1.5
ExecStopPost=/bin/sh -c 'echo "sender stop, $$SERVICE_RESULT, $$(systemctl is-active srv-vms.mount)" >/shared/sender'
END

# the services below print events
cat >/usr/local/bin/event <<'END'
#!/bin/sh
if pidof luna >/dev/null; then echo "$*, luna runs"; else echo "$*, no luna"; fi
END
# the guests write until they are stopped, and need all three mounts for that
cat >/usr/local/bin/guests <<'END'
#!/bin/bash
for name in vms hand spare; do
    if [ "$1" = start ] && [ $name = hand ]; then continue; fi
    mountpoint -q /srv/$name && echo "$1" >>/srv/$name/disk && sync /srv/$name/disk || event "guests have no /srv/$name at their $1"
done
event "guests $1"
END
chmod +x /usr/local/bin/*

# The dependencies of Debian 12's multipathd.service, networking.service and libvirt-guests.service.
service() {
    printf '[Unit]\n%s\n[Service]\nType=oneshot\nRemainAfterExit=yes\nSyslogIdentifier=events\nExecStart=%s\nExecStop=%s\n' \
        "$2" "$3" "$4" >$units/$1.service
}
service multipathd $'DefaultDependencies=no\nConflicts=shutdown.target\nBefore=local-fs-pre.target shutdown.target' \
    '/usr/local/bin/event multipathd start' '/usr/local/bin/event multipathd stop'
service networking $'DefaultDependencies=no\nAfter=local-fs.target\nBefore=network.target network-online.target shutdown.target
Wants=network.target\nConflicts=shutdown.target' '/usr/local/bin/event network start' '/usr/local/bin/event network stop'
service libvirt-guests $'After=network.target time-sync.target libvirtd.socket' '/usr/local/bin/guests start' '/bin/sh -c "sleep 1; guests stop"'
service checks $'After=remote-fs.target libvirt-guests.service' '/bin/bash /shared/checks.sh' /bin/true
printf '[Unit]\nRequires=basic.target\nAfter=basic.target\nWants=%s\n' \
    'remote-fs.target multipathd.service networking.service libvirt-guests.service checks.service luna@spare.service' >$units/machine.target

cat >/shared/checks.sh <<'END'
exec >/shared/checks 2>&1
# a login session is a scope in user.slice, which a shutdown stops at once
systemd-run --quiet --scope --slice=user-0.slice luna mount /shared/hand.lun /srv/hand
for name in vms hand spare; do
    # systemd reads the table of mounts a little later
    for _ in {1..50}; do systemctl --quiet is-active srv-$name.mount && break; sleep 0.1; done
    systemctl show srv-$name.mount -p Before -p After | sed "s/^/$name /"
done
mkdir /srv/vms/images /srv/unmounted
truncate -s 1M '/srv/vms/images/web 1.raw' /srv/unmounted/web.raw
printf 'IMAGES="\047/srv/vms/images/web 1.raw\047 /srv/vms/images"\nKEEP=daily=7\n' >/etc/luna/snapshot-vms.conf
echo IMAGES=/srv/unmounted >/etc/luna/snapshot-unmounted.conf
systemctl start luna-snapshot@vms.timer luna-snapshot@vms.service && ls /srv/vms/images/*@vms.* && echo scheduled
! systemctl start luna-snapshot@unmounted.service && [ "$(ls -A /srv/unmounted)" = web.raw ] && echo refused
systemctl show -p ManagedOOMPreference "run-*.scope"
systemctl show -p StatusText luna@spare.service
systemctl --no-pager --no-legend --state=failed list-units
systemd-analyze verify /run/systemd/generator/srv-vms.mount luna@spare.service multipathd.service libvirt-guests.service \
    luna-snapshot@vms.service luna-snapshot@vms.timer && echo verified
luna protect /srv/vms/images --replicate /srv/spare/replica --via 'luna receive'
systemctl start luna-protect.service
for _ in {1..300}; do luna replica list --json /srv/spare/replica 2>/dev/null | grep -q '"path"' && echo replicated && break; sleep 0.1; done
systemd-analyze verify luna-protect.service && echo "sender verified"
systemd-cgls --no-pager
journalctl --sync
systemctl start --no-block --job-mode=replace-irreversibly poweroff.target
END

# what a copy does not need
for unit in systemd-update-utmp.service apt-daily{,-upgrade}.timer dpkg-db-backup.timer man-db.timer; do
    ln -sf /dev/null $units/$unit
done
mkdir -p /shared/journal /var/log/journal
mount --bind /shared/journal /var/log/journal
exec env -i container=luna PATH=/usr/sbin:/usr/bin /lib/systemd/systemd --unit=machine.target
