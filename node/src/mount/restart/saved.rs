//! The state that a daemon passes to its successor, which may be a later release.
//!
//! Invariants:
//! - The names of all fields and variants, including those of nested types, are a stored format. `tests/golden/restart` pins them.
//! - A new field needs a default. The previous release refuses it, unless it is below [`HINTS`].

use super::error::RestartError;
use crate::cluster::router::Inheritance;
use crate::devices::claim::WATCHDOG;
use crate::devices::descriptors::Descriptors;
use crate::devices::luns::SavedLun;
use crate::disks::attached_disk::saved::SavedDisk;
use crate::links::wire::WIRE;
use luna_cluster::WireVersions;
use luna_format::cluster::{FEATURE_LEVEL, MIN_MOUNTED_LEVEL};
use luna_format::{BLOCK_U64, Block, Slot, VolumeId};
use luna_fs::fuse::restart::SavedSession;
use luna_fs::mount::SavedFs;
use luna_sys::Watchdog;
use luna_sys::mapper::Number;
use rustix::fs::{MemfdFlags, memfd_create};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::os::unix::fs::FileExt;
use zerocopy::IntoBytes;

/// Increase it for a change that a successor would not notice as an unknown field. 0.7.0 asks for a lower version if that suffices.
const STATE_VERSION: u32 = 3;
/// Below this key, a later release may store what its successor can do without.
const HINTS: &str = "hints";
/// A state with every optional part that the previous release can read. The real one exists only during the pause, when it is too late for a refusal.
const TRIAL_STATE: &str = include_str!("saved/trial_state.json");

/// The names of the descriptors, beginning with that of `/dev/fuse`.
pub const FUSE: &str = "fuse";
/// The listening control socket.
pub const CONTROL: &str = "control";
pub(super) const PEERS: &str = "peers";
pub(super) const WRITE_MARK: &str = "write mark";
const LOG: &str = "membership log";

/// Everything that a successor cannot read from the LUN.
#[derive(Deserialize, Serialize)]
pub struct SavedMount {
    /// Since when the requests of applications have been waiting, in the time of `CLOCK_BOOTTIME`.
    pub paused_at_ms: u64,
    pub(super) volume: VolumeId,
    pub(super) nonce: u64,
    pub(super) is_fenced_by_storage: bool,
    pub(super) luns: Vec<SavedLun>,
    /// The mount options, with labels and symbolic links as they were resolved at the time.
    pub(super) named_lun: String,
    pub(super) more_luns: Vec<String>,
    pub(super) device_owner: Number,
    pub(super) disks: Vec<SavedDisk>,
    pub(super) fs: SavedFs,
    pub(super) session: SavedSession,
    pub(super) router: Inheritance,
}

impl SavedMount {
    /// The state as JSON.
    pub fn encode(&self) -> std::io::Result<Vec<u8>> {
        Ok(serde_json::to_vec(self)?)
    }

    /// Reads the result of [`Self::encode`]. Fails rather than drop a field, which could be a reservation or a lock under another name.
    pub fn decode(bytes: &[u8]) -> std::io::Result<Self> {
        let mut json = serde_json::Deserializer::from_slice(bytes);
        let mut unknown = None;
        let saved = serde_ignored::deserialize(&mut json, |path| {
            let field = path.to_string();
            if field.split('.').next() != Some(HINTS) {
                unknown.get_or_insert(field);
            }
        })?;
        json.end()?;
        unknown.map_or(Ok(saved), |field| Err(std::io::Error::other(format!("unknown field `{field}`"))))
    }
}

/// Where a mount is, for `rehearsal.rs`.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Rehearsal {
    pub(super) addresses: Vec<String>,
    pub(super) volume: VolumeId,
    pub(super) slot: Slot,
}

/// What the successor of a mount must support.
#[derive(Debug, Deserialize, Serialize)]
pub struct Requirements {
    state_version: u32,
    feature_level: u32,
    wire_version: u16,
    trial_state: String,
    rehearsal: Rehearsal,
}

impl Requirements {
    pub(super) fn new(feature_level: u32, rehearsal: Rehearsal) -> Self {
        Self { state_version: STATE_VERSION, feature_level, wire_version: WIRE.min, trial_state: TRIAL_STATE.into(), rehearsal }
    }

    /// Opens and reads the volume as a successor would.
    pub fn rehearse(&self) -> Result<(), RestartError> {
        self.rehearsal.run()?;
        Ok(())
    }

    /// Fails unless this executable understands the daemon and the other hosts.
    pub fn check(&self) -> Result<(), RestartError> {
        const UNREADABLE: &str = "cannot read the state of the running daemon";
        let incompatible = |cause: &str| RestartError::Incompatible(cause.to_owned());
        if !(1..=STATE_VERSION).contains(&self.state_version) {
            return Err(incompatible(UNREADABLE));
        }
        if self.feature_level > FEATURE_LEVEL {
            return Err(incompatible("does not support the feature level of the volume"));
        }
        if self.feature_level < MIN_MOUNTED_LEVEL {
            return Err(RestartError::Level);
        }
        if !WIRE.meets(WireVersions { min: self.wire_version, max: self.wire_version }) {
            return Err(incompatible("does not speak the protocol of the other hosts"));
        }
        SavedMount::decode(self.trial_state.as_bytes()).map_err(|error| incompatible(&format!("{UNREADABLE} ({error})")))?;
        Ok(())
    }
}

/// Gives the next step the whole timeout. This needs no lease, because between two daemons this host has no write in flight.
pub(super) fn feed_watchdog(descriptors: &Descriptors) -> std::io::Result<()> {
    descriptors.0.get(WATCHDOG).map_or(Ok(()), |device| Watchdog::inherit(device.try_clone()?.into()).feed())
}

/// Passes on a copy of the membership log.
pub(super) fn put_log(descriptors: &mut Descriptors, log: &[Block]) -> std::io::Result<()> {
    let file = File::from(memfd_create("luna-log", MemfdFlags::CLOEXEC)?);
    file.write_all_at(log.as_bytes(), 0)?;
    descriptors.put(LOG, file);
    Ok(())
}

/// Empty if the predecessor has made no copy.
pub(super) fn take_log(descriptors: &mut Descriptors) -> Vec<Block> {
    let read = |file: File| {
        let mut log = Block::zeroed_vec((file.metadata().ok()?.len() / BLOCK_U64) as usize);
        file.read_exact_at(log.as_mut_slice().as_mut_bytes(), 0).ok().map(|()| log)
    };
    descriptors.take(LOG).and_then(read).unwrap_or_default()
}

#[cfg(test)]
mod tests;
