//! What `luna disks` shows of one disk.

use luna_client::escape::lossy_path;
use serde::Serialize;
use std::path::PathBuf;

/// One disk. The field names are the JSON keys.
#[derive(Debug, Default, Serialize)]
pub struct Disk {
    /// Path below the mount point.
    #[serde(serialize_with = "lossy_path")]
    pub file: PathBuf,
    /// `NAMESPACE/NAME` of the Kubernetes claim that it belongs to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub claim: Option<String>,
    /// The same on all hosts.
    pub inode: u64,
    /// The size that a guest sees.
    pub size: u64,
    /// Space of its data, also of what it shares with snapshots.
    pub used: u64,
    /// Space that becomes free if the file alone is deleted. This and the three totals below are `None` if they could not be counted.
    pub exclusive: Option<u64>,
    /// The number of its snapshots `IMAGE@NAME`, and of those that its backups keep.
    pub snapshots: u64,
    /// The sum of their exclusive space.
    pub snapshots_exclusive: Option<u64>,
    /// Space that becomes free if all of them are deleted.
    pub snapshots_reclaimable: Option<u64>,
    /// Space that becomes free if the image is deleted with all of them.
    pub reclaimable: Option<u64>,
    /// Hosts that write it, or have it open for writing and wrote it before.
    pub writers: Vec<String>,
    /// When the first of them began, in milliseconds since 1970.
    pub writing_since_ms: Option<u64>,
    /// Read IOPS of all hosts.
    pub reads_per_s: f64,
    /// Write IOPS of all hosts.
    pub writes_per_s: f64,
    /// The throughput of reads and writes together.
    pub bytes_per_s: f64,
    /// Average time of a read or write.
    pub latency_us: f64,
    /// The image was deleted, and is freed when the last process closes it.
    pub deleted: bool,
    /// Hosts that have it open.
    pub open_on: Vec<String>,
    /// Programs of this host that have it open, if it was deleted.
    pub programs: Vec<Opener>,
    /// The change time of the file, in milliseconds since 1970.
    #[serde(skip)]
    pub ctime_ms: i64,
    /// A snapshot has an entry of its own only if its image has none.
    #[serde(skip)]
    pub is_snapshot: bool,
}

/// A program on this host that has a deleted disk open.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Opener {
    /// Its process ID.
    pub pid: u32,
    /// One of its descriptors for the image.
    pub fd: u32,
    /// Its name, from `/proc/PID/comm`.
    pub program: String,
}
