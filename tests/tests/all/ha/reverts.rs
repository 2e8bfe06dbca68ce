//! A VM may return to an image that it has left if an administrator sets it back on purpose.

use anyhow::ensure;
use luna_tests::Result;
use luna_tests::ha::{Layout, Site};

fn run_on_one_host(test: impl FnOnce(&mut Site) -> Result) -> Result {
    Site::run(Layout { hosts: 1, ..Layout::default() }, test)
}

#[test]
fn libvirt_reverts_to_an_external_snapshot_with_memory() -> Result {
    run_on_one_host(|site| {
        site.define(0, "web", "")?;
        site.sh(0, "virsh start web")?;
        let boots = site.boots(0, "web")?;
        site.sh(0, "virsh snapshot-create-as web before --memspec /srv/vms/web.memory")?;
        site.until(0, "grep -q web.before /srv/vms/.luna-protect/images/*")?;
        site.sh(0, "virsh snapshot-revert web before")?;
        ensure!(site.boots(0, "web")? == boots);
        site.sh(0, "virsh destroy web; virsh snapshot-revert web before; virsh destroy web")?;
        // The snapshot is no excuse for a definition that names its image.
        site.fails(0, "virsh define /srv/vms/web.def; virsh start web", "/srv/vms/web.raw")
    })
}

#[test]
fn a_vm_starts_after_a_revert_to_an_internal_snapshot_below_its_overlay() -> Result {
    run_on_one_host(|site| {
        site.define(0, "web", "")?;
        site.sh(0, "qemu-img convert -O qcow2 /srv/vms/web.raw /srv/vms/web.qcow2; sed 's/raw/qcow2/' /srv/vms/web.def >base.xml")?;
        site.sh(0, "virsh define base.xml; virsh snapshot-create-as web internal; virsh start web")?;
        site.sh(0, "virsh snapshot-create-as web overlay --disk-only --no-metadata; virsh destroy web")?;
        site.fails(0, "virsh define base.xml; virsh start web", "/srv/vms/web.overlay")?;
        site.sh(0, "virsh snapshot-revert web internal; virsh start web")?;
        site.await_running(0, "web")?;
        // Without its snapshot, a revert looks like an outdated definition.
        site.sh(0, "virsh snapshot-create-as web second --disk-only --no-metadata; virsh destroy web")?;
        site.sh(0, "virsh snapshot-revert web internal; virsh snapshot-delete web internal")?;
        site.fails(0, "virsh start web", "/srv/vms/web.second")
    })
}

#[test]
fn a_requested_start_needs_no_force_after_a_rollback_to_before_an_overlay() -> Result {
    run_on_one_host(|site| {
        site.define(0, "web", "")?;
        site.sh(
            0,
            "virsh start web; luna protect /srv/vms --snapshots daily=1 --run || true; luna snapshot /srv/vms/web.raw --name before",
        )?;
        site.sh(0, "virsh snapshot-create-as web overlay --disk-only --no-metadata; virsh destroy web")?;
        site.sh(0, "luna vm rollback /srv/vms web --at before; luna ha /srv/vms web --start")?;
        ensure!(site.sh(0, "virsh domblklist web")?.contains("web.raw"));
        Ok(())
    })
}
