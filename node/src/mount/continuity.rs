//! Proves that the volume still has everything that the previous daemon of a mount has acknowledged, apart from what its ring holds.
//!
//! Invariant: only a proof allows resuming. A VM that continues on older content reads wrong blocks without any error.

use super::readiness::present_luns;
use crate::error::NodeError;
use crate::state::MountState;
use crate::state::resumption::{Note, is_harmless};
use luna_cluster::{ClusterLayout, Discontinuity};
use luna_format::Slot;
use luna_format::superblock::Superblock;
use luna_fs::Volume;
use luna_journal::Sequence;
use luna_lun::{Disk, bad_blocks};

/// What the membership log says about the journal of the previous daemon.
pub(super) struct OldJournal {
    slot: Slot,
    replayed_end: Option<Sequence>,
}

impl OldJournal {
    /// The first batch that the journal lacks. Only the log still knows that after another host has taken the slot.
    pub(super) fn end(&self, volume: &Volume) -> Result<Sequence, NodeError> {
        if let Some(end) = self.replayed_end {
            return Ok(end);
        }
        let sb = volume.sb();
        Ok(luna_journal::end_sequence(&*volume.disk, volume.id, sb.journal_region(self.slot), sb.homes(), self.slot)?)
    }
}

pub(super) fn refused(reason: &str) -> NodeError {
    NodeError::NotResumable(reason.to_owned())
}

pub(super) fn reverted(evidence: &str) -> NodeError {
    refused(&format!("the LUN has an older content than before: {evidence}"))
}

/// Fails unless the membership log and the heartbeat of the previous daemon continue what it has noted. Writes nothing.
pub(super) fn require_footprint(luns: &dyn Disk, sb: &Superblock, note: &Note) -> Result<OldJournal, NodeError> {
    let footprint = note.footprint.ok_or_else(|| refused("the previous daemon has not noted its place in the membership log"))?;
    let layout = ClusterLayout::of(note.volume, sb);
    let log = bad_blocks::read_blocks(luns, layout.log_start, layout.log_blocks).map_err(NodeError::Log)?;
    let heartbeat = bad_blocks::read_block(luns, layout.beat(footprint.slot)).map_err(NodeError::Log)?;
    footprint.check(&layout, &log, &heartbeat).map_err(|discontinuity| match discontinuity {
        Discontinuity::RecordMissing => reverted("the membership log lacks a record that this host has read"),
        Discontinuity::HeartbeatOlder => reverted("it lacks the last heartbeats of this host"),
        Discontinuity::RecordUnreadable => refused("the membership log no longer shows whether the LUN was reverted"),
    })?;
    Ok(OldJournal { slot: footprint.slot, replayed_end: footprint.replayed_journal_end(&layout, &log) })
}

/// For a daemon that has joined. Fails if acknowledged data may have been lost, or changed without a writer epoch.
pub(super) fn require(mount: &MountState, volume: &Volume, note: &Note) -> Result<OldJournal, NodeError> {
    if let Some((_, reason)) = mount.loss.get().filter(|(cause, _)| !is_harmless(*cause)) {
        return Err(refused(reason));
    }
    if mount.host.inspect(|core, _, _| core.resumable_since()) != note.resumable_since {
        return Err(refused("the volume was repaired in the meantime"));
    }
    let has_unknown_server = present_luns(mount).iter().any(|lun| lun.instance.is_some() && !note.luns.contains(lun));
    let has_same_instance = note.luns.iter().all(|lun| luna_lun::server_instance(&lun.address) == lun.instance);
    if !has_same_instance || has_unknown_server || luna_lun::has_refused_flush() {
        return Err(refused("the storage may have lost its write cache"));
    }
    require_footprint(&*volume.disk, &volume.sb(), note)
}
