//! Frees an orphan that has [`FLAG_REAPING`], one transaction at a time.
//!
//! Invariant: each step checks the flag and the generation. Several hosts and threads may free one orphan, and its inode number can be
//! reused as soon as one of them has finished.

use super::{Needs, RunResult, Volume, Wait};
use crate::error::{FsError, Step};
use crate::metadata::lock_names;
use crate::metadata::orphan::{Reaping, free, free_part, get_orphan};
use crate::metadata::transaction::Tx;
use crate::metadata::version::{self, SweepPosition};
use luna_dlm::{LockError, Mode};
use luna_format::Ino;
use luna_format::inode::FLAG_REAPING;
use std::time::Duration;

/// A file that needs more transactions than this continues in the host's queue, so that it delays no other deletion.
const MAX_STEPS_BEFORE_QUEUE: usize = 64;

/// Maximum number of attempts to get all locks at once. Then the next sweep tries again.
const MAX_ATTEMPTS: u64 = 20;

/// Result of an attempt to free an orphan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reaped {
    /// The inode was freed.
    Freed,
    /// A host has the file open. It wakes its reaper at the last close.
    InUse,
    /// The inode is not an orphan, or no longer.
    NotOrphan,
    /// It is a deleted image that is kept for `luna undelete`.
    Retained,
    /// Its blocks are being freed in the background (`mount/freeing`).
    Queued,
}

impl Reaping {
    /// Returns `None` if there is more to do.
    pub(crate) fn step(&mut self, volume: &Volume) -> Result<Option<Reaped>, FsError> {
        let transaction = |tx: &mut Tx<'_>| {
            let mut next = *self;
            next.advance(tx).map(|end| (next, end))
        };
        match run_exclusively(volume, self.ino, transaction) {
            Ok(Some((next, end))) => {
                *self = next;
                Ok(end)
            }
            Ok(None) | Err(FsError::Busy) => Ok(Some(Reaped::InUse)),
            Err(error) => Err(error),
        }
    }

    fn advance(&mut self, tx: &mut Tx<'_>) -> Step<Option<Reaped>> {
        let marked = get_orphan(tx, self.ino)?.filter(|orphan| orphan.flags & FLAG_REAPING != 0);
        let Some(orphan) = marked.filter(|orphan| self.generation.is_none_or(|known| known == orphan.generation)) else {
            return Ok(Some(Reaped::NotOrphan));
        };
        if self.generation.replace(orphan.generation).is_none() {
            self.quota = orphan.quota;
            self.remaining_blocks = orphan.blocks.saturating_add_signed(orphan.inherited.saturating_neg());
        }
        match self.from {
            Some(start) => self.from = free_part(tx, self.ino, &orphan, start)?,
            // The deadlist of an orphan shrinks from its head, so this needs no position.
            None if orphan.dropped_first != 0 => _ = version::sweep(tx, self.ino, SweepPosition::default())?,
            None => return free(tx, self.ino, &orphan).map(|()| Some(Reaped::Freed)),
        }
        self.remaining_blocks = self.remaining_blocks.saturating_sub(tx.freed_blocks());
        Ok(None)
    }

    /// Frees the rest at full speed.
    pub(crate) fn finish(mut self, volume: &Volume) -> Result<Reaped, FsError> {
        loop {
            if let Some(end) = self.step(volume)? {
                return Ok(end);
            }
        }
    }

    /// Frees a small orphan, and passes a large one to the host's queue.
    pub(crate) fn finish_or_queue(mut self, volume: &Volume) -> Result<Reaped, FsError> {
        let Some(listener) = volume.listener.get() else { return self.finish(volume) };
        if !listener.is_reaping(self.ino) {
            for _ in 0..MAX_STEPS_BEFORE_QUEUE {
                if let Some(end) = self.step(volume)? {
                    return Ok(end);
                }
            }
            listener.reaping_due(self.ino, self);
        }
        Ok(Reaped::Queued)
    }
}

/// Runs an operation while no host has `ino` open. Returns `None` if a host has.
///
/// The open lock sorts after the inode locks of the operation. So this function never waits while it holds the open lock: it drops the
/// lock, gets what is missing, and tries again. Meanwhile a host can open the inode, unless [`FLAG_REAPING`] is set.
pub(super) fn run_exclusively<T>(vol: &Volume, ino: Ino, mut body: impl FnMut(&mut Tx<'_>) -> Step<T>) -> Result<Option<T>, FsError> {
    let mut needs = Needs::new();
    for attempt in 0..MAX_ATTEMPTS {
        let hold = match vol.locks.try_want(&lock_names::open(ino), Mode::Ex) {
            Ok(hold) => hold,
            Err(LockError::WouldBlock) => return Ok(None),
            Err(e @ LockError::Withdrawn) => return Err(FsError::Withdrawn(e.to_string())),
        };
        // A cached EX lock does not show whether this host itself has the file open.
        let ran = vol.run_with(&mut needs, Wait::No, |tx| if vol.is_open(ino) { Ok(None) } else { body(tx).map(Some) })?;
        if let RunResult::Done(value, _) = ran {
            return Ok(value);
        }
        drop(hold);
        vol.run_with(&mut needs, Wait::Yes, |_| Ok(()))?;
        vol.wait_until_changes_allowed();
        vol.sleep(Duration::from_millis(attempt));
    }
    // Other hosts need the same locks all the time. The next sweep tries again.
    Ok(None)
}
