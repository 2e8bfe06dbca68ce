#!/bin/bash
# Runs in a copy of the machine (run.sh): boots systemd with the documented fstab line while the storage is down. /shared/checks has a trace
# of the checks, and the line "passed" if all of them held.
#
#   /srv/vms       a block device, by its label, that appears late
#   /srv/vm disks  an NBD export whose server starts late
#   /srv/gone-lun  never appears, so the administrator ends the wait
#   /srv/plain     a line without x-luna.wait, whose LUN is present
#   /srv/lost      is lost after the boot, for longer than stop-vms keeps trying
set -euo pipefail
units=/etc/systemd/system
dpkg --install /shared/luna_*.deb >/dev/null

for name in block nbd plain lost; do
    truncate -s 1G /shared/$name.lun
    luna mkfs --label late-$name --yes --slots 2 /shared/$name.lun >/dev/null
done
{
    sed 's|^LABEL=vms|LABEL=late-block|' /shared/fstab
    sed 's|^LABEL=vms|nbd://127.0.0.1/vms|; s|/srv/vms|/srv/vm\\040disks|' /shared/fstab
    sed 's|^LABEL=vms|/shared/gone.lun|; s|/srv/vms|/srv/gone-lun|' /shared/fstab
    sed 's|^LABEL=vms|/shared/lost.lun|; s|/srv/vms|/srv/lost|; s|on_evict|on_evict=/usr/local/sbin/hasty-stop-vms|' /shared/fstab
    echo '/shared/plain.lun /srv/plain luna discard,_netdev,x-systemd.mount-timeout=10min 0 0'
} >>/etc/fstab
# In a container, systemd has no device units, and generates no mount unit for a device.
printf '[Mount]\nWhat=/dev/disk/by-label/late-block\nWhere=/srv/vms\nType=luna\nOptions=%s\n' "$(awk '{ print $4 }' /shared/fstab)" >$units/srv-vms.mount
printf '#!/bin/sh\necho "$*" >>/run/logins\nexit 8\n' | tee /usr/local/sbin/{iscsiadm,nvme} >/dev/null
# The delays between the attempts add up to a quarter of an hour. strace cuts each to 0.2 s, which leaves systemd time to see the unmount.
cat >/usr/local/sbin/hasty-stop-vms <<'END'
#!/bin/sh
strace -o /dev/null -e trace=clock_nanosleep -e inject=clock_nanosleep:retval=0:delay_enter=200000 /usr/libexec/luna/stop-vms "$@"
echo $? >/run/stop-vms-status
END
chmod +x /usr/local/sbin/{iscsiadm,nvme,hasty-stop-vms}

# These stand-ins fail if they start before the mounts.
guests='libvirtd.service virtqemud.service libvirt-guests.service pve-guests.service pve-ha-lrm.service'
for unit in $guests; do
    printf '[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=mountpoint /srv/vms\nExecStart=mountpoint "/srv/vm disks"\n' >"$units/$unit"
done
printf '[Unit]\nSuccessAction=poweroff\nFailureAction=poweroff\n[Service]\nExecStart=/bin/bash /shared/checks.sh %s\n' "$guests" >$units/checks.service
printf '[Unit]\nRequires=basic.target\nAfter=basic.target\nWants=%s\n' \
    "remote-fs.target systemd-user-sessions.service checks.service $guests" >$units/machine.target

cat >/shared/checks.sh <<'END'
exec >/shared/checks 2>&1
trap 'systemctl list-jobs; journalctl --no-pager --lines 80' ERR
set -ex
eventually() {
    local deadline=$((SECONDS + 150))
    until "$@"; do
        [ $SECONDS -lt $deadline ] || return 1
        sleep 1
    done
}
eventually systemctl is-active systemd-user-sessions.service
[ ! -e /run/nologin ]
mountpoint /srv/plain
eventually systemctl is-failed srv-vms.mount
eventually systemctl is-failed 'srv-vm\x20disks.mount'
eventually grep -e --loginall=automatic /run/logins
eventually grep connect-all /run/logins
luna status /srv/gone-lun | grep -F "systemctl stop 'luna-wait@srv-gone\x2dlun'"
# A manual mount does not wait.
status=0
timeout 60 mount '/srv/vm disks' || status=$?
[ $status = 32 ]
systemctl stop 'luna-wait@srv-gone\x2dlun.service'
luna status /srv/gone-lun | grep 'otherwise run: mount /srv/gone-lun'
for unit; do [ "$(systemctl is-active "$unit")" = inactive ]; done

systemd-run luna serve /shared/nbd.lun --listen 127.0.0.1:10809 --export vms
# The copy has no udev, so this script makes the device node and its link. Another test may take a free loop device first.
mknod /dev/loop-control c 10 237
attach() {
    loop=$(losetup --find | cut -d ' ' -f 1)
    [ -b "$loop" ] || mknod "$loop" b $(tr : ' ' <"/sys/block/${loop#/dev/}/dev")
    losetup "$loop" /shared/block.lun
}
eventually attach
# The kernel frees the device when its last user has closed it.
exec 3<"$loop"
losetup --detach "$loop"
mkdir -p /dev/disk/by-label
ln -s "$loop" /dev/disk/by-label/late-block

for unit; do eventually systemctl is-active "$unit"; done
has_exited() { [ "$(systemctl is-active "$1")" = inactive ]; }
eventually has_exited luna-login@srv-vms.service
systemctl stop luna-wait@srv-vms.service
mountpoint /srv/vms

mountpoint /srv/lost
daemon=$(pgrep --full 'mount --daemon /shared/lost.lun')
mv /shared/lost.lun /shared/away.lun
kill -KILL "$daemon"
eventually test -s /run/stop-vms-status
[ "$(cat /run/stop-vms-status)" = 0 ]
[ -z "$(findmnt /srv/lost)" ]
luna status /srv/lost | grep 'this host keeps trying'
# The services for the other volumes must not wait for this one.
timeout 60 systemctl restart libvirtd.service
mv /shared/away.lun /shared/lost.lun
eventually mountpoint /srv/lost
umount '/srv/vm disks'
echo passed
END

for unit in systemd-update-utmp.service networking.service apt-daily{,-upgrade}.timer dpkg-db-backup.timer man-db.timer; do
    ln -sf /dev/null "$units/$unit"
done
exec env -i container=luna PATH=/usr/sbin:/usr/bin /lib/systemd/systemd --unit=machine.target
