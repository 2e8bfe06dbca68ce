//! Tells a thin-provisioned LUN which segments have become free (`-o discard`). `metadata/discards.rs` has the backlog.
//!
//! Nothing waits for the backlog: its segments can be allocated, and their group can go to another host. Only the few requests in flight
//! keep their blocks from being allocated.
//!
//! Invariants:
//! - A discarded block is free in a durable transaction, which was checked under the lock of its group.
//! - No discard is in flight in a group when this host releases its lock ([`Volume::invalidate_lock`] asserts it), because it would destroy
//!   data of the next owner. Discards begin only under a hold of the lock, and the release waits for those that have begun.

use super::reclaim::make_usable;
use crate::error::{FsError, Step};
use crate::metadata::alloc::{add_pending_free, free_segments, remove_pending_free};
use crate::metadata::cache::PendingFree;
use crate::metadata::lock_names;
use crate::metadata::transaction::{LockModes, Tx};
use crate::volume::{Needs, RunResult, Volume, Wait};
use luna_dlm::{Hold, Mode};
use luna_format::ag::SEGMENT_BLOCKS;
use luna_format::{BLOCK_U64, BlockNo};
use luna_journal::Sequence;
use luna_lun::LunError;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Requests in flight at a time. They share their threads and connections with the write-back of metadata.
const MAX_IN_FLIGHT: usize = 4;
/// The longest request (128 MiB). Another host that needs the group waits for it.
const MAX_REQUEST_BLOCKS: u64 = 128 * SEGMENT_BLOCKS;

/// What `luna status` shows about discards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiscardCounts {
    /// Free space that is still to be discarded.
    pub backlog_bytes: u64,
    /// Free space that was not discarded since the mount, because the backlog was full or the LUN refused. `luna trim` finds it.
    pub skipped_bytes: u64,
}

impl Volume {
    /// The state of the backlog, including the requests in flight.
    pub fn discard_counts(&self) -> DiscardCounts {
        let meta = self.meta.lock();
        let in_flight: u64 = meta.pending_free.values().filter(|run| run.discarding).map(|run| run.len).sum();
        let backlog_bytes = (meta.discards.blocks() + in_flight) * BLOCK_U64;
        DiscardCounts { backlog_bytes, skipped_bytes: meta.discards.skipped_blocks * BLOCK_U64 }
    }

    /// Goes through the backlog once. A group that another host is using, or asks for meanwhile, is left for the next call.
    ///
    /// # Errors
    /// The LUN has failed, or this host has withdrawn.
    pub fn discard_backlog(&self) -> Result<(), FsError> {
        self.discard_backlog_while(&|| true)
    }

    /// Whether this mount discards the blocks that it frees.
    pub fn discards(&self) -> bool {
        self.discard
    }

    /// Like [`Self::discard_backlog`], for a thread that an unmount does not wait for. A discard that arrived after this host has left could
    /// destroy data of another one. So none begins once the mount is ending, and the last checkpoint waits for those that have begun.
    pub(crate) fn discard_in_background(&self) -> Result<(), FsError> {
        self.discard_backlog_while(&|| !self.is_ending())
    }

    fn discard_backlog_while(&self, should_continue: &dyn Fn() -> bool) -> Result<(), FsError> {
        let mut from = 0;
        while should_continue() {
            let durable = self.journal.durable();
            let next = self.meta.lock().discards.ready(from..BlockNo::MAX, durable).next();
            let Some(ag) = next.and_then(|run| self.sb().ag_of(run.start)) else { break };
            let name = lock_names::group(ag);
            let mut hold = self.locks.try_hold(&name, Mode::Ex).or_else(|| self.locks.try_upgrade(&name).ok());
            while let Some(held) = hold {
                hold = self.discard_in_group(ag, held, should_continue)?.then(|| self.locks.try_hold(&name, Mode::Ex)).flatten();
            }
            let (start, len) = self.sb().ag_region(ag);
            from = start + len;
        }
        Ok(())
    }

    /// Sends one round of requests. Returns whether the group may have more.
    fn discard_in_group(&self, ag: u64, hold: Hold, should_continue: &dyn Fn() -> bool) -> Result<bool, FsError> {
        let given = LockModes::from([(lock_names::group(ag), hold.mode())]);
        let durable = self.journal.durable();
        let take = |tx: &mut Tx<'_>| if should_continue() { self.take_from_backlog(tx, ag, durable) } else { Ok(None) };
        let ran = self.run_given(&given, &mut Needs::new(), Wait::ForLun, take)?;
        drop(hold);
        let RunResult::Done(Some(runs), _) = ran else { return Ok(false) };
        let blocks: u64 = runs.iter().map(|(_, len)| len).sum();
        if let Err(error) = self.send_discards(&runs) {
            self.meta.lock().discards.skipped_blocks += blocks;
            tracing::warn!(group = ag, %error, "a discard has failed; the blocks are free anyway");
        }
        Ok(true)
    }

    /// Moves the next requests of a group from the backlog to the requests in flight. `None`: the backlog has nothing ready in this group.
    fn take_from_backlog(&self, tx: &mut Tx<'_>, ag: u64, durable: Sequence) -> Step<Option<Vec<(BlockNo, u64)>>> {
        let (start, len) = tx.sb.ag_region(ag);
        make_usable(tx.meta, tx.sb, start..start + len, durable);
        let mut runs = Vec::new();
        let mut has_taken = false;
        while runs.len() < MAX_IN_FLIGHT {
            let Some(next) = tx.meta.discards.ready(start..start + len, durable).next() else { break };
            let mut blocks = next.start..next.end.min(next.start + MAX_REQUEST_BLOCKS);
            // This can restart the transaction only the first time, when it reads the header. Nothing has been taken by then.
            let free = free_segments(tx, ag, blocks.clone())?;
            if let Some(&(first, count)) = free.first() {
                blocks.end = first + count;
                runs.push((first, count));
            }
            tx.meta.discards.remove_front(blocks);
            has_taken = true;
        }
        self.begin_discards(tx, &runs);
        Ok(has_taken.then_some(runs))
    }

    /// Keeps free runs from being allocated until [`Self::send_discards`]. The transaction must change nothing, and end without a restart.
    pub(super) fn begin_discards(&self, tx: &mut Tx<'_>, runs: &[(BlockNo, u64)]) {
        for &(start, len) in runs {
            add_pending_free(tx.meta, tx.sb, start, PendingFree { len, sequence: 0, discarding: true });
        }
        self.trim_steps.fetch_add(u64::from(!runs.is_empty()), Ordering::AcqRel);
    }

    /// Discards the runs of [`Self::begin_discards`], and makes them usable again. Sends no more after an error.
    pub(super) fn send_discards(&self, runs: &[(BlockNo, u64)]) -> Result<(), FsError> {
        let failure = Arc::<Mutex<Option<LunError>>>::default();
        for round in runs.chunks(MAX_IN_FLIGHT) {
            if failure.lock().is_none() {
                let disk = Arc::clone(&self.disk);
                let failure = Arc::clone(&failure);
                let requests = round.to_vec();
                self.send_in_parallel(round.len(), move |n| {
                    let (start, len) = requests[n];
                    if let Err(error) = disk.discard(start * BLOCK_U64, len * BLOCK_U64) {
                        failure.lock().get_or_insert(error);
                    }
                });
                // A flush must follow soon. Until then, a restart of an NBD server counts as a loss of writes.
                self.journal.note_data_write();
            }
            let mut meta = self.meta.lock();
            round.iter().for_each(|(start, _)| remove_pending_free(&mut meta, &self.sb(), *start));
        }
        let error = failure.lock().take();
        error.map_or(Ok(()), |error| Err(error.into()))
    }
}

#[cfg(test)]
mod tests {
    use crate::metadata::{alloc, inode, lock_names};
    use crate::testkit::{Request, kit_watched};
    use parking_lot::Mutex;
    use std::sync::Arc;
    use std::sync::mpsc::channel;
    use std::time::Duration;

    /// Time limit, reached only if the test fails.
    const LONG: Duration = Duration::from_mins(1);

    #[test]
    fn a_discard_delays_only_the_release_of_its_own_group() {
        let (kit, watch) = kit_watched(1 << 30, 2);
        let (start, len) = kit.vol.run(|tx| alloc::data(tx, None, 1000, 1000)).unwrap();
        kit.vol.run(|tx| alloc::free_data(tx, start, len)).unwrap();
        let (root, ag) = (kit.sb().root_ino, kit.sb().ag_of(start).unwrap());
        kit.vol.run(|tx| inode::update(tx, root, |i| i.uid = 1)).unwrap();
        let events = Arc::new(Mutex::new(Vec::new()));
        let (ended, group) = channel();
        let (vol, told) = (Arc::downgrade(&kit.vol), Arc::clone(&events));
        watch.once(
            |r| matches!(r, Request::Discard(..)),
            move || {
                let release = |name, what| {
                    let (vol, told) = (vol.upgrade().unwrap(), Arc::clone(&told));
                    let (started, starts) = channel();
                    let thread = std::thread::spawn(move || {
                        started.send(()).unwrap();
                        vol.write_back(&name).unwrap();
                        vol.invalidate_lock(&name);
                        told.lock().push(what);
                    });
                    starts.recv().unwrap();
                    thread
                };
                ended.send(release(lock_names::group(ag), "group")).unwrap();
                let (done, inode) = channel();
                let other = release(lock_names::inode(root), "inode");
                std::thread::spawn(move || done.send(other.join()));
                inode.recv_timeout(LONG).expect("the release of an unrelated lock waits for the discard").unwrap();
                told.lock().push("discard");
            },
        );
        kit.vol.checkpoint().unwrap();
        group.recv_timeout(LONG).expect("no discard was sent").join().unwrap();
        assert_eq!(*events.lock(), ["inode", "discard", "group"]);
    }
}
