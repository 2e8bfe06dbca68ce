//! Only a command or an observed undefine ends a record, and what a host cannot see decides nothing.

use super::KILL_WEB;
use crate::upgrade::previous_release;
use anyhow::ensure;
use luna_tests::Result;
use luna_tests::ha::{Layout, Site};

const BIND: &str = "mkdir -p /var/lib/libvirt/images; mount --bind /srv/vms /var/lib/libvirt/images";

#[test]
fn a_late_bind_mount_and_a_reinstalled_host_erase_no_record() -> Result {
    Site::run(Layout { hosts: 1, ..Layout::default() }, |site| {
        site.define(0, "web", "")?;
        site.define(0, "archive", "")?;
        site.sh(0, &format!("{BIND}; sed s,/srv/vms,/var/lib/libvirt/images, /srv/vms/web.def >bound.xml; virsh define bound.xml"))?;
        site.sh(0, "virsh start web; virsh start archive; virsh destroy archive")?;
        site.await_running(0, "web")?;
        site.kill_service(0)?;
        site.sh(0, "rm /etc/libvirt/qemu/archive.xml; umount -l /var/lib/libvirt/images")?;
        site.power_off(0)?;
        site.power_on(0)?;
        site.until(0, "luna ha /srv/vms | grep 'hosta lacks /var/lib/libvirt/images/web.raw'")?;
        site.sh(0, BIND)?;
        site.await_running(0, "web")?;
        site.sh(0, "luna ha /srv/vms archive --start; virsh destroy web; umount /var/lib/libvirt/images").map(drop)
    })
}

#[test]
fn settings_follow_a_vm_to_another_volume_and_a_drain_sees_it_there() -> Result {
    Site::run(Layout { volumes: &["vms", "fast"], ..Layout::default() }, |site| {
        site.sh(0, "luna ha /srv/fast --enable")?;
        site.define(0, "web", "")?;
        site.sh(0, "virsh start web; luna ha /srv/vms web --priority high")?;
        site.sh(0, "virsh blockcopy web hda /srv/fast/web.raw --wait --pivot --transient-job")?;
        site.until(1, "luna ha /srv/fast | grep -E '^web +hosta +high +running' && luna ha /srv/vms | grep 'No VM'")?;
        for host in 0..2 {
            site.fails(host, "luna ha /srv/vms --drain hosta", "still runs web")?;
        }
        site.sh(1, "luna ha --undrain hosta; ! luna ha /srv/vms | grep 'hosta: drained'")?;
        ensure!(site.sh(1, "luna ha --drain hosta")?.matches("hosta: drained").count() == 2);
        site.sh(1, "virsh destroy web; virsh define /srv/vms/web.def")?;
        site.fails(1, "virsh start web", "that drive changed to /srv/fast/web.raw")
    })
}

#[test]
fn a_disk_that_is_only_plugged_in_costs_no_cover_and_a_reboot_without_the_service_is_noticed() -> Result {
    Site::run(Layout::default(), |site| {
        site.define(0, "web", "<controller type='scsi' model='virtio-scsi'/>")?;
        site.sh(0, "virsh start web; truncate -s 1M /tmp/scratch.raw; virsh attach-disk web /tmp/scratch.raw sdb --live --targetbus scsi")?;
        site.until(1, "grep -q scratch.raw /srv/vms/.luna-protect/ha/vms/* && luna ha /srv/vms | grep '^web .* running'")?;
        site.kill_service(1)?;
        site.power_off(0)?;
        site.boot(0)?;
        site.start_service(1)?;
        site.await_running(1, "web")
    })
}

#[test]
fn a_vm_that_is_stopped_after_a_lazy_unmount_stays_off() -> Result {
    Site::run(Layout::default(), |site| {
        site.define(0, "web", "")?;
        site.sh(0, "virsh start web")?;
        site.await_running(0, "web")?;
        site.sh(0, "sleep 2; luna umount --lazy /srv/vms; virsh destroy web")?;
        site.until(1, "luna ha /srv/vms | grep 'unmounted the volume without recording how it ended'")?;
        site.until(0, "mount /srv/vms")?;
        site.until(1, "luna ha /srv/vms | grep '^web .* stopped'")?;
        site.sh(1, "! grep 'starting web' /run/luna/ha.log").map(drop)
    })
}

#[test]
fn a_host_of_the_previous_release_works_beside_a_new_one() -> Result {
    let Some(previous) = previous_release() else { return Ok(()) };
    Site::run(Layout { failover: "default", ..Layout::default() }, |site| {
        std::fs::copy(&previous, site.host(0).path("/tmp/previous"))?;
        site.kill_service(0)?;
        site.sh(0, "luna ha /srv/vms --disable; luna umount /srv/vms; mount --bind /tmp/previous /usr/local/sbin/luna; mount /srv/vms")?;
        site.start_service(0)?;
        site.sh(0, "luna ha /srv/vms --enable")?;
        site.until(1, "luna ha /srv/vms --json | grep '\"quick_restart_ms\": *[1-9]'")?;
        site.sh(1, "luna ha /srv/vms --quick-restart on --overcommit 1.5")?;

        // Each release restarts the VM from a record that the other one has written.
        site.define(1, "web", "")?;
        site.sh(1, "virsh start web; virsh snapshot-create-as web overlay --disk-only --no-metadata")?;
        site.until(1, "grep -q overlay /srv/vms/.luna-protect/guests/*/definition.*")?;
        site.sh(1, KILL_WEB)?;
        site.await_running(0, "web")?;
        site.until(0, "luna ha /srv/vms")?;
        site.until(1, "luna ha /srv/vms")?;
        site.power_off(0)?;
        site.await_running(1, "web")?;
        ensure!(site.sh(1, "virsh domblklist web; luna events /srv/vms | grep 'hosta failed .*others wait'")?.contains("web.overlay"));
        Ok(())
    })
}
