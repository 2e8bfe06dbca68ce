//! The commands for disk images: snapshots, clones, limits, quotas and `luna disks`.

use super::list::Part;
use super::observer::{Observer, elements, small_cluster};
use luna_tests::{Cluster, Result, io};
use serde_json::Value;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Smaller files do not count as disk images.
const IMAGE_BYTES: u64 = 32 << 20;

/// Creates a disk image, writes its first block and reads it back, as a running VM would.
pub(super) fn open_image(path: &Path) -> Result<File> {
    let image = io::direct(path)?;
    image.set_len(IMAGE_BYTES)?;
    image.write_all_at(io::Aligned::pattern(4096, 1).bytes(), 0)?;
    io::expect(&image, 0, 4096, 1, "the block that was written")?;
    Ok(image)
}

/// Only an image that is deleted while it is open has the key `programs` filled in.
fn observe_disks(cluster: &Cluster, observer: &mut Observer) -> Result {
    let path = cluster.path(0, "deleted.raw");
    let _image = open_image(&path)?;
    fs::remove_file(path)?;
    let is_complete = |listing: &Value| {
        let has_value = |pointer: &str| elements(&listing["disks"]).any(|disk| disk.pointer(pointer).is_some_and(|value| !value.is_null()));
        ["/writers/0", "/writing_since_ms", "/open_on/0", "/programs/0"].into_iter().all(has_value)
    };
    let listing = observer.json_when("luna disks DIR", "a writer and a deleted image", is_complete)?;
    observer.record_keys("disks", &[listing]);
    Ok(())
}

fn observe_deleted_in_use(cluster: &Cluster, observer: &mut Observer) -> Result {
    let path = cluster.path(0, "running.raw");
    open_image(&path)?;
    let _image = io::direct(&path)?;
    fs::remove_file(path)?;
    let status = observer.json_when("luna status DIR", "a deleted image", |status| status["deleted_in_use"].is_array())?;
    observer.record_keys("deleted in status", &[serde_json::json!({ "deleted_in_use": status["deleted_in_use"] })]);
    Ok(())
}

fn observe_undelete(cluster: &Cluster, observer: &mut Observer) -> Result {
    observer.record_exit("images", "luna tune DIR undelete=24h", "")?;
    for name in ["vm.raw", "clone.raw"] {
        fs::remove_file(cluster.path(0, name))?;
    }
    let is_closed = |listing: &Value| elements(&listing["images"]).all(|image| !image["expires_ms"].is_null());
    let listing = observer.json_when("luna undelete DIR", "closed images", is_closed)?;
    observer.record_keys("undelete DIR", &[listing]);
    for (source, line) in [("undelete IMAGE", "luna undelete IMAGE"), ("undelete --purge", "luna undelete CLONE --purge")] {
        let document = observer.json(line)?;
        observer.record_keys(source, &[document]);
    }
    observer.record_exit("images", "luna undelete CLONE", "it is not retained").map(drop)
}

fn observe_export(cluster: &Cluster, observer: &mut Observer) -> Result {
    observer.define("FILE", cluster.dir.join("incremental.qcow2"));
    observer.define("EARLIER", cluster.dir.join("full.qcow2"));
    observer.record_exit("images", "luna export IMAGE FILE", "it is not a snapshot")?;
    observer.record_exit("images", "luna export SNAPSHOT FILE --since SNAPSHOT", "")?;
    let full = observer.json("luna export SNAPSHOT EARLIER")?;
    let incremental = observer.json("luna export SNAPSHOT FILE --since SNAPSHOT --backing EARLIER")?;
    observer.record_keys("export", &[full, incremental]);
    observer.record_exit("images", "luna export SNAPSHOT FILE", "the file exists").map(drop)
}

#[test]
fn commands_for_disk_images_are_as_listed() -> Result {
    let cluster = small_cluster("if-images", 1)?;
    let mut observer = Observer::new(&cluster);
    observer.define("IMAGE", cluster.path(0, "vm.raw"));
    observer.define("SNAPSHOT", cluster.path(0, "vm.raw@before"));
    observer.define("CLONE", cluster.path(0, "clone.raw"));
    observer.define("PLANNED", cluster.path(0, "planned.raw"));
    observer.define("SUBDIR", cluster.path(0, "tenant"));
    fs::create_dir(cluster.path(0, "tenant"))?;
    let image = open_image(&cluster.path(0, "vm.raw"))?;
    observe_disks(&cluster, &mut observer)?;

    observer.record_exit("images", "luna snapshot IMAGE --name before", "")?;
    observer.record_exit("images", "luna snapshot IMAGE --name before", "the snapshot exists")?;
    observer.record_exit("images", "luna clone SNAPSHOT CLONE", "")?;
    observer.record_exit("images", "luna clone SNAPSHOT CLONE", "the clone exists")?;
    image.write_all_at(io::Aligned::pattern(4096, 2).bytes(), 0)?;
    observer.record_exit("images", "luna diff SNAPSHOT IMAGE", "they differ")?;
    for (source, line) in [
        ("diff", "luna diff SNAPSHOT IMAGE"),
        ("disks --snapshots", "luna disks DIR --snapshots"),
        ("snapshot", "luna snapshot IMAGE --dry-run"),
        ("clone", "luna clone IMAGE PLANNED --dry-run"),
        ("rollback", "luna rollback CLONE SNAPSHOT --other-image"),
        ("attach", "luna attach IMAGE --show"),
        ("du", "luna du IMAGE SNAPSHOT"),
        ("du --total", "luna du IMAGE SNAPSHOT --total"),
        ("du --extents", "luna du IMAGE --extents"),
        ("defrag", "luna defrag IMAGE"),
        ("disks IMAGE", "luna disks IMAGE"),
        ("limit", "luna limit IMAGE --iops 500 --mibs 20"),
        ("quota", "luna quota SUBDIR --size 1G --files 100"),
    ] {
        let document = observer.json(line)?;
        observer.record_keys(source, &[document]);
    }
    observe_export(&cluster, &mut observer)?;
    drop(image);
    observer.record_exit("images", "luna defrag IMAGE", "")?;
    observer.record_exit("images", "luna defrag SNAPSHOT", "")?;
    for line in [
        "luna rollback CLONE SNAPSHOT",
        "luna rollback CLONE SNAPSHOT --other-image",
        "luna split CLONE",
        "luna snapshot MISSING",
        "luna du MISSING",
        "luna limit IMAGE --iops many",
    ] {
        observer.record_exit("images", line, "")?;
    }
    let document = observer.json("luna snapshot IMAGE MISSING --keep daily=7")?;
    observer.record_keys("snapshot --keep", &[document]);
    for line in ["luna snapshot IMAGE --keep daily=7", "luna snapshot IMAGE --keep daily=0", "luna snapshot MISSING --keep daily=7"] {
        observer.record_exit("images", line, "")?;
    }
    observe_undelete(&cluster, &mut observer)?;
    observe_deleted_in_use(&cluster, &mut observer)?;
    cluster.finish()?;
    observer.check(Part::Images)
}
