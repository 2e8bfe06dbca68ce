//! The replies to `disks`, `attach`, `detach`, `image-users` and `openers`.

use serde::{Deserialize, Serialize};

/// The reply to `disks`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Disks {
    /// The open disks of all hosts.
    pub disks: Vec<OpenDisk>,
}

/// One file on one host.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct OpenDisk {
    /// Its inode number.
    pub inode: u64,
    /// Tells it from deleted files that had this number. `None` if its host runs 0.7.0.
    pub generation: Option<u64>,
    /// Path below the mount point, if the host knows it.
    pub file: Option<String>,
    /// The host.
    pub slot: u16,
    /// Handles for writing on this host.
    pub writers: u32,
    /// Time of the first write, in milliseconds since 1970; 0 if there was none.
    pub writing_since_ms: u64,
    /// In bytes.
    pub size: Option<u64>,
    /// Bytes that it uses.
    pub allocated: Option<u64>,
    /// Whether this host has attached it. `None` until the host has reported its devices.
    pub attached: Option<bool>,
    /// Its reads.
    pub read: Traffic,
    /// Its writes.
    pub write: Traffic,
}

/// The reads or the writes of a disk on one host. The rates are those of the last seconds.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Traffic {
    /// Requests per second.
    pub per_s: f64,
    /// Bytes per second.
    pub bytes_per_s: f64,
    /// Average time of a request.
    pub latency_us: f64,
    /// Requests since the disk was opened.
    pub count: u64,
    /// Bytes since then.
    pub bytes: u64,
}

/// The reply to `attach`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Attachment {
    /// Path of the block device.
    pub device: String,
    /// Its size.
    pub bytes: u64,
    /// Why it is slow.
    pub warning: Option<String>,
}

/// The reply to `detach`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Detached {
    /// Number of block devices that were removed.
    pub detached: u64,
}

/// The reply to `image-users`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct ImageUsers {
    /// The image is open or attached on this host.
    pub is_open_here: bool,
    /// It is open on another host. If `hosts` is empty, that is one of `unknown_hosts`.
    pub is_open_elsewhere: bool,
    /// The names of the other hosts that have it open.
    pub hosts: Vec<String>,
    /// The names of the hosts that did not answer, and may have it open.
    pub unknown_hosts: Vec<String>,
    /// Those of `unknown_hosts` that have failed and are not recovered yet.
    pub failed_hosts: Vec<String>,
}

/// The reply to `openers`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Openers {
    /// The hosts that have the file open.
    pub hosts: Vec<HostUse>,
    /// The hosts that did not answer, and may have it open.
    pub unknown_hosts: Vec<String>,
}

/// How one host uses a file.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct HostUse {
    /// The name of the host.
    pub host: String,
    /// The block device, if the image is attached there.
    pub device: Option<String>,
    /// A process or the attachment holds a lock on the file.
    pub locked: bool,
    /// The `--holder` of the attachment's lock.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub holder: Option<String>,
    /// The processes that have the file or its device open, as far as the daemon can see them.
    pub processes: Vec<Process>,
}

/// A process that has a file open.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Process {
    /// Its ID on its host.
    pub pid: u32,
    /// Its command name.
    pub program: String,
    /// The name of its VM, from QEMU's option `-name`.
    pub vm: Option<String>,
    /// It has the file open for writing.
    pub writable: bool,
    /// It has locked the file.
    pub locked: bool,
}
