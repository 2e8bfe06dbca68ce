//! The hosts of a freeze. A host that joins later is not frozen, and the recovery of a failed one writes to the LUN, so any change ends it.

use super::error::FreezeError;
use crate::state::MountState;
use luna_cluster::{Member, View};
use luna_format::Epoch;
use luna_format::cluster::{Record, SLOT_FREE, SLOT_MEMBER, read_record};
use luna_format::{BLOCK_U64, Block};
use luna_lun::Disk;
use std::time::{Duration, Instant};

/// How long to wait for a mount or an unmount in progress to show in this host's view.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The members at one moment.
pub(super) struct Membership {
    pub(super) view_epoch: Epoch,
    pub(super) members: Vec<Member>,
}

impl Membership {
    /// This host's current view. `view_epoch` is the initiator's, which may be ahead of it.
    pub(super) fn since(mount: &MountState, view_epoch: Epoch) -> Self {
        Self { view_epoch, members: view(mount).members }
    }

    /// The members according to the LUN, and its newest record. Fails unless all other slots are free.
    pub(super) fn settled(mount: &MountState) -> Result<(Self, Record), FreezeError> {
        let begun = Instant::now();
        loop {
            let failed = mount.host.inspect(|core, _, _| core.failed_hosts());
            if !failed.is_empty() {
                return Err(FreezeError::Unrecovered { hosts: failed });
            }
            let View { view_epoch, members, .. } = view(mount);
            let record = newest_record(mount)?;
            if record.view_epoch == view_epoch && record.slots.iter().all(|slot| matches!(slot.state, SLOT_FREE | SLOT_MEMBER)) {
                return Ok((Self { view_epoch, members }, record));
            }
            if begun.elapsed() > SETTLE_TIMEOUT {
                return Err(FreezeError::Unsettled);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Fails if this host has learned of a change, and names it.
    pub(super) fn check(&self, mount: &MountState) -> Result<(), FreezeError> {
        let now = view(mount);
        if now.view_epoch <= self.view_epoch {
            return Ok(());
        }
        let is_in =
            |list: &[Member], host: &Member| list.iter().any(|other| (other.slot, other.incarnation) == (host.slot, host.incarnation));
        let explain = |host: &Member| match now.members.iter().any(|other| other.slot == host.slot && other.name == host.name) {
            true => FreezeError::Restarting { host: host.name.clone() },
            false => FreezeError::Left { host: host.name.clone() },
        };
        let gone = self.members.iter().find(|host| !is_in(&now.members, host)).map(explain);
        let new = now.members.iter().find(|host| !is_in(&self.members, host)).map(|host| FreezeError::Joined { host: host.name.clone() });
        Err(gone.or(new).unwrap_or(FreezeError::MembershipChanged))
    }
}

fn view(mount: &MountState) -> View {
    mount.host.inspect(|core, _, _| core.view())
}

/// Reads the end of the membership log from the LUN, because this host hears of a new record only some time after it was written.
pub(super) fn newest_record(mount: &MountState) -> Result<Record, FreezeError> {
    let disk = mount.cluster_disk.span();
    let sb = &mount.sb;
    let read = |index: Epoch| -> Result<Option<Record>, FreezeError> {
        let position = index % sb.log_blocks;
        let mut block = Block::zeroed();
        disk.read_at(&mut block.0, (sb.log_start + position) * BLOCK_U64).map_err(FreezeError::ReadLog)?;
        // A block that is being written may be torn. Nobody acts on its record before the write has completed.
        let record = read_record(&block, mount.volume_id, sb.log_start, sb.log_blocks, position).ok().flatten();
        Ok(record.filter(|record| record.index == index))
    };
    let known = mount.host.inspect(|core, _, _| core.epoch());
    let mut newest = read(known)?.ok_or(FreezeError::NoRecord)?;
    while let Some(next) = read(newest.index + 1)? {
        newest = next;
    }
    Ok(newest)
}
