//! What `luna disks` shows of one disk.

use serde::{Serialize, Serializer};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// One disk. The field names are the JSON keys.
#[derive(Debug, Default, Serialize)]
pub(super) struct Disk {
    /// Path below the mount point.
    #[serde(serialize_with = "serialize_lossy")]
    pub(super) file: PathBuf,
    pub(super) inode: u64,
    pub(super) size: u64,
    /// Space of its data, also of what it shares with snapshots.
    pub(super) used: u64,
    /// Space that becomes free if the file alone is deleted.
    pub(super) exclusive: u64,
    /// The snapshots `DISK@NAME` beside it, and the space that belongs to them alone.
    pub(super) snapshots: u64,
    pub(super) snapshots_exclusive: u64,
    /// Hosts that write it, or have it open for writing and wrote it before.
    pub(super) writers: Vec<String>,
    /// When the first of them began, in milliseconds since 1970.
    pub(super) writing_since_ms: Option<u64>,
    pub(super) reads_per_s: f64,
    pub(super) writes_per_s: f64,
    pub(super) bytes_per_s: f64,
    /// Average time of a read or write.
    pub(super) latency_us: f64,
    /// The image was deleted, and is freed when the last process closes it.
    pub(super) deleted: bool,
    /// Hosts that have it open.
    pub(super) open_on: Vec<String>,
    /// Programs of this host that have it open, if it was deleted.
    pub(super) programs: Vec<Opener>,
    /// The change time of the file, in milliseconds since 1970.
    #[serde(skip)]
    pub(super) ctime_ms: i64,
}

/// A program on this host that has a deleted disk open.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Opener {
    pub(super) pid: u32,
    pub(super) fd: u32,
    pub(super) program: String,
}

/// JSON cannot hold bytes that are not UTF-8, and the serializer of `Path` fails on them.
fn serialize_lossy<S: Serializer>(path: &Path, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&path.to_string_lossy())
}

/// Returns `IMAGE` for a path `IMAGE@NAME`.
pub(super) fn disk_of(path: &Path) -> Option<PathBuf> {
    let name = path.file_name()?.as_bytes();
    let length = name.iter().position(|byte| *byte == b'@').filter(|length| *length > 0)?;
    Some(path.with_file_name(OsStr::from_bytes(&name[..length])))
}
