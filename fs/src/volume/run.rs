//! Runs operations: takes their locks, restarts them until nothing is missing, and commits their changes.
//!
//! An operation is a function over a transaction ([`Tx`]). It runs under the metadata mutex. If it returns a [`Stop`],
//! the driver drops its changes, gets what is missing, and restarts it. If it returns `Ok`, its changes become one
//! journal transaction before the mutex is released.
//!
//! Invariants:
//! - While an operation waits for a lock, it holds only locks that sort before it. Otherwise two hosts can deadlock.
//! - An operation waits without a limit for an allocation group only after it has run without that group, and has asked for it again,
//!   or after it has passed over several others.
//! - A block that is filled before it is allocated is pending free, and its group stays locked, from the run that chooses it until the
//!   run that allocates it. Otherwise the write could overwrite data of another file.
//! - No thread waits or does I/O under the metadata mutex.
//! - A transaction is in the open journal batch before another thread can see its changes. Otherwise a later batch
//!   could depend on changes that a crash has lost.

use super::Volume;
use super::lock_wait::await_grant;
use super::retention::state::Shortage;
use super::space_wait::Wanted;
use super::ticket::Ticket;
use crate::error::{Fetch, FsError, Step, Stop};
use crate::metadata::alloc::{add_pending_free, remove_pending_free};
use crate::metadata::cache::{MetadataCache, PendingFree, needs_writeback};
use crate::metadata::transaction::{BlockToFill, LockModes, Staged, Tx};
use crate::metadata::{lock_names, quota};
use luna_dlm::{Hold, Mode, Name, Urgency};
use luna_format::inode::Inode;
use luna_format::{BLOCK_U64, Block, HEADER_BYTES, Kind, Stamp};
use luna_journal::{Image, JournalError, Sequence};
use luna_lun::Durability;
use luna_sys::lane;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// After this many restarts, the operation fails. Only a bug can cause this.
const MAX_RUNS: u32 = 1_000_000;
/// Maximum number of runs on a thread that must not wait. A search for space may need locks and blocks of thousands of
/// groups.
const MAX_NONBLOCKING_RUNS: u32 = 64;

/// After this time, an operation that waits for a lock gives up those that it has. Other hosts may need them to make space on a full LUN,
/// and should not have to wait for the recovery of a host that failed while it held the awaited lock.
pub(crate) const LOCK_BACKOFF_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether the caller may wait for other hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// Wait as long as necessary. For worker threads.
    Yes,
    /// As [`Wait::No`], but read and zero blocks, however long the LUN takes.
    ForLun,
    /// Return [`RunResult::WouldWait`] if a lock is not cached on this host, or if more than reading a block is needed.
    /// On a FUSE thread also if reading a block takes longer than passing the request to a worker thread.
    No,
    /// As [`Wait::No`], but do not read a block either. For a thread that receives completions from the LUN.
    Never,
}

/// Result of a run.
#[derive(Debug)]
pub enum RunResult<T> {
    /// The operation is complete. Contains its value and the journal batch with its changes; without changes, the open
    /// batch.
    Done(T, Sequence),
    /// The operation would have to wait. Run it again with [`Wait::Yes`] on a worker thread.
    WouldWait,
}

/// Locks that an operation needs, as known from its earlier runs. CR means a read that takes no lock from a host that
/// writes (`LockCache::want_read`); the lock manager may grant PR.
pub type Needs = BTreeMap<Name, Mode>;

type Held = BTreeMap<Name, (Mode, Hold)>;

/// An operation whose result goes to its caller another way.
type Body<'a> = &'a mut dyn FnMut(&mut Tx<'_>) -> Step<()>;

/// How a run has ended that was not stopped.
enum Outcome {
    Committed(Sequence),
    /// Nothing is committed, and the block is pending free.
    MustFill(BlockToFill),
}

/// Receives a lock if it is granted during the request. The hold of a later grant is dropped, and the lock stays cached.
struct ImmediateGrant {
    is_awaited: bool,
    hold: Option<Hold>,
}

/// A silent host may have thousands of groups, and a guest must not try each of them before it counts as waiting.
const MAX_PASSED_GROUPS: usize = 4;

impl Volume {
    /// Runs an operation and returns its value. May wait for other hosts.
    pub fn run<T>(&self, body: impl FnMut(&mut Tx<'_>) -> Step<T>) -> Result<T, FsError> {
        self.run_seq(body).map(|(v, _)| v)
    }

    /// Like [`Volume::run`], but also returns the journal batch with the changes.
    pub fn run_seq<T>(&self, body: impl FnMut(&mut Tx<'_>) -> Step<T>) -> Result<(T, Sequence), FsError> {
        match self.run_with(&mut Needs::new(), Wait::Yes, body)? {
            RunResult::Done(v, s) => Ok((v, s)),
            RunResult::WouldWait => Err(FsError::WouldBlock),
        }
    }

    /// Runs an operation. The caller may add known locks to `needs`, which saves restarts. Locks that the operation
    /// requests are added. So a worker thread can continue with this knowledge if the run would wait.
    pub fn run_with<T>(&self, needs: &mut Needs, wait: Wait, body: impl FnMut(&mut Tx<'_>) -> Step<T>) -> Result<RunResult<T>, FsError> {
        self.run_given(&LockModes::new(), needs, wait, body)
    }

    /// Like [`Volume::run_with`], for a caller that already holds the locks `given`, and keeps them. They are not taken
    /// again: if another host waits for such a lock, a second hold would wait for the first one forever.
    pub fn run_given<T>(
        &self,
        given: &LockModes,
        needs: &mut Needs,
        wait: Wait,
        body: impl FnMut(&mut Tx<'_>) -> Step<T>,
    ) -> Result<RunResult<T>, FsError> {
        self.run_for(&Ticket::default(), given, needs, wait, body)
    }

    /// Like [`Volume::run_given`], for a request that can be abandoned until it commits a change.
    pub(crate) fn run_for<T>(
        &self,
        ticket: &Ticket,
        given: &LockModes,
        needs: &mut Needs,
        wait: Wait,
        mut body: impl FnMut(&mut Tx<'_>) -> Step<T>,
    ) -> Result<RunResult<T>, FsError> {
        self.run_to_value(ticket, given, needs, wait, &mut body)
    }

    /// Takes a trait object, so that it is compiled once for each type of value, and not for each of the hundreds of operations.
    fn run_to_value<T>(
        &self,
        ticket: &Ticket,
        given: &LockModes,
        needs: &mut Needs,
        wait: Wait,
        body: &mut dyn FnMut(&mut Tx<'_>) -> Step<T>,
    ) -> Result<RunResult<T>, FsError> {
        let mut value = None;
        let mut body = |tx: &mut Tx<'_>| body(tx).map(|v| value = Some(v));
        let ended = self.run_until_done(ticket, given, needs, wait, &mut body).inspect_err(|e| self.note_damage(e))?;
        Ok(match (ended, value) {
            (RunResult::Done((), seq), Some(v)) => RunResult::Done(v, seq),
            _ => RunResult::WouldWait,
        })
    }

    /// Records damaged metadata in the journal header. Otherwise a clean unmount would hide the damage from the check
    /// at the next boot.
    fn note_damage(&self, e: &FsError) {
        if matches!(e, FsError::Corrupt(_) | FsError::Damaged { .. }) {
            self.journal.note_damage();
        }
    }

    /// Gets the locks and blocks that an operation needs, so that it can run without waiting. Makes room in the journal if an operation that
    /// must not wait had none. Changes nothing.
    pub(crate) fn prepare<T>(&self, needs: &mut Needs, mut body: impl FnMut(&mut Tx<'_>) -> Step<T>) -> Result<(), FsError> {
        self.make_room_in_journal()?;
        let stopped = self.run_with(needs, Wait::Yes, |tx| {
            body(tx)?;
            quota::settle(tx)?;
            Err::<(), _>(FsError::WouldBlock.into())
        });
        match stopped {
            Ok(_) | Err(FsError::WouldBlock) => Ok(()),
            Err(e) => Err(e),
        }
    }

    /// Writes back the metadata if an operation that must not wait has found the journal full. Does not wait for other hosts.
    pub(crate) fn make_room_in_journal(&self) -> Result<(), FsError> {
        if self.needs_journal.swap(false, Ordering::AcqRel) {
            self.write_back_all()?;
        }
        Ok(())
    }

    /// Not generic: there are hundreds of operations, and the compiler would instantiate this function for each.
    fn run_until_done(
        &self,
        ticket: &Ticket,
        given: &LockModes,
        needs: &mut Needs,
        wait: Wait,
        body: Body<'_>,
    ) -> Result<RunResult<()>, FsError> {
        let mut held = Held::new();
        let mut unneeded = Vec::new();
        let mut passed_over = BTreeSet::new();
        let mut survey = None;
        let mut waited = false;
        let mut ahead = Vec::new();
        let mut quota_tries = 0;
        let mut shortage = None;
        let mut retained = Shortage::default();
        let allowed = || self.check_changes_allowed().and_then(|()| ticket.pin().map_err(Stop::from));
        for attempt in 0..MAX_RUNS {
            self.check_active()?;
            if wait != Wait::Yes && attempt == MAX_NONBLOCKING_RUNS {
                return Ok(RunResult::WouldWait);
            }
            self.count_run(attempt);
            if !self.acquire_locks(needs, &mut held, &mut passed_over, wait, ticket)? {
                return Ok(RunResult::WouldWait);
            }
            let lock_modes = all_lock_modes(&held, given);
            let body = &mut |tx: &mut Tx<'_>| {
                tx.has_surveyed = survey.is_some();
                let result = body(tx);
                retained.is_optional = tx.is_optional;
                result
            };
            let run = || self.run_and_fill(&lock_modes, &allowed, shortage.is_some(), body, (&mut unneeded, &mut ahead));
            let ended = ticket.try_change(run, Result::is_ok);
            release_unneeded(&mut unneeded, &mut held, needs);
            let stop = match ended {
                Ok(seq) => return Ok(RunResult::Done((), seq)),
                Err(stop) => stop,
            };
            let surveyed = survey == Some(self.trim_steps());
            match stop {
                Stop::Full if wait == Wait::Yes && surveyed && !waited && self.should_wait_for_files(given, shortage.is_some()) => {
                    release_groups(&mut held, needs);
                    self.wait_for_removed_files(Wanted::SomeBlocks, given)?;
                    survey = None;
                    waited = true;
                }
                Stop::Error(e) => return Err(e),
                Stop::Full if surveyed => {
                    release_groups(&mut held, needs);
                    if shortage.is_some() || !self.retention().relieve_or_wait(&mut retained, None, !given.is_empty())? {
                        return Err(shortage.unwrap_or_else(|| self.refuse()));
                    }
                    survey = None;
                }
                Stop::Block(_) | Stop::Zero { .. } if wait == Wait::Never => return Ok(RunResult::WouldWait),
                Stop::Block(_) if wait == Wait::No && !luna_lun::may_wait_for(&*self.disk, Durability::Plain) => {
                    return Ok(RunResult::WouldWait);
                }
                Stop::Block(f) => lane::briefly(|| self.fetch_with(&f, &ahead))?,
                // This takes too long for a thread that must not wait.
                Stop::Zero { .. } if wait == Wait::No => return Ok(RunResult::WouldWait),
                Stop::Journal if wait != Wait::Yes => {
                    self.needs_journal.store(true, Ordering::Release);
                    return Ok(RunResult::WouldWait);
                }
                Stop::Full | Stop::Quota(_) if wait != Wait::Yes => return Ok(RunResult::WouldWait),
                Stop::Quota(shortfall) => {
                    release_groups(&mut held, needs);
                    self.find_quota_space(shortfall, &mut quota_tries, &mut retained, given)?;
                }
                Stop::ChangesBlocked if wait != Wait::Yes && !self.allows_changes() => return Ok(RunResult::WouldWait),
                Stop::ChangesBlocked if wait != Wait::Yes => {}
                Stop::Zero { start, len } => shortage = self.zero_unless_lun_full(start, len)?,
                Stop::Lock(name, _) if given.contains_key(&name) => return Err(FsError::Invalid("the lock of the caller is too weak")),
                Stop::Lock(name, mode) => add_need(needs, name, mode),
                Stop::Journal => {
                    drop(std::mem::take(&mut held));
                    self.write_back_all()?;
                }
                Stop::Full => {
                    release_groups(&mut held, needs);
                    survey = Some(self.trim_steps());
                    // Blocks that were freed may have made space on the LUN.
                    shortage = None;
                    retained.seen_changes = self.retention().change_count();
                    self.refresh_free_space()?;
                }
                Stop::ChangesBlocked => {
                    drop(std::mem::take(&mut held));
                    self.wait_until_changes_allowed();
                }
            }
        }
        Err(FsError::Invalid("operation restarted without end"))
    }

    /// Whether an operation without free blocks waits for those of removed files. On a full LUN, a caller that has the locks of a file tries again
    /// later without them, so that others can use the file.
    fn should_wait_for_files(&self, given: &LockModes, is_lun_full: bool) -> bool {
        (given.is_empty() || !is_lun_full) && self.may_gain_space(Wanted::SomeBlocks)
    }

    fn count_run(&self, attempt: u32) {
        self.runs.fetch_add(1, Ordering::Relaxed);
        self.restarts.fetch_add(u64::from(attempt > 0), Ordering::Relaxed);
    }

    /// Zeroes a segment. If the LUN has no space for it, returns this error: the operation must first look for blocks that are provisioned
    /// already.
    fn zero_unless_lun_full(&self, start: u64, len: u64) -> Result<Option<FsError>, FsError> {
        match self.zero_segment(start, len) {
            Ok(()) => Ok(None),
            Err(error) if error.is_lun_full() => Ok(Some(error)),
            Err(error) => Err(error),
        }
    }

    /// The error of a request that finds no space. `luna events` reports it.
    pub(crate) fn refuse(&self) -> FsError {
        self.refusals.fetch_add(1, Ordering::Relaxed);
        FsError::NoSpace
    }

    /// Runs an operation with locks that the caller already holds, and takes no other locks. A freeze does not stop it, because another host
    /// may be waiting until the caller releases these locks.
    pub fn run_under<T>(&self, lock_modes: &LockModes, mut body: impl FnMut(&mut Tx<'_>) -> Step<T>) -> Result<T, FsError> {
        let mut value = None;
        self.run_under_until_done(lock_modes, &mut |tx| body(tx).map(|v| value = Some(v)))?;
        value.ok_or(FsError::Invalid("operation without a result"))
    }

    fn run_under_until_done(&self, lock_modes: &LockModes, body: Body<'_>) -> Result<(), FsError> {
        for _ in 0..MAX_RUNS {
            match self.run_and_fill(lock_modes, &|| Ok(()), false, body, (&mut Vec::new(), &mut Vec::new())) {
                Ok(_) => return Ok(()),
                Err(Stop::Error(e)) => {
                    self.note_damage(&e);
                    return Err(e);
                }
                Err(Stop::Block(f)) => self.fetch(&f).inspect_err(|e| self.note_damage(e))?,
                Err(Stop::Zero { start, len }) => self.zero_segment(start, len)?,
                Err(Stop::Lock(..) | Stop::ChangesBlocked) => return Err(FsError::WouldBlock),
                Err(Stop::Journal) => self.write_back_all()?,
                Err(Stop::Full | Stop::Quota(_)) => return Err(FsError::NoSpace),
            }
        }
        Err(FsError::Invalid("operation restarted without end"))
    }

    /// Returns a hold without waiting. Without [`Wait::Yes`], also requests a lock that is not cached. If this host is its
    /// master, the lock is granted during this call. Otherwise the request is in flight while the operation moves to a
    /// worker thread.
    pub(super) fn try_acquire(&self, name: &Name, mode: Mode, wait: Wait) -> Option<Hold> {
        let cached = if mode == Mode::Cr { self.locks.try_read(name) } else { self.locks.try_hold(name, mode) };
        if cached.is_some() || wait == Wait::Yes {
            return cached;
        }
        let answer = Arc::new(Mutex::new(ImmediateGrant { is_awaited: true, hold: None }));
        let theirs = Arc::clone(&answer);
        let waker = move |hold: Result<Hold, luna_dlm::LockError>| {
            let mut grant = theirs.lock();
            if grant.is_awaited {
                grant.hold = hold.ok();
            }
        };
        // This request stays in the queue even if nobody goes on to wait. Whoever does wait adds one with its own urgency.
        Urgency::current().min(Urgency::Background).apply(|| match mode {
            Mode::Cr => self.locks.want_read(name, Box::new(waker)),
            _ => self.locks.want(name, mode, Box::new(waker)),
        });
        let mut grant = answer.lock();
        grant.is_awaited = false;
        grant.hold.take()
    }

    /// Acquires all locks in `needs`, in lock order. Returns `false` if that would wait and `wait` is not [`Wait::Yes`]. Fails if the
    /// request was abandoned.
    ///
    /// A group that is not granted in time moves from `needs` to `passed_over`, because another group may do as well.
    fn acquire_locks(
        &self,
        needs: &mut Needs,
        held: &mut Held,
        passed_over: &mut BTreeSet<u64>,
        wait: Wait,
        ticket: &Ticket,
    ) -> Result<bool, FsError> {
        let mut backoff_timeout = self.backoff_timeout();
        let sb = self.sb();
        let rank = |name: &Name| lock_names::rank(&sb, name);
        let mut ordered: Vec<_> = needs.iter().map(|(name, mode)| (*name, *mode)).collect();
        ordered.sort_by_key(|(name, _)| rank(name));
        'again: loop {
            for (position, (name, mode)) in ordered.iter().enumerate() {
                if held.get(name).is_some_and(|(m, _)| m.covers(*mode)) {
                    continue;
                }
                // Drop our weaker hold first, or the upgrade waits for it forever.
                held.remove(name);
                let optional_group =
                    group_of(name).filter(|ag| *mode == Mode::Ex && !passed_over.contains(ag) && passed_over.len() < MAX_PASSED_GROUPS);
                let try_acquire = || self.try_acquire(name, *mode, wait);
                let granted = if optional_group.is_some() { Urgency::Optional.apply(try_acquire) } else { try_acquire() };
                if let Some(hold) = granted {
                    held.insert(*name, (hold.mode(), hold));
                    continue;
                }
                if wait != Wait::Yes {
                    return Ok(false);
                }
                // Deadlock rule: before waiting, drop all locks that sort after this one.
                held.retain(|other, _| rank(other) < rank(name));
                if let Some(ag) = optional_group {
                    if let Some(hold) = self.hold_group_within(ag, LOCK_BACKOFF_TIMEOUT)? {
                        held.insert(*name, (hold.mode(), hold));
                        continue;
                    }
                    passed_over.insert(ag);
                    needs.remove(name);
                    ordered.remove(position);
                    held.clear();
                    continue 'again;
                }
                let count = held.len();
                let hold = if ticket.may_be_abandoned() {
                    self.waits.lock.time(|| self.wait_unless_abandoned((name, *mode), held, backoff_timeout, ticket))?
                } else {
                    self.wait_for_lock((name, *mode), held, backoff_timeout)?
                };
                let has_others = held.len() == count;
                held.insert(*name, (hold.mode(), hold));
                if !has_others {
                    // Back off, or two operations could take the locks from each other forever.
                    backoff_timeout = backoff_timeout.saturating_mul(2).max(LOCK_BACKOFF_TIMEOUT);
                    continue 'again;
                }
            }
            return ticket.check().map(|()| true);
        }
    }

    /// Most simulations have no time limit. There, every second operation gives up its locks immediately.
    fn backoff_timeout(&self) -> Duration {
        if self.runtime.is_some() && self.runs.load(Ordering::Relaxed).is_multiple_of(2) { Duration::ZERO } else { LOCK_BACKOFF_TIMEOUT }
    }

    /// Waits for a lock. If that takes longer than `backoff_timeout`, gives up those in `held`.
    fn wait_for_lock(&self, (name, mode): (&Name, Mode), held: &mut Held, backoff_timeout: Duration) -> Result<Hold, FsError> {
        let wait = || self.locks.hold_or_tell(name, mode, backoff_timeout, &mut || held.clear());
        self.waits.lock.time(wait).map_err(|e| FsError::Withdrawn(e.to_string()))
    }

    /// Like [`Self::wait_for_lock`], but frees the thread if the request is abandoned.
    fn wait_unless_abandoned(
        &self,
        (name, mode): (&Name, Mode),
        held: &mut Held,
        backoff_timeout: Duration,
        ticket: &Ticket,
    ) -> Result<Hold, FsError> {
        let begun = Instant::now();
        let request = |waker| match mode {
            Mode::Cr => self.locks.want_read(name, waker),
            _ => self.locks.want(name, mode, waker),
        };
        await_grant(ticket, request, || {
            if begun.elapsed() >= backoff_timeout {
                held.clear();
            }
        })
    }

    /// Like [`Self::run_once`]. If the operation needs a filled block, writes that and runs it again under the same locks. If the second run
    /// stops, the block is simply free again.
    fn run_and_fill(
        &self,
        lock_modes: &LockModes,
        allowed: &dyn Fn() -> Step<()>,
        is_lun_full: bool,
        body: Body<'_>,
        (unneeded, ahead): (&mut Vec<Name>, &mut Vec<Fetch>),
    ) -> Result<Sequence, Stop> {
        let BlockToFill { block, content } = match self.run_once(lock_modes, allowed, is_lun_full, body, (unneeded, ahead))? {
            Outcome::Committed(sequence) => return Ok(sequence),
            Outcome::MustFill(to_fill) => to_fill,
        };
        // The data may have been durable in its old location, so it needs FUA.
        if let Err(error) = self.disk.write_at_once(&content.0, block * BLOCK_U64, Durability::Fua) {
            remove_pending_free(&mut self.meta.lock(), &self.sb(), block);
            return Err(FsError::from(error).into());
        }
        self.note_data_write();
        let body = &mut |tx: &mut Tx<'_>| {
            remove_pending_free(tx.meta, tx.sb, block);
            tx.filled_block = Some(block);
            body(tx)
        };
        match self.run_once(lock_modes, allowed, is_lun_full, body, (unneeded, ahead))? {
            Outcome::Committed(sequence) => Ok(sequence),
            Outcome::MustFill(_) => unreachable!("an operation that has a filled block asks for no other"),
        }
    }

    /// Runs the operation once under the metadata mutex, and commits its changes. `allowed` is called before a commit
    /// with changes. `is_lun_full`: see [`MetadataCache`].
    fn run_once(
        &self,
        lock_modes: &LockModes,
        allowed: &dyn Fn() -> Step<()>,
        is_lun_full: bool,
        body: Body<'_>,
        (unneeded, ahead): (&mut Vec<Name>, &mut Vec<Fetch>),
    ) -> Result<Outcome, Stop> {
        let mut meta = luna_lun::lock_times::timed(self.meta.lock());
        meta.is_lun_full = is_lun_full;
        let sb = self.sb();
        let pending_mtime = |ino| self.pending_mtime(ino);
        let appended_size = |ino| self.listener.get().map_or(0, |listener| listener.appended_size(ino));
        let mut tx = Tx::new(&sb, self.id, self.slot, self.now_ns(), &mut meta, lock_modes, &pending_mtime);
        tx.appended_size = &appended_size;
        tx.writer_epoch = self.cluster.writer_epochs().current;
        let done = body(&mut tx).and_then(|()| quota::settle(&mut tx));
        unneeded.append(&mut tx.unneeded);
        *ahead = std::mem::take(&mut tx.ahead);
        done?;
        let Tx { staged, freed, emptied, typed_segments, effects, reveals_data, is_unacknowledged, block_to_fill, .. } = tx;
        let changes = !staged.is_empty();
        if changes {
            allowed()?;
        }
        if let Some(to_fill) = block_to_fill {
            if self.is_read_only() {
                return Err(FsError::ReadOnly.into());
            }
            // Even if the block is never allocated, its segment is no longer all zeroes (R7).
            forget_zeroes(&mut meta, &typed_segments);
            add_pending_free(&mut meta, &sb, to_fill.block, PendingFree { len: 1, sequence: Sequence::MAX, discarding: false });
            return Ok(Outcome::MustFill(to_fill));
        }
        let sequence = self.commit(&mut meta, staged, &freed, reveals_data, is_unacknowledged)?;
        emptied.into_iter().filter(|_| self.discard).for_each(|blocks| meta.discards.add(blocks, sequence));
        forget_zeroes(&mut meta, &typed_segments);
        if let Some(l) = self.listener.get() {
            if !effects.is_empty() {
                l.committed(&effects, if changes { sequence } else { 0 });
            }
            if changes {
                l.changed();
            }
            if needs_writeback(&meta) {
                l.cache_full();
            }
        }
        Ok(Outcome::Committed(sequence))
    }

    /// Adds the changes to the open journal batch and to the cache. The flags are those of [`Tx`].
    fn commit(
        &self,
        meta: &mut MetadataCache,
        staged: BTreeMap<u64, Staged>,
        freed: &[(u64, u64, bool)],
        reveals_data: bool,
        is_unacknowledged: bool,
    ) -> Result<Sequence, Stop> {
        if staged.is_empty() {
            return Ok(self.journal.running());
        }
        let reveals_data = reveals_data || staged.iter().any(|(block, s)| is_longer(meta, *block, s));
        let epoch = self.epoch.load(Ordering::Relaxed);
        let mut sealed = Vec::with_capacity(staged.len());
        for (block, mut s) in staged {
            let stamp = Stamp { kind: s.kind, volume: self.id, block, owner: s.owner, version: s.base + 1, writer: self.slot, epoch };
            luna_format::seal(&mut s.block, &stamp);
            sealed.push((block, Arc::from(s.block), s.kind, s.lock));
        }
        let images = sealed.iter().map(|(block, image, ..)| Image { block: *block, bytes: Arc::clone(image) }).collect();
        let appended = if reveals_data { self.journal.append(images) } else { self.journal.append_without_data(images) };
        let sequence = match appended {
            Ok(s) => s,
            Err(JournalError::Full { .. }) => return Err(Stop::Journal),
            Err(JournalError::ReadOnly) => return Err(FsError::ReadOnly.into()),
            Err(e) => return Err(self.journal_failed(&e).into()),
        };
        let kept: BTreeSet<u64> = sealed.iter().map(|(block, ..)| *block).collect();
        // A freed block leaves the cache, and with it the record that an fsync must wait for it.
        let is_awaited = !is_unacknowledged || freed.iter().any(|(.., is_data)| !is_data);
        for (block, image, kind, lock) in sealed {
            meta.update(block, image, kind, lock, sequence, is_awaited);
        }
        for (start, len, is_data) in freed {
            // Drop freed blocks from the cache, except those that this transaction wrote again (cleared inodes).
            if !*is_data {
                (*start..start + len).filter(|b| !kept.contains(b)).for_each(|b| meta.drop_freed(b));
                // If it was a snapshot, other versions own the tree nodes that were read under its lock, and may change them.
                (*start..start + len).for_each(|b| meta.drop_clean(&lock_names::inode(b)));
            }
            let run = PendingFree { len: *len, sequence, discarding: false };
            add_pending_free(meta, &self.sb(), *start, run);
        }
        Ok(sequence)
    }
}

/// These segments must be zeroed again before they can hold metadata.
fn forget_zeroes(meta: &mut MetadataCache, segments: &[u64]) {
    for segment in segments {
        meta.zeroed.remove(segment);
    }
}

/// Whether this is an inode whose file becomes longer and has blocks. Its last block, and blocks past the old end, may contain data that
/// was not part of the file.
fn is_longer(meta: &mut MetadataCache, block: u64, new: &Staged) -> bool {
    let inode = |b: &Block| b.view::<Inode>(HEADER_BYTES).copied();
    if new.kind != Kind::Inode {
        return false;
    }
    let Some(now) = inode(&new.block) else { return true };
    let before = meta.get(block).filter(|c| c.kind == Kind::Inode).and_then(|c| inode(&c.image)).map_or(0, |i| i.size);
    now.size > before && now.has_extents()
}

/// Removes all groups from `needs`. The next run needs other groups, and a search may have added thousands of them.
pub(crate) fn forget_groups(needs: &mut Needs) {
    needs.retain(|name, _| group_of(name).is_none());
}

/// The allocation group that this lock protects, if any.
fn group_of(name: &Name) -> Option<u64> {
    lock_names::split(name).and_then(|(class, ag)| matches!(class, lock_names::Class::Group).then_some(ag))
}

/// The modes of the locks that an operation has taken, and of those that its caller holds.
fn all_lock_modes(held: &Held, given: &LockModes) -> LockModes {
    let mut modes: LockModes = held.iter().map(|(n, (m, _))| (*n, *m)).collect();
    modes.extend(given.iter().map(|(n, m)| (*n, *m)));
    modes
}

/// Releases all locks before a wait for space. Other hosts may need the groups to free blocks in them.
fn release_groups(held: &mut Held, needs: &mut Needs) {
    held.clear();
    forget_groups(needs);
}

/// Releases the locks that the last run has given up.
fn release_unneeded(unneeded: &mut Vec<Name>, held: &mut Held, needs: &mut Needs) {
    for name in unneeded.drain(..) {
        held.remove(&name);
        needs.remove(&name);
    }
}

/// Adds a lock that the operation has requested.
fn add_need(needs: &mut Needs, name: Name, mode: Mode) {
    let joined = needs.get(&name).map_or(mode, |old| old.join(mode));
    needs.insert(name, joined);
}
