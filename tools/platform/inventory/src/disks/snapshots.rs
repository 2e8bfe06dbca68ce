//! The snapshots of a volume. The daemon says which files are snapshots, and their names say which images they belong to.

use super::disk::Disk;
use luna_client::escape::{lossy_optional_path, lossy_path};
use luna_client::snapshots::names::possible_images;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// One snapshot. The field names are the JSON keys.
#[derive(Debug, serde::Serialize)]
pub struct Snapshot {
    /// Path below the mount point.
    #[serde(serialize_with = "lossy_path")]
    pub file: PathBuf,
    /// Path of the image below the mount point. `None` if the image was deleted or is in another directory.
    #[serde(serialize_with = "lossy_optional_path")]
    pub image: Option<PathBuf>,
    /// Milliseconds since 1970. This is the change time: the mount does not expose birth times, and a snapshot inherits the modification
    /// time of its image.
    pub taken_ms: i64,
    /// The size that its image had.
    pub size: u64,
    /// Allocated space, including shared blocks.
    pub used: u64,
    /// Space that deleting only this snapshot would free. `None` if it could not be counted.
    pub exclusive: Option<u64>,
    /// The same on all hosts.
    #[serde(skip)]
    pub inode: u64,
}

/// The image after which a snapshot is named, if it exists. It may be too small to be among `files`.
pub(super) fn image_of(snapshot: &Path, files: &BTreeMap<PathBuf, Disk>) -> Option<PathBuf> {
    possible_images(snapshot).find(|path| files.get(path).map_or_else(|| path.is_file(), |file| !file.is_snapshot))
}

/// The snapshots among `files`, which are keyed by their full path below `root`. They are grouped by image, oldest first.
pub(super) fn among(root: &Path, files: &BTreeMap<PathBuf, Disk>) -> Vec<Snapshot> {
    let snapshot = |(path, file): (&PathBuf, &Disk)| {
        let image = image_of(path, files).and_then(|image| Some(image.strip_prefix(root).ok()?.to_owned()));
        Snapshot {
            file: file.file.clone(),
            image,
            taken_ms: file.ctime_ms,
            size: file.size,
            used: file.used,
            exclusive: file.exclusive,
            inode: file.inode,
        }
    };
    let mut snapshots: Vec<Snapshot> = files.iter().filter(|(_, file)| file.is_snapshot).map(snapshot).collect();
    snapshots.sort_by_cached_key(|snapshot| (snapshot.image.clone().or_else(|| possible_images(&snapshot.file).last()), snapshot.taken_ms));
    snapshots
}
