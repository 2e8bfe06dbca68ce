//! Proves that the volume still has everything that the previous daemon of a mount has acknowledged, apart from what its ring holds.
//!
//! Invariant: only a proof allows resuming. A VM that continues on older content reads wrong blocks without any error.

use crate::error::NodeError;
use crate::state::MountState;
use crate::state::resumption::{Note, is_harmless};
use luna_cluster::{ClusterLayout, Discontinuity};
use luna_format::Slot;
use luna_format::superblock::Superblock;
use luna_fs::Volume;
use luna_journal::Sequence;
use luna_lun::span::Span;
use luna_lun::{Disk, Lun, bad_blocks};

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

fn explain(discontinuity: Discontinuity) -> NodeError {
    match discontinuity {
        Discontinuity::RecordMissing => reverted("the membership log lacks a record that this host has read"),
        Discontinuity::HeartbeatOlder => refused("a LUN lacks the last heartbeats of this host, so it may have been reverted"),
        Discontinuity::RecordUnreadable => refused("the membership log no longer shows whether the LUN was reverted"),
    }
}

/// The LUNs with data but without the front, each with the first map that has it. They get every heartbeat before the front does.
fn luns_beside_front(luns: &Span) -> Vec<(Lun, u32)> {
    let Some(map) = luns.map() else { return Vec::new() };
    let has_only_data = |number: &usize| map.chunks_on(*number) > 0 && map.front.places().all(|place| usize::from(place.lun) != *number);
    map.used_luns().filter(has_only_data).filter_map(|number| Some((luns.lun(number)?, map.luns[number].since))).collect()
}

/// Fails unless the membership log and the heartbeats of the previous daemon continue what it has noted. Writes nothing.
pub(super) fn require_footprint(luns: &Span, sb: &Superblock, note: &Note) -> Result<OldJournal, NodeError> {
    let footprint = note.footprint.ok_or_else(|| refused("the previous daemon has not noted its place in the membership log"))?;
    let layout = ClusterLayout::of(note.volume, sb);
    let log = bad_blocks::read_blocks(luns, layout.log_start, layout.log_blocks).map_err(NodeError::Log)?;
    footprint.check_log(&layout, &log).map_err(explain)?;
    let check_heartbeat = |disk: &dyn Disk, since_map| {
        let block = bad_blocks::read_block(disk, layout.beat(footprint.slot)).map_err(NodeError::Log)?;
        footprint.check_heartbeat(&layout, &block, since_map).map_err(explain)
    };
    check_heartbeat(luns, 0)?;
    luns_beside_front(luns).into_iter().try_for_each(|(lun, since_map)| check_heartbeat(&*lun.disk, since_map))?;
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
    if luna_lun::has_refused_flush() {
        return Err(refused("the storage may have lost its write cache"));
    }
    if let Some(lun) = note.luns.iter().find(|lun| luna_lun::server_instance(&lun.address) != lun.instance) {
        return Err(refused(&format!("the server of {} was restarted or stopped, and may have lost its write cache", lun.address)));
    }
    require_footprint(&mount.cluster_disk.span(), &volume.sb(), note)
}
