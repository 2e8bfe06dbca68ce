//! How the daemon writes a reply, and the replies that are too small for a module.

use serde::{Deserialize, Serialize};
use serde_json::json;
use std::fmt::Display;

/// The line that the daemon sends for the result of a command. Its keys are in alphabetical order.
pub fn line(result: Result<impl Serialize, impl Display>) -> String {
    result.map_or_else(failure, success)
}

/// The line for a command that has succeeded.
pub fn success(reply: impl Serialize) -> String {
    format!("{}\n", json!(reply))
}

/// The line for a command that has failed.
pub fn failure(error: impl Display) -> String {
    Failure { error: error.to_string(), kind: None }.line()
}

/// The reply to a command that has failed.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Failure {
    /// What has failed, and what to do.
    pub error: String,
    /// Only some failures have a kind.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<FailureKind>,
}

/// The failures that a program must be able to tell apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum FailureKind {
    /// Somebody else has locked the image.
    Locked,
    /// The image's device is open.
    InUse,
    /// The image is not attached on this host.
    NotAttached,
    /// The same request may succeed later.
    Busy,
    /// A kind of a later release.
    #[serde(other)]
    Other,
}

impl Failure {
    /// The line that the daemon sends.
    pub fn line(&self) -> String {
        format!("{}\n", json!(self))
    }
}

/// The reply to `restart`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Restarted {
    /// The version and commit of the previous daemon.
    pub previous_version: String,
    /// Those of the new one.
    pub version: String,
    /// The process ID of the new daemon.
    pub pid: u32,
    /// How long the requests of applications have waited.
    pub pause_ms: u64,
}

/// The reply to `grow`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Grown {
    /// Size of the volume before the command.
    pub before_bytes: u64,
    /// Its size now.
    pub bytes: u64,
}

/// The reply to `confirm-dead`: this host counts as fenced.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Confirmed {
    /// Its slot.
    pub slot: u16,
    /// Its incarnation.
    pub incarnation: u64,
}

/// The reply to `sync`, and the first reply to `freeze-volume`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Flushed {
    /// The names of all members.
    pub hosts: Vec<String>,
}

/// The second reply to `freeze-volume`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct VolumeThawed {
    /// No host has changed the volume between the first reply and the client's byte.
    pub held: bool,
    /// How long writers have waited.
    pub frozen_ms: u64,
    /// Why the freeze has not held.
    pub reason: Option<String>,
}

/// The reply to `label`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Labeled {
    /// The new label.
    pub label: String,
}

/// The reply to `forget`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Forgotten {
    /// Name of the host.
    pub forgotten: String,
}

/// The reply to `trim`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Trimmed {
    /// Free space of which the LUN was told.
    pub bytes: u64,
    /// Group and segment for the next request. `None`: this was the last part.
    pub next: Option<(u64, u64)>,
    /// Allocation groups of the volume.
    pub groups: u64,
    /// Nothing was discarded, because that would destroy data.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_unsafe: bool,
}

/// The reply to `defrag`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Defragmented {
    /// Data that has a new location.
    pub moved_bytes: u64,
    /// The offset for the next request. `None`: this was the last part.
    pub next: Option<u64>,
    /// The offset of the first MiB that was skipped because the LUN cannot read it.
    pub unreadable: Option<u64>,
}

/// The replies to `await-leave`.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(untagged)]
pub enum Leaving {
    /// The first one: the daemon will send the second.
    Waits {
        /// Always true.
        waits: bool,
        /// This host already uses the volume no more.
        #[serde(default)]
        stopped: bool,
    },
    /// The second one, after the unmount.
    Ended {
        /// This host has left the cluster.
        left: bool,
        /// Why it could not.
        why: Option<String>,
        /// Data of programs that it could not write.
        #[serde(default)]
        lost_bytes: u64,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_is_one_line_with_sorted_keys() {
        assert_eq!(
            success(Trimmed { bytes: 1, next: Some((2, 3)), groups: 4, is_unsafe: false }),
            "{\"bytes\":1,\"groups\":4,\"next\":[2,3]}\n"
        );
        assert_eq!(success(Trimmed::default()), "{\"bytes\":0,\"groups\":0,\"next\":null}\n");
        assert_eq!(line(Err::<Trimmed, _>("a\nb")), "{\"error\":\"a\\nb\"}\n");
    }
}
