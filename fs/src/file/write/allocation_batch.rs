//! The first transaction of allocating writes (`allocating.rs`): it gives a batch of them their blocks, which still read as before.

use super::payload::WriteData;
use super::pending::Unallocated;
use crate::error::{FsError, Step};
use crate::file::allocation::ahead::range_to_allocate;
use crate::file::io::FileIo;
use crate::file::open::open_inode::OpenInode;
use crate::metadata::extent::{self, Run, RunKind};
use crate::metadata::inode;
use crate::metadata::transaction::{MAX_CHANGED_BLOCKS, Tx};
use crate::volume::{Needs, RunResult, Totals, Wait, forget_groups, statfs};
use luna_format::BLOCK_U64;
use luna_format::inode::Inode;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The maximum number of allocation group locks that are remembered for the next allocation.
const MAX_REMEMBERED_GROUPS: usize = 4;

impl FileIo {
    /// The worker that allocates blocks for the queued writes of a file and submits their data.
    pub(super) fn run_allocation_worker(self: &Arc<Self>, inode: &Arc<OpenInode>) {
        let mut needs = std::mem::take(&mut *inode.allocating_writes.needs.lock());
        loop {
            // Forget groups whose lock has moved to another host, so that this host does not take them back.
            needs.retain(|name, mode| self.volume.locks.mode(name).covers(*mode));
            if needs.len() > MAX_REMEMBERED_GROUPS {
                needs.clear();
            }
            // Store the locks before checking the queue: once it is empty, another worker may start immediately.
            (*inode.allocating_writes.needs.lock()).clone_from(&needs);
            let batch = inode.allocating_writes.unallocated.take();
            if batch.is_empty() {
                break;
            }
            if self.has_transfers() {
                // The next transaction may block, so another thread must receive the completions of the writes already submitted.
                let io = Arc::clone(self);
                self.pool.spawn_disk(move || io.poll_completions());
            }
            self.allocate_and_submit(inode, batch, &mut needs);
        }
        self.poll_completions();
    }

    fn allocate_and_submit(self: &Arc<Self>, inode: &Arc<OpenInode>, mut batch: Vec<(Unallocated, WriteData<'static>)>, needs: &mut Needs) {
        // A transaction that completes no write has still filled some holes or refilled the spare extent, so this ends.
        while !batch.is_empty() {
            let writes = Vec::from_iter(batch.iter().map(|(write, _)| write));
            match self.allocate_batch(inode, &writes, needs, Wait::Yes) {
                Ok(allocated) => {
                    for ((Unallocated { write, .. }, data), runs) in batch.drain(..allocated.len()).zip(allocated) {
                        self.submit_allocating_write(inode, write, runs, data.bytes());
                    }
                }
                Err(_) => {
                    forget_groups(needs);
                    for (Unallocated { write, .. }, data) in batch.drain(..) {
                        self.retry_unbatched(inode, write, data);
                    }
                }
            }
            self.volume.queue.send_buffered();
        }
    }

    /// Allocates blocks for a prefix of `batch` in one transaction, and returns the runs of each write in that prefix. The result is empty if the
    /// first write needs more than one transaction, or if other writes have used up the spare extent in the meantime.
    pub(super) fn allocate_batch(
        &self,
        inode: &OpenInode,
        batch: &[&Unallocated],
        needs: &mut Needs,
        wait: Wait,
    ) -> Result<Vec<Vec<Run>>, FsError> {
        let Some(first) = batch.first() else { return Ok(Vec::new()) };
        let held = first.write.access().held_locks(&inode.handle);
        let space = statfs(&self.volume);
        inode.spare.note_space(space.free, space.is_crowded());
        let mut allocation = Allocation { inode, batch, space, max_changed_blocks: self.transaction_limit(), slots_ahead: None };
        let requests = batch.iter().map(|unallocated| &unallocated.write.request);
        let body = |tx: &mut Tx<'_>| allocation.run(tx).inspect_err(|stop| self.expect_leaves(tx, inode, (stop, wait), requests.clone()));
        match self.volume.run_given(&held, needs, wait, body)? {
            RunResult::Done(allocated, _) => Ok(allocated.iter().map_while(|runs| destinations(inode, runs)).collect()),
            RunResult::WouldWait => Err(FsError::WouldBlock),
        }
    }

    /// The number of blocks that a batch transaction may change. It depends on the journal size because the simulator's journals are small.
    pub(in crate::file) fn transaction_limit(&self) -> usize {
        (self.volume.journal.max_transaction() / 8).clamp(1, MAX_CHANGED_BLOCKS as u64) as usize
    }
}

/// The body of the transaction. It runs again whenever a lock or a block was missing.
struct Allocation<'a> {
    inode: &'a OpenInode,
    batch: &'a [&'a Unallocated],
    space: Totals,
    max_changed_blocks: usize,
    /// How many slots to add for later writes. This is decided only once, because each decision doubles the next one.
    slots_ahead: Option<u64>,
}

impl Allocation<'_> {
    /// Returns the runs of as many writes as fit into the transaction.
    fn run(&mut self, tx: &mut Tx<'_>) -> Step<Vec<Vec<Run>>> {
        // An fsync need not wait for blocks that read as before. The conversion follows in the journal.
        tx.is_unacknowledged = true;
        let fields = inode::get(tx, self.inode.ino)?;
        let mut allocated = Vec::with_capacity(self.batch.len());
        for write in self.batch {
            if !allocated.is_empty() && tx.changed() >= self.max_changed_blocks {
                break;
            }
            let Some(runs) = self.allocate_write(tx, &fields, write)? else { break };
            allocated.push(runs);
        }
        self.refill_spare(tx, &fields, &allocated)?;
        // Blocks in advance could exceed a quota that the writes themselves fit into.
        if fields.quota == 0 {
            self.prepare_fitted_slots(tx, &self.batch[..allocated.len()])?;
        }
        Ok(allocated)
    }

    /// Fills the holes of one write, and allocates its fitted slots. `None` if that takes a further transaction.
    fn allocate_write(&self, tx: &mut Tx<'_>, fields: &Inode, unallocated: &Unallocated) -> Step<Option<Vec<Run>>> {
        let ino = self.inode.ino;
        let (first, end) = unallocated.write.request.blocks();
        let mut runs = extent::map_all(tx, ino, first, end)?;
        if has_holes(&runs) {
            let (from, to) = range_to_allocate(self.inode, fields.size, (first, end));
            extent::allocate(tx, ino, from, to - from, to.max(fields.size.div_ceil(BLOCK_U64)))?;
            runs = extent::map_all(tx, ino, first, end)?;
        }
        if has_holes(&runs) {
            return Ok(None);
        }
        let Some(first_slot) = unallocated.fitted_slot else { return Ok(Some(runs)) };
        self.inode.allocated_ahead.store(true, Ordering::Release);
        extent::allocate_fitted(tx, ino, &runs, first_slot)
    }

    /// Makes sure that the spare extent has a slot for each shared block that the writes replace.
    fn refill_spare(&mut self, tx: &mut Tx<'_>, fields: &Inode, allocated: &[Vec<Run>]) -> Step<()> {
        let spare = &self.inode.spare;
        let inherited: u64 = allocated.iter().flatten().filter(|run| matches!(run.kind, RunKind::Inherited(_))).map(|run| run.len).sum();
        if inherited == 0 || spare.covers(&self.inode.cache.read().extents, inherited) {
            return Ok(());
        }
        let is_tight = self.space.is_crowded() || fields.quota != 0;
        let ahead = *self.slots_ahead.get_or_insert_with(|| spare.plan_ahead(is_tight));
        // The last close frees the slots that were not used.
        self.inode.allocated_ahead.store(true, Ordering::Release);
        extent::allocate_spare(tx, self.inode.ino, spare.upcoming(inherited + ahead), self.space.min_gap_blocks()).map(drop)
    }

    /// Allocates fitted slots for later writes that have the same lengths as these.
    fn prepare_fitted_slots(&self, tx: &mut Tx<'_>, writes: &[&Unallocated]) -> Step<()> {
        let fitted = writes.iter().filter(|unallocated| unallocated.fitted_slot.is_some()).map(|unallocated| &unallocated.write.request);
        for len in BTreeSet::from_iter(fitted.map(|request| request.end_block() - request.offset / BLOCK_U64)) {
            if tx.changed() < self.max_changed_blocks {
                extent::prepare_fitted(tx, self.inode.ino, self.inode.spare.upcoming_fitted(len), len)?;
            }
        }
        Ok(())
    }
}

/// The runs to which new data goes, if none of `runs` is a hole and the spare extent has room for the inherited ones. Its blocks remain valid
/// while the caller holds the I/O lock.
pub(super) fn destinations(inode: &OpenInode, runs: &[Run]) -> Option<Vec<Run>> {
    if runs.is_empty() || has_holes(runs) { None } else { inode.spare.assign(&inode.cache.read().extents, runs) }
}

fn has_holes(runs: &[Run]) -> bool {
    runs.iter().any(|run| run.kind == RunKind::Hole)
}
