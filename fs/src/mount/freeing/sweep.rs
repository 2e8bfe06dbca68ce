//! One turn of a sweep, which frees the blocks on a version's deadlist that it has owned since a snapshot was deleted.
//!
//! Invariants:
//! - A sweep gives up the image's lock before it waits for a freeze to end, or longer than [`MAX_LOCK_WAIT`] for
//!   another host. Otherwise a reader on a third host would queue behind it, and the guest behind that reader.
//! - A cursor is used only while nothing else can have removed blocks from the deadlist: this host has kept the image's lock in some mode,
//!   and the [`ListState`] is unchanged. Otherwise it could lead to freed blocks.

use super::batch::{Cursor, Progress};
use super::job::TurnEnd;
use super::progress::Sweep;
use crate::error::{FsError, Step, Stop};
use crate::file::open::open_inode::OpenInode;
use crate::metadata::inode;
use crate::metadata::list_state::ListState;
use crate::metadata::sweep_order::{MAX_BLOCKS_PER_BATCH, MAX_BLOCKS_PER_SORT};
use crate::metadata::transaction::{LockModes, Tx};
use crate::metadata::version::SweepPosition;
use crate::mount::Fs;
use crate::volume::{Needs, RunResult, Volume, Wait};
use luna_dlm::{Hold, Mode, Name};
use luna_format::Ino;
use luna_format::inode::{FLAG_REAPING, FLAG_SWEEP, Inode};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A healthy host releases an allocation group or a quota within this time.
const MAX_LOCK_WAIT: Duration = Duration::from_millis(200);
/// A batch takes at most this fraction of the metadata cache.
const CACHE_SHARE_DIVISOR: usize = 4;

/// Whose deadlist is swept.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    /// A version that has taken over the blocks of a deleted snapshot, and that guests may be using.
    LiveVersion,
    /// A version that is itself being freed.
    DeletedVersion,
}

impl Target {
    fn needs_sweep(self, fields: &Inode) -> bool {
        match self {
            Self::LiveVersion => fields.flags & FLAG_SWEEP != 0,
            Self::DeletedVersion => fields.flags & FLAG_REAPING != 0 && fields.dropped_first != 0,
        }
    }
}

/// The result of one transaction of a sweep.
enum Stepped {
    /// The cursor must advance by `progress`. The version now has these `fields`.
    Advanced { progress: Progress, fields: Box<Inode> },
    /// The version is gone, or has nothing to sweep.
    NothingToSweep,
    /// The deadlist has changed, so the cursor is useless.
    ListChanged,
}

impl Sweep {
    /// Sweeps under one hold of the image's lock.
    pub(super) fn take_turn(&mut self, fs: &Fs, inode: &Arc<OpenInode>, target: Target, deadline: Duration) -> Result<TurnEnd, FsError> {
        let volume = &fs.volume;
        let must_postpone = || fs.stopping.load(Ordering::Acquire) || inode.version_waiters.load(Ordering::Acquire) > 0;
        let Some(_turn) = inode.version_turn.try_take() else { return Ok(TurnEnd::Postponed) };
        if self.cursor.is_some() && !inode.cache.read().is_sweep_undisturbed {
            return Ok(self.start_again());
        }
        if self.cursor.is_none() && target == Target::LiveVersion {
            // A read in flight may still use a block that was dropped after it began.
            fs.io.with_ex(inode, Wait::Yes, |_| Ok(Some(())))?;
        }
        let image = *inode.handle.name();
        let hold = volume.locks.hold(&image, Mode::Ex).map_err(|error| FsError::Withdrawn(error.to_string()))?;
        let mut holds = BTreeMap::from([(image, hold)]);
        if !std::mem::replace(&mut inode.cache.write().is_sweep_undisturbed, true) && self.cursor.is_some() {
            return Ok(self.start_again());
        }
        let mut cursor = self.cursor.take().unwrap_or_else(|| self.new_cursor(volume, inode, target));
        while holds.contains_key(&image) && !must_postpone() {
            let Some(stepped) = run(volume, image, &mut holds, |tx| self.step(tx, inode.ino, &cursor, target))? else { continue };
            let (progress, fields) = match stepped {
                Stepped::Advanced { progress, fields } => (progress, *fields),
                Stepped::NothingToSweep => return Ok(TurnEnd::Done),
                Stepped::ListChanged => return Ok(TurnEnd::Unfinished),
            };
            self.fields = Some(fields);
            cursor.advance(&progress);
            match progress {
                Progress::Needs(blocks) => volume.read_ahead_for_change(&image, &blocks),
                Progress::Freed { blocks, .. } => self.was_disturbed &= blocks == 0,
                Progress::Finished => return Ok(TurnEnd::Done),
                Progress::Listed { .. } | Progress::Sorted => {}
            }
            if !self.was_disturbed && volume.monotonic() >= deadline {
                break;
            }
        }
        // Without a first step, nothing would show a hand-over before the next turn.
        self.cursor = self.fields.and(Some(cursor));
        Ok(if must_postpone() { TurnEnd::Postponed } else { TurnEnd::Unfinished })
    }

    fn start_again(&mut self) -> TurnEnd {
        self.cursor = None;
        self.was_disturbed = true;
        TurnEnd::Disturbed
    }

    fn new_cursor(&mut self, volume: &Volume, inode: &OpenInode, target: Target) -> Cursor {
        self.fields = None;
        let limit = match target {
            Target::LiveVersion => inode.cache.read().sweep_limit,
            Target::DeletedVersion => None,
        };
        let largest = if self.was_disturbed { MAX_BLOCKS_PER_SORT } else { MAX_BLOCKS_PER_BATCH };
        Cursor::new(SweepPosition::until(limit), largest.min(volume.meta.lock().max_blocks / CACHE_SHARE_DIVISOR))
    }

    fn step(&self, tx: &mut Tx<'_>, ino: Ino, cursor: &Cursor, target: Target) -> Step<Stepped> {
        let fields = match inode::get(tx, ino) {
            Err(Stop::Error(FsError::Stale)) => return Ok(Stepped::NothingToSweep),
            fields => fields?,
        };
        if !target.needs_sweep(&fields) {
            return Ok(Stepped::NothingToSweep);
        }
        if self.fields.is_some_and(|before| ListState::of(&before) != ListState::of(&fields)) {
            return Ok(Stepped::ListChanged);
        }
        let progress = cursor.step(tx, ino, &fields)?;
        Ok(Stepped::Advanced { progress, fields: Box::new(inode::get(tx, ino)?) })
    }
}

/// Runs a transaction under `holds`. If it would have to wait, gets what it lacks, or gives up all holds, and returns `None`.
fn run<T>(
    volume: &Volume,
    image: Name,
    holds: &mut BTreeMap<Name, Hold>,
    body: impl FnMut(&mut Tx<'_>) -> Step<T>,
) -> Result<Option<T>, FsError> {
    let given: LockModes = holds.keys().map(|name| (*name, Mode::Ex)).collect();
    let mut needs = Needs::new();
    let ran = volume.run_given(&given, &mut needs, Wait::ForLun, body)?;
    holds.retain(|name, _| *name == image);
    if let RunResult::Done(value, _) = ran {
        return Ok(Some(value));
    }
    if !volume.allows_changes() {
        holds.clear();
        return Ok(None);
    }
    volume.make_room_in_journal()?;
    let in_lock_order: BTreeSet<Name> = given.into_keys().chain(needs.into_keys()).filter(|name| *name != image).collect();
    for name in in_lock_order {
        let granted = volume.locks.hold_or_tell(&name, Mode::Ex, MAX_LOCK_WAIT, &mut || holds.clear());
        let hold = granted.map_err(|error| FsError::Withdrawn(error.to_string()))?;
        if holds.is_empty() {
            break;
        }
        holds.insert(name, hold);
    }
    Ok(None)
}
