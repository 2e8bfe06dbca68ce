//! The state that a daemon passes to its successor, which may be a later release.
//!
//! Invariant: a new field needs a default. A change that an earlier reader must not ignore needs a new [`STATE_VERSION`].

use super::error::RestartError;
use crate::cluster::router::Inheritance;
use crate::devices::claim::WATCHDOG;
use crate::devices::descriptors::Descriptors;
use crate::devices::luns::SavedLun;
use crate::disks::attached_disk::saved::SavedDisk;
use crate::error::NodeError;
use crate::links::wire::WIRE;
use luna_cluster::WireVersions;
use luna_format::VolumeId;
use luna_format::cluster::FEATURE_LEVEL;
use luna_fs::fuse::restart::SavedSession;
use luna_fs::mount::SavedFs;
use luna_label::luns::VolumeLuns;
use luna_lun::mapper::Number;
use luna_lun::{LunSpec, Watchdog};
use serde::{Deserialize, Serialize};

const STATE_VERSION: u32 = 1;

/// The names of the descriptors.
pub(super) const FUSE: &str = "fuse";
/// The listening control socket.
pub const CONTROL: &str = "control";
pub(super) const PEERS: &str = "peers";
pub(super) const WRITE_MARK: &str = "write mark";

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

    /// Reads the result of [`Self::encode`].
    pub fn decode(bytes: &[u8]) -> std::io::Result<Self> {
        Ok(serde_json::from_slice(bytes)?)
    }
}

/// What the successor of a mount must support.
#[derive(Debug, Deserialize, Serialize)]
pub struct Requirements {
    state_version: u32,
    feature_level: u32,
    wire_version: u16,
}

impl Requirements {
    pub(super) fn new(feature_level: u32) -> Self {
        Self { state_version: STATE_VERSION, feature_level, wire_version: WIRE.min }
    }

    /// Fails unless this executable meets them.
    pub fn check(&self) -> Result<(), RestartError> {
        if self.state_version != STATE_VERSION {
            return Err(RestartError::Incompatible("cannot read the state of the running daemon"));
        }
        if self.feature_level > FEATURE_LEVEL {
            return Err(RestartError::Incompatible("does not support the feature level of the volume"));
        }
        if !WIRE.meets(WireVersions { min: self.wire_version, max: self.wire_version }) {
            return Err(RestartError::Incompatible("does not speak the protocol of the other hosts"));
        }
        Ok(())
    }
}

/// Gives the next step the whole timeout. This needs no lease, because between two daemons this host has no write in flight.
pub(super) fn feed_watchdog(descriptors: &Descriptors) -> std::io::Result<()> {
    descriptors.0.get(WATCHDOG).map_or(Ok(()), |device| Watchdog::inherit(device.try_clone()?.into()).feed())
}

/// Finds the volume on the LUNs that the predecessor used. The one in the mount options may have been replaced.
pub(super) fn find_luns(saved: &[SavedLun]) -> Result<VolumeLuns, NodeError> {
    let specs = saved.iter().map(|lun| lun.address.parse()).collect::<Result<Vec<LunSpec>, _>>()?;
    let (first, more) = specs.split_first().ok_or_else(|| NodeError::Refused("the saved state names no LUN".into()))?;
    Ok(luna_label::luns::find(first, more)?)
}
