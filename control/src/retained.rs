//! The replies about retained images, for `luna undelete`.

use serde::{Deserialize, Serialize};

/// The reply to `retained`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Retained {
    /// How long deleted images are retained; 0 if they are not.
    pub retention_seconds: u64,
    /// The images, oldest deletion first.
    pub images: Vec<RetainedImage>,
}

/// A deleted image that can be restored.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct RetainedImage {
    /// Its inode number.
    pub inode: u64,
    /// Distinguishes it from other files that have had this inode number.
    pub generation: u64,
    /// Its path below the root of the volume, as bytes. An unknown part is `...`.
    pub path: Vec<u8>,
    /// Its size in bytes.
    pub size: u64,
    /// The bytes that it shares with no other image.
    pub exclusive: u64,
    /// Its owner.
    pub uid: u32,
    /// `deleted`, `replaced` or `truncated`.
    pub cause: String,
    /// When that happened, in milliseconds since 1970.
    pub time_ms: i64,
    /// The host that did it; empty if it is unknown.
    pub host: String,
    /// When it expires; `None` while a host has it open.
    pub expires_ms: Option<i64>,
    /// It is not retained, and exists only while a VM has it open.
    pub freed_at_close: bool,
    /// The attribute in which the CSI driver has recorded its claim.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub csi_record: Option<String>,
}

/// The reply to `undelete` and `purge`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Handled {
    /// The inode number of the image.
    pub inode: u64,
}
