//! A VM never starts from an image that it has left.

use super::KILL_WEB;
use anyhow::ensure;
use luna_tests::Result;
use luna_tests::ha::{Layout, Site, disk};

/// Leaves the VM running on the first host. The second one keeps the store locked.
fn take_unsaved_snapshot(site: &Site) -> Result {
    site.define(0, "web", "")?;
    site.sh(0, "cp /srv/vms/web.def /srv/vms/base.def; virsh start web")?;
    site.sh(1, "setsid -f flock -F /srv/vms/.luna-protect/guests.lock sleep 600 >/dev/null 2>&1")?;
    site.until(1, "pgrep -xf 'sleep 600'")?;
    site.sh(0, "virsh snapshot-create-as web overlay --disk-only --no-metadata; virsh dumpxml --inactive web >/srv/vms/web.def")?;
    site.until(1, "luna ha /srv/vms | grep 'cannot save its definition'")
}

#[test]
fn a_requested_start_bypasses_an_unsaved_overlay_only_by_force() -> Result {
    Site::run(Layout::default(), |site| {
        take_unsaved_snapshot(site)?;
        site.sh(0, "virsh destroy web; luna umount /srv/vms")?;
        site.power_off(0)?;
        site.fails(1, "pkill -xf 'sleep 600'; luna ha /srv/vms web --start", "that drive changed to /srv/vms/web.overlay")?;
        ensure!(site.sh(1, "luna ha /srv/vms web --start --force; virsh domblklist web")?.contains("web.raw"));
        Ok(())
    })
}

#[test]
fn the_destination_of_a_migration_gets_no_definition_without_the_overlay() -> Result {
    Site::run(Layout::default(), |site| {
        take_unsaved_snapshot(site)?;
        site.sh(0, "virsh migrate --live web qemu+ssh://hostb/system")?;
        site.until(1, "luna ha /srv/vms | grep 'last had another image' || test -e /etc/libvirt/qemu/web.xml")?;
        site.sh(1, "test ! -e /etc/libvirt/qemu/web.xml")?;
        site.sh(1, "pkill -xf 'sleep 600'; virsh define /srv/vms/base.def; virsh destroy web")?;
        site.fails(1, "virsh start web", "--start")?;
        // The corrected definition may have further disks. The service accepts it in its next round.
        let new_disk = disk("hdb", "/srv/vms/data.raw");
        site.sh(1, &format!(r#"truncate -s 1M /srv/vms/data.raw; sed "s|</devices>|{new_disk}&|" /srv/vms/web.def >right.xml"#))?;
        site.sh(1, "virsh define right.xml")?;
        site.until(1, "virsh start web")?;
        ensure!(site.sh(1, "virsh domblklist web")?.contains("web.overlay"));
        site.until(1, "luna ha /srv/vms")
    })
}

#[test]
fn a_vm_that_moves_to_other_storage_while_it_is_down_is_no_longer_covered() -> Result {
    Site::run(Layout::default(), |site| {
        site.define(0, "web", "")?;
        site.sh(0, "virsh start web; luna ha /srv/vms web --hosts hostc; kill -KILL $(cat /run/libvirt/qemu/web.pid)")?;
        site.until(1, "luna ha /srv/vms | grep '^web .* down'")?;
        site.sh(
            0,
            "cp /srv/vms/web.raw /tmp; sed 's|/srv/vms|/tmp|; s/directsync/writeback/; s/native/threads/' /srv/vms/web.def >local.xml",
        )?;
        site.sh(0, "virsh define local.xml; virsh start web")?;
        site.until(1, "luna ha /srv/vms | grep '^web .* not covered'")?;
        site.sh(0, KILL_WEB)?;
        site.until(1, "luna ha /srv/vms | grep 'only hosta can run it, because its disk /tmp/web.raw'")?;
        site.until(1, "luna status /srv/vms | grep 'the VM web should be running'")?;
        site.sh(1, "luna ha /srv/vms web --forget | grep 'No VM'").map(drop)
    })
}

#[test]
fn no_way_leads_back_to_a_base_image() -> Result {
    Site::run(Layout::default(), |site| {
        for vm in ["cold", "web", "excluded"] {
            site.define(0, vm, "")?;
            site.sh(0, &format!("virsh start {vm}"))?;
        }
        site.sh(0, "luna ha /srv/vms excluded --exclude")?;
        site.sh(0, "for vm in cold web excluded; do virsh snapshot-create-as $vm overlay --disk-only --no-metadata; done")?;
        site.sh(0, "sleep 2; virsh destroy cold; virsh undefine cold; virsh define /srv/vms/web.def")?;
        site.until(1, "luna ha /srv/vms >report; grep ^web report && ! grep ^cold report")?;
        site.fails(1, "virsh define /srv/vms/cold.def; virsh start cold", "that drive changed to /srv/vms/cold.overlay")?;
        site.until(1, "luna ha /srv/vms | grep 'if hosta failed, web would stay down, because its definition names /srv/vms/web.raw'")?;
        site.sh(0, KILL_WEB)?;
        site.until(1, "luna ha /srv/vms | grep '^web .* down'")?;
        site.fails(0, "sleep 3; virsh start web", "that drive changed to /srv/vms/web.overlay")?;
        site.power_off(0)?;
        site.until(1, "luna ha /srv/vms | grep 'hosta: failed at'")?;
        site.fails(1, "luna ha /srv/vms excluded --include --start", "that drive changed to /srv/vms/excluded.overlay")?;
        // This is the remedy that the refusal names.
        site.sh(1, "mv /srv/vms/web.overlay /srv/vms/discarded")?;
        site.await_running(1, "web")
    })
}

#[test]
fn a_committed_overlay_is_left_but_a_new_one_may_have_its_name() -> Result {
    Site::run(Layout { hosts: 1, ..Layout::default() }, |site| {
        let snapshot = "virsh snapshot-create-as web overlay --disk-only --no-metadata";
        site.define(0, "web", "")?;
        site.sh(0, &format!("virsh start web; {snapshot}; virsh dumpxml --inactive web >overlay.xml"))?;
        site.until(0, "grep -q overlay /srv/vms/.luna-protect/images/*")?;
        site.sh(0, "virsh blockcommit web hda --active --pivot --wait; virsh destroy web; virsh start web; virsh destroy web")?;
        site.fails(0, "virsh define overlay.xml; virsh start web", "that drive changed to /srv/vms/web.raw")?;
        site.sh(0, &format!("virsh define /srv/vms/web.def; rm /srv/vms/web.overlay; {snapshot}; virsh start web")).map(drop)
    })
}

#[test]
fn a_vm_that_has_moved_to_a_volume_without_ha_is_a_problem_until_it_is_excluded() -> Result {
    Site::run(Layout { volumes: &["vms", "fast"], ..Layout::default() }, |site| {
        site.define(0, "web", "")?;
        site.sh(0, "virsh start web")?;
        site.until(0, "luna ha /srv/vms | grep -E '^web .* running'")?;
        site.sh(0, "virsh blockcopy web hda /srv/fast/web.raw --wait --pivot --transient-job")?;
        site.until(1, "luna status /srv/vms | grep 'web has moved to a volume without HA'")?;
        site.sh(1, "luna ha /srv/vms web --exclude")?;
        site.until(1, "luna ha /srv/vms")
    })
}
