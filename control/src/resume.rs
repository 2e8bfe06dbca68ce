//! The part of the reply to `status` about the mount option `resume`.

use serde::{Deserialize, Serialize};

/// Whether this host's open files would survive a crash or an eviction, and how they fared the last time.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Resume {
    /// Why they would not, and what to do about it. `None` if they would.
    pub obstacle: Option<String>,
    /// After a crash, another one within this time would end the mount.
    pub crash_is_fatal_for_seconds: u64,
    /// The last interruption.
    pub last: Option<Interruption>,
    /// The files that were not resumed then, and earlier ones that are still open.
    pub lost_files: Vec<LostFile>,
}

/// A crash, an eviction or a failed restart, after which a new daemon has taken over.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Interruption {
    /// When it ended, in milliseconds since 1970.
    pub at_ms: u64,
    /// What had happened.
    pub cause: String,
    /// How long applications had to wait.
    pub pause_ms: u64,
    /// The number of open files that continued.
    pub resumed_files: u64,
    /// The number of files that did not.
    pub lost_files: u64,
    /// The number of changes that were repeated. A write counts once for each 4 KiB.
    pub redone_changes: u64,
}

/// A file whose handles have failed.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct LostFile {
    /// Its inode number.
    pub ino: u64,
    /// Its path below the mount point, or else its inode number in words.
    pub file: String,
    /// Why it was not resumed.
    pub cause: String,
    /// A process still has one of these handles.
    pub is_open: bool,
}
