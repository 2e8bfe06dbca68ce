//! `luna disks --snapshots`. Snapshots are recognized by their name, `IMAGE@NAME`, as in the SNAPSHOTS column of `luna disks`.

use super::disk::{Disk, disk_of};
use crate::cmd::local_time;
use crate::escape::{escaped, print_json};
use crate::size::human;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// One snapshot.
#[derive(Debug)]
pub(super) struct Snapshot {
    /// Path below the mount point.
    file: PathBuf,
    /// Path of the image below the mount point. `None` if the image was deleted or is in another directory.
    image: Option<PathBuf>,
    /// Milliseconds since 1970. This is the change time: the mount does not expose birth times, and a snapshot inherits the modification
    /// time of its image.
    taken_ms: i64,
    size: u64,
    /// Allocated space, including shared blocks.
    used: u64,
    /// Space that deleting only this snapshot would free.
    exclusive: u64,
}

impl Snapshot {
    fn to_json(&self) -> Value {
        json!({
            "file": self.file.to_string_lossy(),
            "image": self.image.as_ref().map(|image| image.to_string_lossy()),
            "taken_ms": self.taken_ms,
            "size": self.size,
            "used": self.used,
            "exclusive": self.exclusive,
        })
    }
}

/// The snapshots among `files`, which are keyed by their full path. They are grouped by image, oldest first.
pub(super) fn among(files: &BTreeMap<PathBuf, Disk>) -> Vec<Snapshot> {
    let snapshot = |(path, file): (&PathBuf, &Disk)| {
        let has_image = disk_of(path)?.is_file();
        let image = disk_of(&file.file).filter(|_| has_image);
        Some(Snapshot {
            file: file.file.clone(),
            image,
            taken_ms: file.ctime_ms,
            size: file.size,
            used: file.used,
            exclusive: file.exclusive,
        })
    };
    let mut snapshots: Vec<Snapshot> = files.iter().filter_map(snapshot).collect();
    snapshots.sort_by_cached_key(|snapshot| (disk_of(&snapshot.file), snapshot.taken_ms));
    snapshots
}

pub(super) fn print(snapshots: &[Snapshot], as_json: bool) {
    if as_json {
        print_json(&json!({ "format": 1, "snapshots": snapshots.iter().map(Snapshot::to_json).collect::<Value>() }));
        return;
    }
    let width =
        snapshots.iter().flat_map(|snapshot| &snapshot.image).map(|image| escaped(image).chars().count()).fold("IMAGE".len(), usize::max);
    println!("{:<19}  {:>10}  {:>10}  {:>10}  {:<width$}  SNAPSHOT", "TAKEN", "SIZE", "USED", "EXCLUSIVE", "IMAGE");
    for snapshot in snapshots {
        println!(
            "{:<19}  {:>10}  {:>10}  {:>10}  {:<width$}  {}",
            local_time::from_unix_ms(snapshot.taken_ms).as_deref().unwrap_or("-"),
            human(snapshot.size),
            human(snapshot.used),
            human(snapshot.exclusive),
            snapshot.image.as_ref().map_or_else(|| "-".into(), escaped),
            escaped(&snapshot.file)
        );
    }
}
