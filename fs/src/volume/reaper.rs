//! The reaper: frees orphans when no host has them open.
//!
//! Each host with an open file holds the *open* lock of the inode in PR. The reaper requests it in EX without waiting.
//! If another host still has the file open, that host checks the link count at its last close, and wakes its own
//! reaper. Each reaper also sweeps its orphan directory from time to time, for files that were missed. One member
//! sweeps the directories of unused slots.
//!
//! Invariant: after [`FLAG_REAPING`] is set, no host opens the inode. Otherwise an application could read blocks that already belong to
//! another file. The transactions that free an orphan are in `metadata::orphan`.

pub use super::reaping::Reaped;
use super::reaping::run_exclusively;
use super::removed_files::RemovedFiles;
use crate::error::FsError;
use crate::metadata::orphan::{Reaping, get_orphan};
use crate::metadata::sweep_marker::{self, Marker};
use crate::metadata::{dir, inode, lock_names};
use crate::volume::{Needs, RunResult, Volume, Wait};
use luna_dlm::Mode;
use luna_format::dir::is_retained_entry;
use luna_format::inode::{FLAG_REAPING, FLAG_RETAINED, FLAG_SWEEP};
use luna_format::{Ino, Slot};
use parking_lot::{Condvar, Mutex};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Interval between two sweeps of this host's orphan directory.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);
/// The number of directory entries read per transaction.
const ENTRIES_PER_PAGE: usize = 256;

/// Result of a sweep.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sweep {
    /// Number of orphans freed.
    pub freed: u64,
    /// Number of orphans that are still open, or are being freed in the background.
    pub in_use: u64,
    /// Number of orphans that could not be freed because of an error. The log has the details.
    pub failed: u64,
}

/// Frees an orphan if no host has it open. May wait until other hosts have written back.
///
/// First sets [`FLAG_REAPING`]. Until then, an application that looked up the name before the unlink can still open the file, as on a local
/// file system.
pub fn reap(vol: &Volume, ino: Ino) -> Result<Reaped, FsError> {
    let mut marker = None;
    let children = run_exclusively(vol, ino, |tx| {
        marker = sweep_marker::read(tx, ino)?;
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
    if let Some(marker) = marker {
        return follow_marker(vol, ino, marker);
    }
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
    Reaping::new(ino).finish_or_queue(vol)
}

/// Resumes the sweep that a marker stands for, or removes the marker if that has finished.
fn follow_marker(vol: &Volume, ino: Ino, marker: Marker) -> Result<Reaped, FsError> {
    let mut version = marker.heir;
    let mut upper_bound = u32::MAX;
    while version != 0 {
        let mut needs = Needs::from([(lock_names::inode(version), Mode::Cr)]);
        let fields = match vol.run_with(&mut needs, Wait::Yes, |tx| inode::get(tx, version)) {
            Ok(RunResult::Done(fields, _)) if (marker.own_from..upper_bound).contains(&fields.own_from) => fields,
            Ok(_) | Err(FsError::Stale | FsError::Corrupt(_)) => break,
            Err(error) => return Err(error),
        };
        if fields.flags & FLAG_SWEEP != 0 {
            vol.listener.get().into_iter().for_each(|listener| listener.sweep_due(version, ino));
            return Ok(Reaped::Queued);
        }
        upper_bound = fields.own_from;
        version = if fields.own_from == marker.own_from { 0 } else { fields.origin };
    }
    vol.run(|tx| sweep_marker::remove(tx, ino, marker)).map(|()| Reaped::Freed)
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
                Ok(Reaped::InUse | Reaped::Retained | Reaped::Queued) => done.in_use += 1,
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
        if get_orphan(tx, ino)?.is_some() || sweep_marker::read(tx, ino)?.is_some() || dir::find(tx, list, &e.name)? != Some(e.target) {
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
        let thread = luna_sys::threads::spawn("luna-reaper", move || luna_dlm::in_background(|| own.work(&vol)))?;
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
