//! Opens and reads everything that a successor needs, while the old daemon still serves and a failure is only a refusal.
//!
//! The new executable does this for the upgrade, and the running one for a rollback. Invariant: nothing is written, claimed or registered.

use super::reopen::{find_luns, require_volume};
use super::saved::Rehearsal;
use crate::error::NodeError;
use luna_format::Block;
use luna_lun::{OpenOptions, bad_blocks};

impl Rehearsal {
    /// Returns the blocks of the membership log.
    pub(super) fn run(&self) -> Result<Vec<Block>, NodeError> {
        let options = OpenOptions { need_multi_conn: true, connections: 1, disk_only: true, direct: true, ..OpenOptions::default() };
        let disk = find_luns(self.addresses.iter())?.span(&mut |_, spec| luna_lun::open(spec, &options))?;
        let sb = require_volume(&*disk, self.volume)?;
        luna_journal::inspect(&*disk, self.volume, sb.journal_region(self.slot), self.slot)?;
        let read = |start, count| bad_blocks::read_blocks(&*disk, start, count).map_err(NodeError::Log);
        read(sb.beat_start, sb.slots.into())?;
        read(sb.px_start, sb.slots.into())?;
        let log = read(sb.log_start, sb.log_blocks)?;
        luna_format::cluster::newest_record(&log, self.volume, &sb).map_err(luna_label::luns::LunsError::Log)?;
        Ok(log)
    }
}
