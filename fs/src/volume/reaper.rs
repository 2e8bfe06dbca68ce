//! The reaper: frees orphans when no host has them open.
//!
//! Each host with an open file holds the *open* lock of the inode in PR. The reaper requests it in EX without waiting.
//! If another host still has the file open, that host checks the link count at its last close, and wakes its own
//! reaper. Each reaper also sweeps its orphan directory from time to time, for files that were missed. One member
//! sweeps the directories of unused slots.
//!
//! Invariant: after [`FLAG_REAPING`] is set, no host opens the inode. Otherwise an application could read blocks that already belong to
//! another file. The transactions that free an orphan are in `metadata::orphan`.

use super::removed_files::RemovedFiles;
use crate::error::{FsError, Step, Stop};
use crate::metadata::orphan::{free, free_part, get_orphan};
use crate::metadata::transaction::Tx;
use crate::metadata::version::{self, SweepPosition};
use crate::metadata::{dir, inode, lock_names};
use crate::volume::{Needs, RunResult, Volume, Wait};
use luna_dlm::{LockError, Mode};
use luna_format::dir::is_retained_entry;
use luna_format::inode::{FLAG_REAPING, FLAG_RETAINED, FLAG_SWEEP};
use luna_format::{Ino, Slot};
use parking_lot::{Condvar, Mutex};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Interval between two sweeps of this host's orphan directory.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);
/// The number of directory entries read per transaction.
const ENTRIES_PER_PAGE: usize = 256;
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
}

/// Result of a sweep.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sweep {
    /// Number of orphans freed.
    pub freed: u64,
    /// Number of orphans that are still open.
    pub in_use: u64,
    /// Number of orphans that could not be freed because of an error. The log has the details.
    pub failed: u64,
}

/// Frees an orphan if no host has it open. May wait until other hosts have written back.
///
/// First sets [`FLAG_REAPING`]. Until then, an application that looked up the name before the unlink can still open the file, as on a local
/// file system.
pub fn reap(vol: &Volume, ino: Ino) -> Result<Reaped, FsError> {
    let children = run_exclusively(vol, ino, |tx| {
        let Some(i) = get_orphan(tx, ino)? else { return Ok(Err(Reaped::NotOrphan)) };
        if i.flags & (FLAG_RETAINED | FLAG_REAPING) == FLAG_RETAINED {
            return Ok(Err(Reaped::Retained));
        }
        if i.flags & FLAG_REAPING == 0 && i.children == 0 {
            // Clearing the flag ends a sweep that is in progress.
            inode::update(tx, ino, |i| i.flags = i.flags & !FLAG_SWEEP | FLAG_REAPING)?;
        }
        Ok(Ok(i.children))
    })?;
    match children {
        None => return Ok(Reaped::InUse),
        Some(Err(spared)) => return Ok(spared),
        Some(Ok(0)) => {}
        Some(Ok(1)) => {
            if let Some(listener) = vol.listener.get() {
                listener.hand_over_due(ino);
            }
            return Ok(Reaped::InUse);
        }
        // Several children still inherit its blocks.
        Some(Ok(_)) => return Ok(Reaped::InUse),
    }
    free_marked(vol, ino)
}

/// Frees an orphan that has [`FLAG_REAPING`]. Several hosts may do this at the same time. When one of them has finished, the inode number
/// can be reused, even for another orphan. So each step checks the flag.
pub(crate) fn free_marked(vol: &Volume, ino: Ino) -> Result<Reaped, FsError> {
    let get_marked = |tx: &mut Tx<'_>| Ok::<_, Stop>(get_orphan(tx, ino)?.filter(|i| i.flags & FLAG_REAPING != 0));
    let mut from = Some(0);
    while let Some(start) = from {
        let step = run_exclusively(vol, ino, |tx| {
            let Some(i) = get_marked(tx)? else { return Ok(None) };
            free_part(tx, ino, &i, start)
        })?;
        let Some(next) = step else { return Ok(Reaped::InUse) };
        from = next;
    }
    loop {
        // Always start from the beginning, because another host may be sweeping too.
        let step = run_exclusively(vol, ino, |tx| match get_marked(tx)? {
            Some(i) if i.dropped_first != 0 => version::sweep(tx, ino, SweepPosition::default()).map(|_| true),
            _ => Ok(false),
        })?;
        match step {
            None => return Ok(Reaped::InUse),
            Some(false) => break,
            Some(true) => {}
        }
    }
    let freed = run_exclusively(vol, ino, |tx| {
        let Some(i) = get_marked(tx)? else { return Ok(Reaped::NotOrphan) };
        free(tx, ino, &i)?;
        Ok(Reaped::Freed)
    });
    match freed {
        Err(FsError::Busy) => Ok(Reaped::InUse),
        other => Ok(other?.unwrap_or(Reaped::InUse)),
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
        vol.wait_until_changes_allowed()?;
        vol.sleep(Duration::from_millis(attempt));
    }
    // Other hosts need the same locks all the time. The next sweep tries again.
    Ok(None)
}

/// Frees all orphans of `slot` that no host has open, and its retained images that have expired. Called at mount, and for a
/// failed host after its journal was replayed.
pub fn sweep(vol: &Volume, slot: Slot) -> Result<Sweep, FsError> {
    sweep_until(vol, slot, &|| false)
}

/// Like [`sweep`], but leaves the remaining orphans listed as soon as `is_stopped` returns true.
fn sweep_until(vol: &Volume, slot: Slot, is_stopped: &dyn Fn() -> bool) -> Result<Sweep, FsError> {
    let mut after = 0;
    let mut done = Sweep::default();
    let mut has_retained = vol.retention().may_have_images();
    loop {
        let page = vol.run(|tx| dir::list(tx, tx.sb.orphan_dir(slot), after, ENTRIES_PER_PAGE))?;
        has_retained |= page.iter().any(|e| is_retained_entry(&e.name));
        for e in page.iter().filter(|e| !is_retained_entry(&e.name)) {
            if is_stopped() {
                return Ok(done);
            }
            match reap(vol, e.target.ino) {
                Ok(Reaped::Freed) => done.freed += 1,
                Ok(Reaped::InUse | Reaped::Retained) => done.in_use += 1,
                Ok(Reaped::NotOrphan) => remove_stale_entry(vol, slot, e)?,
                Err(e @ FsError::Withdrawn(_)) => return Err(e),
                Err(error) => {
                    // Continue with the other orphans.
                    tracing::warn!(ino = e.target.ino, slot, %error, "cannot free an orphan");
                    done.failed += 1;
                }
            }
        }
        match page.last() {
            Some(last) => after = last.hash,
            None => break,
        }
    }
    if has_retained {
        done.freed += vol.retention().expire(slot)?;
    }
    Ok(done)
}

/// Removes a list entry that refers to no orphan. Checks the entry again under the lock.
fn remove_stale_entry(vol: &Volume, slot: Slot, e: &dir::Listed) -> Result<(), FsError> {
    let ino = e.target.ino;
    let removed = vol.run(|tx| {
        let list = tx.sb.orphan_dir(slot);
        if get_orphan(tx, ino)?.is_some() || dir::find(tx, list, &e.name)? != Some(e.target) {
            return Ok(false);
        }
        dir::remove(tx, list, &e.name)?;
        Ok(true)
    });
    if removed? {
        tracing::warn!(ino, slot, "removed an entry of the orphan directory that refers to no orphan");
    }
    Ok(())
}

/// How long a removed file can still be opened by an application that has just looked up its name.
const OPEN_GRACE: Duration = Duration::from_millis(300);

/// How long an operation without free blocks waits for files that this host has removed. Freeing them may need another
/// host, which may have failed.
const OWN_WAIT: Duration = Duration::from_secs(5);

/// How long it waits for files that other hosts may have removed: [`OPEN_GRACE`], plus the time to free them.
const REMOTE_WAIT: Duration = Duration::from_millis(1500);
/// After such a wait, operations do not wait again for this time.
const WAIT_INTERVAL: Duration = Duration::from_secs(10);

impl Volume {
    /// Whether space of removed files may become free soon.
    pub(crate) fn may_gain_space(&self) -> bool {
        let now = self.now_ns();
        // A time in the future is from before the clock was set back.
        let is_recent = |at: &AtomicI64| u128::from(now.abs_diff(at.load(Ordering::Acquire))) < WAIT_INTERVAL.as_nanos();
        self.removed.is_freeing() && !is_recent(&self.removed.own_wait_ns)
            || self.locks.is_shared() && !is_recent(&self.removed.remote_wait_ns)
    }

    /// Waits until the space of removed files is free. An application that runs after `rm` expects to get this space.
    pub(crate) fn wait_for_removed_files(&self) -> Result<(), FsError> {
        const POLL_INTERVAL: Duration = Duration::from_millis(10);
        let is_own = self.removed.is_freeing();
        let upto = self.removed.queued.load(Ordering::Acquire);
        let duration = if is_own { OWN_WAIT } else { REMOTE_WAIT };
        for _ in 0..duration.as_millis() / POLL_INTERVAL.as_millis() {
            if is_own && self.removed.done.load(Ordering::Acquire) >= upto {
                return Ok(());
            }
            self.check_active()?;
            self.sleep(POLL_INTERVAL);
        }
        // This wait was also long enough for files of other hosts.
        let now = self.now_ns();
        self.removed.remote_wait_ns.store(now, Ordering::Release);
        if is_own {
            self.removed.own_wait_ns.store(now, Ordering::Release);
        }
        Ok(())
    }
}

#[derive(Default)]
struct Queue {
    /// Ordered by time.
    inos: VecDeque<(Instant, Ino)>,
    waiting: BTreeSet<Ino>,
    slots: BTreeSet<Slot>,
    stop: bool,
}

/// The thread that frees orphans.
pub struct Reaper {
    queue: Mutex<Queue>,
    wakeup: Condvar,
    thread: Mutex<Option<JoinHandle<()>>>,
    removed: Arc<RemovedFiles>,
}

enum Job {
    Inode(Ino),
    Slot(Slot),
}

impl Reaper {
    /// Starts the thread. It first sweeps the slot of this host.
    pub fn start(vol: Arc<Volume>) -> std::io::Result<Arc<Self>> {
        let queue = Queue { slots: BTreeSet::from([vol.slot]), ..Queue::default() };
        let reaper = Arc::new(Self {
            queue: Mutex::new(queue),
            wakeup: Condvar::new(),
            thread: Mutex::new(None),
            removed: Arc::clone(&vol.removed),
        });
        let own = Arc::clone(&reaper);
        let thread = std::thread::Builder::new().name("luna-reaper".into()).spawn(move || luna_dlm::in_background(|| own.work(&vol)))?;
        *reaper.thread.lock() = Some(thread);
        Ok(reaper)
    }

    /// Queues an inode that may be an orphan and is no longer open on this host. Fast, so it may be called under the
    /// metadata mutex.
    pub fn wake(&self, ino: Ino) {
        let mut q = self.queue.lock();
        if q.waiting.insert(ino) {
            q.inos.push_back((Instant::now() + OPEN_GRACE, ino));
            self.removed.queued.fetch_add(1, Ordering::AcqRel);
            // If the queue is not empty, the thread wakes up anyway.
            if q.inos.len() == 1 {
                self.wakeup.notify_one();
            }
        }
    }

    /// Queues a sweep of this slot.
    pub fn sweep(&self, slot: Slot) {
        self.queue.lock().slots.insert(slot);
        self.wakeup.notify_one();
    }

    /// Stops the thread after its current inode. Other orphans stay listed.
    pub fn stop(&self) {
        self.queue.lock().stop = true;
        self.wakeup.notify_one();
        if let Some(thread) = self.thread.lock().take() {
            let _ = thread.join();
        }
    }

    fn next(&self, due: Instant) -> Option<Option<Job>> {
        let mut q = self.queue.lock();
        loop {
            if q.stop {
                return None;
            }
            let soonest = q.inos.front().copied();
            if let Some((_, ino)) = soonest.filter(|(at, _)| *at <= Instant::now()) {
                q.inos.pop_front();
                q.waiting.remove(&ino);
                return Some(Some(Job::Inode(ino)));
            }
            if let Some(slot) = q.slots.pop_first() {
                return Some(Some(Job::Slot(slot)));
            }
            let until = soonest.map_or(due, |(at, _)| at.min(due));
            if self.wakeup.wait_until(&mut q, until).timed_out() && until == due {
                return Some(None);
            }
        }
    }

    fn work(&self, vol: &Volume) {
        let mut due = Instant::now() + SWEEP_INTERVAL;
        let is_stopped = || self.queue.lock().stop;
        while let Some(job) = self.next(due) {
            let result = match job {
                Some(Job::Inode(ino)) => {
                    let reaped = reap(vol, ino)
                        .and_then(|reaped| if reaped == Reaped::Retained { vol.retention().restart_period(ino) } else { Ok(()) });
                    self.removed.done.fetch_add(1, Ordering::AcqRel);
                    reaped
                }
                Some(Job::Slot(slot)) => sweep_until(vol, slot, &is_stopped).map(|_| ()),
                None => {
                    due = Instant::now() + SWEEP_INTERVAL;
                    sweep_until(vol, vol.slot, &is_stopped).map(|_| ())
                }
            };
            match result {
                Ok(()) => {}
                Err(FsError::Withdrawn(_)) => return,
                Err(e) => tracing::warn!(error = %e, "cannot free an orphan; the next sweep tries again"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::op::{self, Cred};
    use crate::testkit::kit;
    use std::cell::Cell;

    /// An unmount waits for the reaper, and a slot can have many thousands of orphans.
    #[test]
    fn a_stopped_sweep_leaves_the_rest_to_the_next_one() {
        let k = kit();
        for _ in 0..10 {
            k.vol.run(|tx| op::create_unnamed(tx, tx.sb.root_ino, 0o600, &Cred::default())).expect("create");
        }
        let checks = Cell::new(0);
        let is_stopped = || checks.replace(checks.get() + 1) == 3;
        assert_eq!(sweep_until(&k.vol, k.vol.slot, &is_stopped).expect("sweep").freed, 3);
        assert_eq!(sweep(&k.vol, k.vol.slot).expect("sweep").freed, 7);
    }
}
