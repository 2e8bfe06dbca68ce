//! Allocating writes: writes to blocks that are holes, allocated but unwritten, or inherited from a snapshot (copy-on-write). VMs write
//! most blocks of a thin-provisioned image in this way.
//!
//! An allocating write needs blocks before its data is sent, and a transaction that marks them as written afterwards. Most writes find their
//! blocks allocated already: holes are filled in chunks (`ahead.rs`), and a copy-on-write takes them from the spare extent (`spare.rs`). Each
//! transaction serves a batch of writes to the file, and no thread waits for the LUN in between:
//!
//! | step | thread |
//! |---|---|
//! | allocate the blocks, submit the data | one worker per file; the caller only submits, if the blocks are allocated already |
//! | the LUN completes the data | the one that receives the completion |
//! | mark the blocks as written, reply | that thread, for the writes that AIO has completed together; otherwise another worker per file |
//!
//! A write that is alone has no batch to wait for. It first tries each transaction on the thread where it is, without waiting for anything. A
//! large write does that for its allocation even if it is not alone, because the transaction costs less than a copy of its data.
//!
//! Invariants:
//! - Blocks are marked as written only after the LUN has completed their data, and after that completion was recorded for the next flush (R9).
//! - A write holds its locks until its reply, so truncation, hole punching and the release of the inode lock wait for it.
//! - Only this module and `zeroes.rs` remap data under the shared I/O lock. The kernel may be reading an attached image, so it is notified first.
//! - Extending writes run concurrently. The size grows to cover every completed write; the range of a write that is still in flight reads
//!   as zeroes until it completes.

use super::pending::{AllocatingWrite, Guards, PendingWrite};
use super::request::{Padding, WriteRequest};
use crate::error::FsError;
use crate::file::allocation::ahead::range_to_allocate;
use crate::file::allocation::allocate::{convert_runs_of_batch, update_inode_after_write};
use crate::file::allocation::spare::assign_fitted;
use crate::file::blocks_of;
use crate::file::extent_cache::clip;
use crate::file::io::FileIo;
use crate::file::open::open_inode::OpenInode;
use crate::file::open::privileges::Privileges;
use crate::file::write::payload::WriteData;
use crate::metadata::extent::{self, Run, RunKind};
use crate::metadata::rule::Rule;
use crate::metadata::transaction::{MAX_CHANGED_BLOCKS, Tx};
use crate::metadata::{inode, lock_names};
use crate::volume::{Needs, RunResult, Ticket, Wait, forget_groups, statfs};
use luna_dlm::Mode;
use luna_format::BLOCK_U64;
use luna_journal::Sequence;
use luna_lun::{Durability, Parts};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The maximum number of allocation group locks that are remembered for the next allocation.
const MAX_REMEMBERED_GROUPS: usize = 4;
/// From this size on, copying the data for the worker takes longer than a transaction.
const MIN_LARGE_WRITE_BYTES: u32 = 256 << 10;

impl FileIo {
    /// Starts an allocating write, given the mapping of its range. Never blocks. Its guards contain its admission.
    pub(super) fn start_allocating_write(
        self: &Arc<Self>,
        inode: &Arc<OpenInode>,
        (write, data): (AllocatingWrite, WriteData<'_>),
        runs: Vec<Run>,
    ) {
        debug_assert_eq!(write.access().mode(), Mode::Ex, "an allocating write needs EX");
        debug_assert!(write.guards.blocks.is_some() || self.disabled.contains(Rule::LockPartialBlocks), "the blocks must be locked");
        if let Some(blocks) = write.guards.blocks.as_ref().filter(|_| write.request.writes_through) {
            blocks.mark_unjournaled();
        }
        let fitted_slot = inode.spare.take_fitted_slots(&runs);
        let allocate_here = || {
            let is_worthwhile = write.request.len >= MIN_LARGE_WRITE_BYTES || !self.has_transfers();
            let mut needs = inode.allocating_writes.needs.try_lock().filter(|_| is_worthwhile)?.clone();
            needs.retain(|name, mode| self.volume.locks.mode(name).covers(*mode));
            self.allocate_batch(inode, &[(&write, fitted_slot)], &mut needs, Wait::Never).ok()?.pop()
        };
        let prepared = match fitted_slot {
            Some(first_slot) => assign_fitted(&inode.cache.read().extents, &runs, first_slot),
            None => destinations(inode, &runs),
        };
        if let Some(runs) = prepared.or_else(allocate_here) {
            return self.submit_allocating_write(inode, write, runs, data.bytes());
        }
        if inode.allocating_writes.unallocated.push((write, fitted_slot, data.into_copy(&self.copies, |_| None))) {
            let io = Arc::clone(self);
            let inode = Arc::clone(inode);
            self.pool.spawn_transaction(move || io.run_allocation_worker(&inode));
        }
    }

    fn submit_allocating_write(self: &Arc<Self>, inode: &Arc<OpenInode>, mut write: AllocatingWrite, runs: Vec<Run>, data: &[u8]) {
        let io = Arc::clone(self);
        let inode = Arc::clone(inode);
        let ino = inode.ino;
        let submitted = runs.clone();
        if self.disabled.contains(Rule::ReplyAfterMapping) {
            std::mem::replace(&mut write.reply, Box::new(drop))(Ok(write.request.len));
        }
        // No conversion is needed if another write has filled these blocks in the meantime.
        let needs_conversion = runs.iter().any(|r| matches!(r.kind, RunKind::Unwritten(_) | RunKind::Spare { .. }));
        let leaf = if needs_conversion {
            self.leaf_to_request(&inode, &write)
        } else {
            inode.note_write(self.volume.now_ns());
            None
        };
        let durability = write.request.durability_of_new_blocks();
        self.submit_runs(ino, (&submitted, leaf), (write.request.padded_offset(), data), durability, move |result| {
            let (write, runs) = match result {
                Ok(rest) => io.defer_rest(&inode, write, runs, rest),
                Err(e) => return write.finish(Err(e)),
            };
            if runs.is_empty() || !needs_conversion && !write.request.sync {
                inode.await_last_change();
                return write.finish(Ok(()));
            }
            if !needs_conversion {
                let seq = io.volume.last_change(&lock_names::inode(ino)).unwrap_or(0);
                return io.finish_allocating_writes(&inode, vec![write], seq);
            }
            io.start_conversion(inode, write, runs);
        });
    }

    /// Marks the blocks of a write as written, whose data has just been completed. Never blocks.
    fn start_conversion(self: &Arc<Self>, inode: Arc<OpenInode>, write: AllocatingWrite, runs: Vec<Run>) {
        if !inode.allocating_writes.unconverted.push((write, runs)) {
            return;
        }
        let io = Arc::clone(self);
        // The write itself still counts.
        let is_alone = self.in_flight.load(Ordering::Acquire) == 1;
        // Moving the blocks of an attached image reloads its direct mapping, which takes a worker.
        if inode.bypass.attachments.has_any() || !is_alone && !luna_sys::is_completing() {
            return self.pool.spawn_transaction(move || io.run_conversion_worker(&inode));
        }
        // An unmount waits for this counter.
        self.in_flight.fetch_add(1, Ordering::AcqRel);
        luna_sys::after_completions(move || {
            io.convert_here(inode, is_alone);
            io.in_flight.fetch_sub(1, Ordering::AcqRel);
        });
    }

    /// Converts one batch on this thread if that needs no waiting, and leaves the rest to the worker.
    fn convert_here(self: &Arc<Self>, inode: Arc<OpenInode>, is_alone: bool) {
        let mut batch = take_unconverted(&inode);
        if (is_alone || !self.volume.meta.is_locked())
            && let Ok((count, seq)) = self.convert_batch(&inode, &batch, Wait::Never)
        {
            inode.recently_written.store(true, Ordering::Relaxed);
            self.finish_allocating_writes(&inode, batch.drain(..count).map(|(write, _)| write).collect(), seq);
            if batch.is_empty() && !inode.allocating_writes.unconverted.has_more() {
                return;
            }
        }
        let io = Arc::clone(self);
        self.pool.spawn_transaction(move || {
            if io.convert_all(&inode, batch) {
                io.run_conversion_worker(&inode);
            }
        });
    }

    /// Removes the parts of a write for which the LUN had no space. They are retried once the other parts are complete and the locks are released.
    fn defer_rest(
        self: &Arc<Self>,
        inode: &Arc<OpenInode>,
        mut write: AllocatingWrite,
        mut runs: Vec<Run>,
        rest: Parts,
    ) -> (AllocatingWrite, Vec<Run>) {
        if !rest.is_empty() {
            // Each retry would take new slots and leave the old ones allocated. An unbatched write uses the same blocks every time.
            let unbatched = runs.iter().any(|run| matches!(run.kind, RunKind::Spare { .. }));
            for (start, data) in &rest {
                // New blocks are written whole, and the LUN divides such a request into whole blocks.
                let (first, last) = blocks_of(write.request.padded_offset() + *start as u64, data.len() as u64);
                runs = runs.iter().flat_map(|run| [clip(run, 0, first), clip(run, last, u64::MAX)]).flatten().collect();
            }
            let io = Arc::clone(self);
            let inode = Arc::clone(inode);
            let kept = write.access().for_wait();
            let rest = rest.into_iter().filter_map(|(start, data)| strip_padding(&write.request, start, &data)).collect();
            let request = WriteRequest { unbatched, padding: Padding::default(), ..write.request };
            let reply = std::mem::replace(&mut write.reply, Box::new(drop));
            write.reply = Box::new(move |result| match result {
                Ok(_) => io.write_rest(&inode, kept, request, rest, reply),
                Err(e) => reply(Err(e)),
            });
        }
        (write, runs)
    }

    /// The worker that allocates blocks for the queued writes of a file and submits their data.
    fn run_allocation_worker(self: &Arc<Self>, inode: &Arc<OpenInode>) {
        let mut needs = std::mem::take(&mut *inode.allocating_writes.needs.lock());
        loop {
            // Forget groups whose lock has moved to another host, so that this host does not take them back.
            needs.retain(|name, mode| self.volume.locks.mode(name).covers(*mode));
            if needs.len() > MAX_REMEMBERED_GROUPS {
                needs.clear();
            }
            // Store the locks before checking the queue: once it is empty, another worker may start immediately.
            (*inode.allocating_writes.needs.lock()).clone_from(&needs);
            let mut batch = inode.allocating_writes.unallocated.take();
            if batch.is_empty() {
                break;
            }
            if self.has_transfers() {
                // The next transaction may block, so another thread must receive the completions of the writes already submitted.
                let io = Arc::clone(self);
                self.pool.spawn_disk(move || io.poll_completions());
            }
            while !batch.is_empty() {
                let writes: Vec<_> = batch.iter().map(|(write, fitted_slot, _)| (write, *fitted_slot)).collect();
                match self.allocate_batch(inode, &writes, &mut needs, Wait::Yes) {
                    Ok(runs) => {
                        for ((write, _, data), runs) in batch.drain(..runs.len()).zip(runs) {
                            self.submit_allocating_write(inode, write, runs, data.bytes());
                        }
                    }
                    Err(_) => {
                        forget_groups(&mut needs);
                        batch.drain(..).for_each(|(write, _, data)| self.retry_unbatched(inode, write, data));
                    }
                }
                self.volume.queue.send_buffered();
            }
        }
        self.poll_completions();
    }

    /// Allocates blocks for a prefix of `batch` in one transaction, and returns the runs of each write in that prefix. The result is empty if the
    /// first write needs more than one transaction, or if other writes have used up the spare extent in the meantime. Each write comes with the
    /// first of its own slots, if it has any.
    fn allocate_batch(
        &self,
        inode: &OpenInode,
        batch: &[(&AllocatingWrite, Option<u64>)],
        needs: &mut Needs,
        wait: Wait,
    ) -> Result<Vec<Vec<Run>>, FsError> {
        let Some(held) = batch.first().map(|(write, _)| write.access().held_locks(&inode.handle)) else { return Ok(Vec::new()) };
        let ino = inode.ino;
        let limit = self.transaction_limit();
        let space = statfs(&self.volume);
        let is_crowded = space.is_crowded();
        inode.spare.note_space(space.free, is_crowded);
        let mut ahead = None;
        let mut body = |tx: &mut Tx<'_>| {
            // An fsync need not wait for blocks that read as before. The conversion follows in the journal.
            tx.is_unacknowledged = true;
            let i = inode::get(tx, ino)?;
            let mut all = Vec::with_capacity(batch.len());
            for (write, fitted_slot) in batch {
                if !all.is_empty() && tx.changed() >= limit {
                    break;
                }
                let (first, last) = write.request.blocks();
                let mut runs = extent::map_all(tx, ino, first, last)?;
                if has_holes(&runs) {
                    let (from, to) = range_to_allocate(inode, i.size, (first, last));
                    extent::allocate(tx, ino, from, to - from, to.max(i.size.div_ceil(BLOCK_U64)))?;
                    runs = extent::map_all(tx, ino, first, last)?;
                }
                if has_holes(&runs) {
                    break;
                }
                if let Some(first_slot) = *fitted_slot {
                    inode.allocated_ahead.store(true, Ordering::Release);
                    let Some(fitted) = extent::allocate_fitted(tx, ino, &runs, first_slot)? else { break };
                    runs = fitted;
                }
                all.push(runs);
            }
            let inherited: u64 = all.iter().flatten().filter(|run| matches!(run.kind, RunKind::Inherited(_))).map(|run| run.len).sum();
            if inherited > 0 && !inode.spare.covers(&inode.cache.read().extents, inherited) {
                let ahead = *ahead.get_or_insert_with(|| inode.spare.plan_ahead(is_crowded || i.quota != 0));
                // The last close frees the spare blocks that were not used.
                inode.allocated_ahead.store(true, Ordering::Release);
                extent::allocate_spare(tx, ino, inode.spare.upcoming(inherited + ahead), space.min_gap_blocks())?;
            }
            let fitted = batch[..all.len()].iter().filter(|(_, fitted_slot)| fitted_slot.is_some());
            let lengths: BTreeSet<u64> = fitted.map(|(write, _)| write.request.end_block() - write.request.offset / BLOCK_U64).collect();
            for len in lengths {
                // Blocks in advance could exceed a quota that the writes themselves fit into.
                if tx.changed() < limit && i.quota == 0 {
                    extent::prepare_fitted(tx, ino, inode.spare.upcoming_fitted(len), len)?;
                }
            }
            Ok(all)
        };
        let requests = batch.iter().map(|(write, _)| &write.request);
        let body = |tx: &mut Tx<'_>| body(tx).inspect_err(|stop| self.expect_leaves(tx, inode, (stop, wait), requests.clone()));
        match self.volume.run_given(&held, needs, wait, body)? {
            RunResult::Done(all, _) => Ok(all.iter().map_while(|runs| destinations(inode, runs)).collect()),
            RunResult::WouldWait => Err(FsError::WouldBlock),
        }
    }

    /// The number of blocks that a batch transaction may change. It depends on the journal size because the simulator's journals are small.
    pub(in crate::file) fn transaction_limit(&self) -> usize {
        (self.volume.journal.max_transaction() / 8).clamp(1, MAX_CHANGED_BLOCKS as u64) as usize
    }

    /// Retries a write outside its batch. This way only the write that caused an error fails, and each write gets its own search for free space
    /// on a nearly full volume.
    pub(super) fn retry_unbatched(self: &Arc<Self>, inode: &Arc<OpenInode>, write: AllocatingWrite, data: WriteData<'static>) {
        let AllocatingWrite { request, guards: Guards { no_pages, access, blocks, io_guard, admission }, reply } = write;
        // The next attempt takes these guards again, and would deadlock if they were still held.
        drop((no_pages, blocks, io_guard, admission));
        let data = WriteData::Request(&data.bytes()[request.padding.head_bytes.into()..][..request.len as usize]);
        let request = WriteRequest { unbatched: true, padding: Padding::default(), ..request };
        self.continue_on_worker(inode, PendingWrite { request, data, ticket: Ticket::default(), reply }, Mode::Ex, Some(access));
    }

    /// The worker that marks the blocks of completed writes as written.
    fn run_conversion_worker(self: &Arc<Self>, inode: &Arc<OpenInode>) {
        loop {
            let batch = take_unconverted(inode);
            if batch.is_empty() || !self.convert_all(inode, batch) {
                return;
            }
        }
    }

    /// Marks the blocks of these writes as written. Returns `false` if the conversion has to wait for space on the LUN; another job then
    /// finishes this batch and continues with the queue.
    fn convert_all(self: &Arc<Self>, inode: &Arc<OpenInode>, mut batch: Vec<(AllocatingWrite, Vec<Run>)>) -> bool {
        while !batch.is_empty() {
            let converted = self.convert_batch(inode, &batch, Wait::Yes).or_else(|e| {
                // Any write of the batch may have caused the failure, so retry the first one on its own.
                if batch.len() > 1 { self.convert_batch(inode, &batch[..1], Wait::Yes) } else { Err(e) }
            });
            match converted {
                Ok((count, seq)) => self.finish_allocating_writes(inode, batch.drain(..count).map(|(w, _)| w).collect(), seq),
                Err(e) if self.volume.may_wait_for_space(&e) => {
                    // Try a different write first next time: it may not need a new tree node.
                    batch.rotate_left(1);
                    self.convert_later(Arc::clone(inode), batch);
                    return false;
                }
                Err(e) => {
                    let (write, _runs) = batch.remove(0);
                    write.finish(Err(e));
                }
            }
            inode.recently_written.store(true, Ordering::Relaxed);
        }
        true
    }

    fn convert_later(self: &Arc<Self>, inode: Arc<OpenInode>, batch: Vec<(AllocatingWrite, Vec<Run>)>) {
        let io = Arc::clone(self);
        self.when_space(move || {
            let job = Arc::clone(&io);
            io.pool.spawn_transaction(move || {
                if job.convert_all(&inode, batch) {
                    job.run_conversion_worker(&inode);
                }
            });
        });
    }

    /// Marks the blocks of some of these writes as written, in one transaction. Returns how many writes are complete (0: call again).
    fn convert_batch(
        &self,
        inode: &Arc<OpenInode>,
        batch: &[(AllocatingWrite, Vec<Run>)],
        wait: Wait,
    ) -> Result<(usize, Sequence), FsError> {
        let Some(access) = batch.first().map(|(w, _)| w.access()) else { return Ok((0, 0)) };
        let ino = inode.ino;
        let limit = self.transaction_limit();
        let body = |tx: &mut Tx<'_>| {
            let size = inode::get(tx, ino)?.size;
            let old_end = size.div_ceil(BLOCK_U64);
            let mut count = 0;
            let mut end = old_end;
            let mut adoption = extent::Adoption::new(ino);
            for (write, runs) in batch {
                if count > 0 && tx.changed() >= limit {
                    break;
                }
                if write.request.end_block() > end {
                    debug_assert!(!write.request.is_writeback, "a write-back of mapped pages must not extend a file");
                    adoption.finish(tx)?;
                    // Written blocks past the end of the file are left over from a crash during truncation.
                    let is_clean = !extent::map_all(tx, ino, end, write.request.end_block())?.iter().any(|r| r.kind.data().is_some());
                    match (is_clean, count) {
                        (true, _) => end = write.request.end_block(),
                        (false, 0) => return Ok((0, Some((size, write.request.end_block())))),
                        (false, _) => break,
                    }
                }
                convert_runs_of_batch(tx, ino, runs, &mut adoption)?;
                count += 1;
            }
            adoption.finish(tx)?;
            let requests = || batch[..count].iter().map(|(write, _)| &write.request);
            tx.reveals_data &= requests().any(|request| request.durability_of_new_blocks() == Durability::Plain);
            tx.is_unacknowledged = requests().all(|request| request.writes_through);
            update_inode_after_write(tx, ino, (end > old_end).then_some(end * BLOCK_U64), Privileges::NONE)?;
            Ok((count, None))
        };
        let requests = batch.iter().map(|(write, _)| &write.request);
        let body = |tx: &mut Tx<'_>| body(tx).inspect_err(|stop| self.expect_leaves(tx, inode, (stop, wait), requests.clone()));
        let ran = inode.bypass.move_blocks(batch.iter().flat_map(|(_, runs)| runs), || self.transact(inode, access, wait, body))?;
        let ((count, gap), seq) = ran.ok_or(FsError::WouldBlock)?;
        if let Some((size, end)) = gap.filter(|_| wait == Wait::Yes) {
            self.zero_gap(inode, access, size, end, wait)?;
        }
        let displaced = batch[..count].iter().flat_map(|(_, runs)| runs).filter(|run| matches!(run.kind, RunKind::Spare { .. }));
        inode.defrag.note_displaced(displaced.map(|run| run.len).sum());
        Ok((count, seq))
    }

    /// Replies to completed writes. Those that are synchronous or written through wait until journal batch `seq` is durable.
    fn finish_allocating_writes(self: &Arc<Self>, inode: &Arc<OpenInode>, writes: Vec<AllocatingWrite>, seq: Sequence) {
        let ino = inode.ino;
        let is_written_through = |request: &WriteRequest| request.writes_through && !self.disabled.contains(Rule::JournalWriteThrough);
        let (sync, plain): (Vec<_>, Vec<_>) = writes.into_iter().partition(|w| w.request.sync || is_written_through(&w.request));
        if plain.iter().any(|write| !write.request.writes_through) {
            inode.await_last_change();
        }
        plain.into_iter().for_each(|w| w.finish(Ok(())));
        if sync.is_empty() {
            return;
        }
        let io = Arc::clone(self);
        let inode = Arc::clone(inode);
        let count = sync.iter().filter(|write| write.request.writes_through).count() as u32;
        let delay = inode.flush_pattern.join_commit(count, inode.block_locks.unjournaled());
        self.pool.spawn_transaction(move || {
            if !delay.is_zero() {
                io.volume.sleep(delay);
            }
            let begun = io.volume.monotonic();
            let needs_flush = sync.iter().any(|write| write.request.sync);
            let synced = if needs_flush { io.volume.sync_file_to(ino, seq) } else { io.volume.sync_records_to(seq) };
            inode.flush_pattern.leave_commit(count, io.volume.monotonic().saturating_sub(begun));
            let failed = synced.err().map(|e| e.to_string());
            sync.into_iter().for_each(|w| w.finish(failed.clone().map_or(Ok(()), |e| Err(FsError::Withdrawn(e)))));
        });
    }
}

/// The runs to which new data goes, if none of `runs` is a hole and the spare extent has room for the inherited ones. Its blocks remain valid
/// while the caller holds the I/O lock.
fn destinations(inode: &OpenInode, runs: &[Run]) -> Option<Vec<Run>> {
    if runs.is_empty() || has_holes(runs) { None } else { inode.spare.assign(&inode.cache.read().extents, runs) }
}

/// Reduces a part of the padded data of a write, which begins at byte `start` of it, to a part of the original data. `None` if it is all padding.
fn strip_padding(request: &WriteRequest, start: usize, data: &[u8]) -> Option<(usize, Vec<u8>)> {
    let head_bytes = usize::from(request.padding.head_bytes);
    let from = start.max(head_bytes);
    let to = (start + data.len()).min(head_bytes + request.len as usize);
    (from < to).then(|| (from - head_bytes, data[from - start..to - start].to_vec()))
}

/// The next batch of completed writes, sorted so that those in one leaf follow each other.
fn take_unconverted(inode: &OpenInode) -> Vec<(AllocatingWrite, Vec<Run>)> {
    let mut batch = inode.allocating_writes.unconverted.take();
    batch.sort_by_cached_key(|(write, _)| write.request.offset);
    batch
}

fn has_holes(runs: &[Run]) -> bool {
    runs.iter().any(|run| run.kind == RunKind::Hole)
}
