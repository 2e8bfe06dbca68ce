//! The reply to `contested`.

use serde::{Deserialize, Serialize};

/// A lock, as one host knows it.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Lock {
    /// What kind of object it protects, for example `inode`.
    pub class: String,
    /// Which of them.
    pub number: u64,
    /// The mode that this host was granted.
    pub mode: String,
    /// Operations of this host that use it now.
    pub live: u32,
    /// Operations of this host that wait for it.
    pub waiters: usize,
    /// Another host has asked for it.
    pub asked_down: bool,
    /// How often callers here or other hosts had to wait for it.
    pub contests: u64,
}

/// The reply to `contested`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Contested {
    /// The one with the most waits comes first.
    pub locks: Vec<ContestedLock>,
}

/// A lock for which callers had to wait.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct ContestedLock {
    /// The lock.
    #[serde(flatten)]
    pub lock: Lock,
    /// The path of its file, if that is open on some host.
    pub file: Option<String>,
}
