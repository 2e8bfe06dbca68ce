//! Locks on the blocks of one file, between the writes of this host. They let a write fill the rest of a block without locking the whole file.
//!
//! A write locks the blocks that it covers completely in shared mode, and those that it covers in part exclusively. So only writes that meet in
//! a partial block wait for each other. The stretch that a log prepares (`log_ahead.rs`) is locked exclusively too.
//!
//! Nothing blocks here: a write that meets a conflict leaves a job, which runs when that lock is released.
//! A later write may overtake it, so that sequential writes, each of which shares a block with the next, take two turns instead of one each.
//!
//! Invariants:
//! - A write that may change the mapping under the shared I/O lock holds its lock from before it reads the mapping until its reply. On a LUN
//!   with sectors larger than 512 bytes, so does an overwrite. Otherwise a stale copy of the rest of a block could replace its data.
//! - The holder of a lock never waits for another lock of this kind.

use super::request::WriteRequest;
use crate::file::qos::limiter::Job;
use luna_format::BLOCK_U64;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// The blocks that a write must lock.
#[derive(Clone, Debug, Default)]
pub(super) struct Claim {
    blocks: Range<u64>,
    /// The first and the last block, if the write covers them only in part.
    partial: [Option<u64>; 2],
    /// The last ones of `blocks`, which the write only prepares.
    stretch: Range<u64>,
}

impl Claim {
    pub(super) fn of(request: &WriteRequest) -> Self {
        let (first, end) = request.blocks();
        let partial = [request.offset, request.end()].map(|edge| (!edge.is_multiple_of(BLOCK_U64)).then_some(edge / BLOCK_U64));
        Self { blocks: first..end, partial, stretch: end..end }
    }

    fn partial_blocks(&self) -> impl Iterator<Item = u64> {
        self.partial.into_iter().flatten()
    }

    fn overlaps(&self, blocks: &Range<u64>) -> bool {
        self.blocks.start < blocks.end && blocks.start < self.blocks.end
    }
}

/// A granted lock. An unused entry has an empty claim.
#[derive(Default)]
struct Holder {
    claim: Claim,
    is_unjournaled: bool,
    waiters: Vec<Job>,
}

#[derive(Default)]
struct Table {
    holders: Vec<Holder>,
    /// Indices of unused entries in `holders`.
    unused: Vec<usize>,
    /// The index of the holder of each exclusive block.
    exclusive: BTreeMap<u64, usize>,
}

impl Table {
    /// The index of a holder that `claim` must wait for. Only a partial block needs a scan of all holders.
    fn conflict(&self, claim: &Claim) -> Option<usize> {
        let holder_of = |block| self.holders.iter().position(|holder| holder.claim.blocks.contains(&block));
        self.exclusive.range(claim.blocks.clone()).map(|(_, index)| *index).next().or_else(|| claim.partial_blocks().find_map(holder_of))
    }
}

#[derive(Default)]
pub(crate) struct BlockLocks {
    table: Mutex<Table>,
    /// The number of holders with `is_unjournaled`, which saves an overwrite the mutex.
    unjournaled: AtomicU32,
}

/// Releases its lock when it is dropped.
pub(super) struct BlockGuard {
    locks: Arc<BlockLocks>,
    index: usize,
}

impl BlockLocks {
    pub(super) fn try_lock(self: &Arc<Self>, claim: Claim) -> Option<BlockGuard> {
        let mut table = self.table.lock();
        if table.conflict(&claim).is_some() {
            return None;
        }
        let index = table.unused.pop().unwrap_or(table.holders.len());
        if index == table.holders.len() {
            table.holders.push(Holder::default());
        }
        table.exclusive.extend(claim.partial_blocks().map(|block| (block, index)));
        table.holders[index].claim = claim;
        Some(BlockGuard { locks: Arc::clone(self), index })
    }

    /// Runs `job` when [`Self::try_lock`] is worth another attempt, which may be now. The job must not block.
    pub(super) fn when_released(&self, claim: &Claim, job: Job) {
        let mut table = self.table.lock();
        if let Some(index) = table.conflict(claim) {
            return table.holders[index].waiters.push(job);
        }
        drop(table);
        job();
    }

    /// The number of writes that have called [`BlockGuard::mark_unjournaled`].
    pub(super) fn unjournaled(&self) -> u32 {
        self.unjournaled.load(Ordering::SeqCst)
    }

    /// Whether the mapping of one of these blocks may come from a write that called [`BlockGuard::mark_unjournaled`].
    pub(super) fn has_unjournaled(&self, blocks: Range<u64>) -> bool {
        self.unjournaled() > 0 && self.table.lock().holders.iter().any(|holder| holder.is_unjournaled && holder.claim.overlaps(&blocks))
    }
}

impl BlockGuard {
    /// Also locks the following blocks up to `end`, exclusively. Fails if another write has any of them.
    pub(super) fn try_extend(&self, end: u64) -> bool {
        let mut table = self.locks.table.lock();
        let stretch = table.holders[self.index].claim.blocks.end..end;
        if table.holders.iter().any(|holder| holder.claim.overlaps(&stretch)) {
            return false;
        }
        table.exclusive.extend(stretch.clone().map(|block| (block, self.index)));
        let claim = &mut table.holders[self.index].claim;
        claim.blocks.end = end;
        claim.stretch = stretch;
        true
    }

    /// The holder is about to change the mapping in a transaction that no fsync waits for (`write_through.rs`).
    pub(super) fn mark_unjournaled(&self) {
        if !std::mem::replace(&mut self.locks.table.lock().holders[self.index].is_unjournaled, true) {
            self.locks.unjournaled.fetch_add(1, Ordering::SeqCst);
        }
    }
}

impl Drop for BlockGuard {
    fn drop(&mut self) {
        let mut table = self.locks.table.lock();
        let holder = std::mem::take(&mut table.holders[self.index]);
        for block in holder.claim.partial_blocks().chain(holder.claim.stretch.clone()) {
            table.exclusive.remove(&block);
        }
        table.unused.push(self.index);
        if table.unused.len() == table.holders.len() {
            // A burst of writes must not make later scans long.
            table.unused.clear();
            table.holders.clear();
        }
        drop(table);
        if holder.is_unjournaled {
            self.locks.unjournaled.fetch_sub(1, Ordering::SeqCst);
        }
        holder.waiters.into_iter().for_each(|job| job());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(offset: u64, len: u32) -> Claim {
        Claim::of(&WriteRequest::new(crate::file::write::request::Origin::Daemon, offset, len, 512))
    }

    #[test]
    fn only_writes_that_meet_in_a_partial_block_conflict() {
        for (held, wanted, conflicts) in [
            ((0, 8192), (4096, 8192), false),
            ((512, 12288), (4096, 4096), false),
            ((512, 3584), (4096, 512), false),
            ((512, 512), (1024, 512), true),
            ((512, 4096), (4608, 4096), true),
            ((0, 12288), (4608, 512), true),
        ] {
            for (held, wanted) in [(held, wanted), (wanted, held)] {
                let locks = Arc::<BlockLocks>::default();
                let guard = locks.try_lock(claim(held.0, held.1)).expect("free");
                assert_eq!(locks.try_lock(claim(wanted.0, wanted.1)).is_none(), conflicts, "{wanted:?} beside {held:?}");
                let (sender, woken) = std::sync::mpsc::channel();
                locks.when_released(&claim(wanted.0, wanted.1), Box::new(move || sender.send(()).expect("send")));
                assert_eq!(woken.try_recv().is_err(), conflicts);
                drop(guard);
                assert_eq!(woken.try_recv().is_ok(), conflicts);
                assert!(locks.try_lock(claim(wanted.0, wanted.1)).is_some());
            }
        }
    }
}
