//! A snapshot of the LUN on the array, and the revert to it. The checkers go back too, because they follow what is on the LUN.

use super::VOLUME;
use super::medium::Medium;
use super::oracle::Oracle;
use crate::check::Checks;
use crate::world::World;

/// What the LUN held at one moment.
pub struct LunSnapshot {
    medium: Medium,
    checks: Checks,
}

impl World {
    pub(crate) fn snapshot_lun(&self) -> LunSnapshot {
        let sb = self.fs.as_ref().expect("a simulation of files").sb;
        let mut medium = Medium::of(self.lun.medium.lock().content(), (sb.journal_start, VOLUME), sb.px_start..sb.log_start);
        medium.journals = (sb.journal_start, sb.journal_blocks);
        LunSnapshot { medium, checks: Checks { members: self.check.members.clone(), ..Checks::default() } }
    }

    /// No host may have a process, or a write in flight.
    pub(crate) fn revert_lun(&mut self, snapshot: LunSnapshot) {
        assert!(self.hosts.iter().all(|host| host.process.is_none()));
        *self.lun.medium.lock() = snapshot.medium;
        self.check = snapshot.checks;
        self.fs.iter_mut().for_each(|files| files.oracle = Oracle::new(files.sb.root_ino));
        self.log_event("the array reverts the LUN".to_owned());
    }
}
