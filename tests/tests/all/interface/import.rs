//! `luna import`: the listing of a VMFS datastore, and the exit statuses of its guards.

use super::list::Part;
use super::observer::{Observer, small_cluster};
use luna_prerequisite::{RUN_AS_ROOT, RUN_SETUP, missing};
use luna_tests::{Cluster, Result, have, run, run_in, tool, vmfs};
use luna_vmfs::sample::{Plan, Sample};
use std::fs::{self, File};
use std::path::Path;

/// A read-only loop device, which is detached when it is dropped.
struct LoopDevice {
    path: String,
}

impl LoopDevice {
    fn new(file: &Path) -> Result<Self> {
        let path = tool("losetup", &["--find", "--show", "--read-only", &file.display().to_string()])?;
        Ok(Self { path: path.trim().to_owned() })
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        let _ = run("losetup", &["--detach", &self.path]);
    }
}

/// One VM is ready. The other one is running, so that it has an obstacle.
fn observe_listing(cluster: &Cluster, observer: &mut Observer) -> Result {
    let raw = cluster.dir.join("flat.raw");
    File::create(&raw)?.set_len(1 << 20)?;
    let mut datastore = Sample::new(Plan::new(6, "datastore1"));
    vmfs::put_machine(&mut datastore, "ready", &raw)?;
    vmfs::put_machine(&mut datastore, "running", &raw)?;
    vmfs::start(&mut datastore, "running/running");
    let lun = cluster.dir.join("vmfs.img");
    datastore.luns[0].save(&lun)?;
    let source = format!("vmfs:{}", lun.display());
    observer.define("DATASTORE", source.clone());
    let listing = observer.json("luna import DATASTORE")?;
    let lacking = serde_json::from_str(&vmfs::on_qemu_without_vmware_devices(&cluster.dir, &["import", &source, "--json"])?.out)?;
    observer.record_keys("import", &[listing, lacking]);
    Ok(())
}

#[test]
fn import_is_as_listed() -> Result {
    if !have("qemu-img") {
        missing("qemu-img", RUN_SETUP);
        return Ok(());
    }
    if File::options().write(true).open("/dev/loop-control").is_err() {
        missing("loop devices", RUN_AS_ROOT);
        return Ok(());
    }
    let cluster = small_cluster("if-import", 1)?;
    let mut observer = Observer::new(&cluster);
    observe_listing(&cluster, &mut observer)?;

    let templates = cluster.dir.join("templates");
    let overlays = cluster.dir.join("overlays");
    let base = templates.join("base.qcow2");
    fs::create_dir(&templates)?;
    fs::create_dir(&overlays)?;
    run_in(&templates, "qemu-img", &["create", "-f", "qcow2", "base.qcow2", "16M"])?;
    run_in(&overlays, "qemu-img", &["create", "-f", "qcow2", "-F", "qcow2", "-b", &base.display().to_string(), "overlay.qcow2"])?;
    let padded = cluster.dir.join("device.img");
    fs::copy(&base, &padded)?;
    File::options().write(true).open(&padded)?.set_len(4 << 20)?;
    let device = LoopDevice::new(&padded)?;
    observer.define("FILE", &base);
    observer.define("OVERLAY", overlays.join("overlay.qcow2"));
    observer.define("TEMPLATES", &templates);
    observer.define("DEVICE", &device.path);
    for (target, line, situation) in [
        ("plain.raw", "luna import FILE IMAGE", ""),
        ("plain.raw", "luna import FILE IMAGE", "the image exists"),
        ("refused-overlay.raw", "luna import OVERLAY IMAGE", "the backing file is in another directory"),
        ("overlay.raw", "luna import OVERLAY IMAGE --allow TEMPLATES", "the backing file is in another directory"),
        ("refused-device.raw", "luna import DEVICE IMAGE", "the block device holds a qcow2 image"),
        ("device.raw", "luna import DEVICE IMAGE --format qcow2", "the block device holds a qcow2 image"),
    ] {
        observer.define("IMAGE", cluster.path(0, target));
        observer.record_exit("import", line, situation)?;
    }
    drop(device);
    cluster.finish()?;
    observer.check(Part::Import)
}
