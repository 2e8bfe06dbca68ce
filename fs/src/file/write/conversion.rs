//! The second transaction of allocating writes (`allocating.rs`): it marks their blocks as written once their data is on the LUN. The reply
//! follows.
//!
//! The thread that has received the completions converts one batch itself if that needs no waiting. One worker per file does all the rest.

use super::pending::{AllocatingWrite, Pushed, Unconverted};
use crate::error::{FsError, Step};
use crate::file::allocation::allocate::{convert_runs_of_batch, update_inode_after_write};
use crate::file::io::FileIo;
use crate::file::open::open_inode::OpenInode;
use crate::file::open::privileges::Privileges;
use crate::metadata::extent::{self, RunKind};
use crate::metadata::inode;
use crate::metadata::rule::Rule;
use crate::metadata::transaction::Tx;
use crate::volume::Wait;
use luna_format::{BLOCK_U64, Ino};
use luna_journal::Sequence;
use luna_lun::Durability;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// What one transaction has done.
enum Outcome {
    /// It has converted this many writes from the start of the batch.
    Converted(usize),
    /// It has done nothing, because the first write would extend the file over written blocks, which a crash during a truncation has left.
    StaleBlocks { size: u64, end_block: u64 },
}

/// The writes at the start of a batch that are converted. There are none if stale blocks were in the way. A worker has then freed those, so
/// its next try gets further.
struct Converted {
    count: usize,
    /// The journal batch that has the conversion.
    sequence: Sequence,
}

impl FileIo {
    /// Queues a write whose data has just been completed. Never blocks.
    pub(super) fn start_conversion(self: &Arc<Self>, inode: Arc<OpenInode>, write: Unconverted) {
        if inode.allocating_writes.unconverted.push(write) == Pushed::WorkerIsRunning {
            return;
        }
        let io = Arc::clone(self);
        // The write itself still counts.
        let is_alone = self.in_flight.load(Ordering::Acquire) == 1;
        let can_convert_here = is_alone || luna_sys::is_completing();
        // Moving the blocks of an attached image reloads its direct mapping, which takes a worker.
        if inode.bypass.attachments.has_any() || !can_convert_here {
            return self.pool.spawn_transaction(move || io.run_conversion_worker(&inode, Vec::new()));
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
            && let Ok(converted) = self.convert_batch(&inode, &batch, Wait::Never)
        {
            inode.recently_written.store(true, Ordering::Relaxed);
            self.finish_converted(&inode, &mut batch, &converted);
            if batch.is_empty() && !inode.allocating_writes.unconverted.has_more() {
                return;
            }
        }
        self.spawn_conversion_worker(inode, batch);
    }

    fn spawn_conversion_worker(self: &Arc<Self>, inode: Arc<OpenInode>, batch: Vec<Unconverted>) {
        let io = Arc::clone(self);
        self.pool.spawn_transaction(move || io.run_conversion_worker(&inode, batch));
    }

    /// Converts `batch`, and then the queue of the file. If the LUN has no space, it ends, and a later worker continues.
    fn run_conversion_worker(self: &Arc<Self>, inode: &Arc<OpenInode>, mut batch: Vec<Unconverted>) {
        loop {
            if batch.is_empty() {
                batch = take_unconverted(inode);
            }
            if batch.is_empty() {
                return;
            }
            let mut result = self.convert_batch(inode, &batch, Wait::Yes);
            if result.is_err() && batch.len() > 1 {
                // Any write of the batch may have caused the failure, so retry the first one on its own.
                result = self.convert_batch(inode, &batch[..1], Wait::Yes);
            }
            match result {
                Ok(converted) => self.finish_converted(inode, &mut batch, &converted),
                Err(error) if self.volume.may_wait_for_space(&error) => {
                    // Try a different write first next time: it may not need a new tree node.
                    batch.rotate_left(1);
                    let io = Arc::clone(self);
                    let inode = Arc::clone(inode);
                    return self.when_space(move || io.spawn_conversion_worker(inode, batch));
                }
                Err(error) => batch.remove(0).write.finish(Err(error)),
            }
            inode.recently_written.store(true, Ordering::Relaxed);
        }
    }

    /// Converts as many writes from the start of `batch` as fit into one transaction.
    fn convert_batch(&self, inode: &Arc<OpenInode>, batch: &[Unconverted], wait: Wait) -> Result<Converted, FsError> {
        let Some(first) = batch.first() else { return Ok(Converted { count: 0, sequence: 0 }) };
        let access = first.write.access();
        let max_changed_blocks = self.transaction_limit();
        let requests = batch.iter().map(|unconverted| &unconverted.write.request);
        let body = |tx: &mut Tx<'_>| {
            convert(tx, inode.ino, batch, max_changed_blocks)
                .inspect_err(|stop| self.expect_leaves(tx, inode, (stop, wait), requests.clone()))
        };
        let all_runs = batch.iter().flat_map(|unconverted| &unconverted.runs);
        let ran = inode.bypass.move_blocks(all_runs, || self.transact(inode, access, wait, body))?;
        let (outcome, sequence) = ran.ok_or(FsError::WouldBlock)?;
        let count = match outcome {
            Outcome::Converted(count) => count,
            Outcome::StaleBlocks { size, end_block } => {
                if wait == Wait::Yes {
                    self.zero_gap(inode, access, size, end_block, wait)?;
                }
                0
            }
        };
        let converted_runs = batch[..count].iter().flat_map(|unconverted| &unconverted.runs);
        let displaced = converted_runs.filter(|run| matches!(run.kind, RunKind::Spare { .. }));
        inode.defrag.note_displaced(displaced.map(|run| run.len).sum());
        Ok(Converted { count, sequence })
    }

    fn finish_converted(self: &Arc<Self>, inode: &Arc<OpenInode>, batch: &mut Vec<Unconverted>, converted: &Converted) {
        let writes = batch.drain(..converted.count).map(|unconverted| unconverted.write).collect();
        self.finish_allocating_writes(inode, writes, converted.sequence);
    }

    /// Replies to completed writes. A write that is synchronous or written through first waits until the journal batch `sequence` is durable.
    pub(super) fn finish_allocating_writes(self: &Arc<Self>, inode: &Arc<OpenInode>, writes: Vec<AllocatingWrite>, sequence: Sequence) {
        let (durable, cached): (Vec<_>, Vec<_>) = writes.into_iter().partition(|write| self.awaits_journal(write));
        if cached.iter().any(|write| !write.request.writes_through()) {
            inode.await_last_change();
        }
        for write in cached {
            write.finish(Ok(()));
        }
        if durable.is_empty() {
            return;
        }
        let io = Arc::clone(self);
        let inode = Arc::clone(inode);
        let written_through = durable.iter().filter(|write| write.request.writes_through()).count() as u32;
        let delay = inode.flush_pattern.join_commit(written_through, inode.block_locks.unjournaled());
        self.pool.spawn_transaction(move || {
            // Other writes that are in flight can then share the journal record.
            if !delay.is_zero() {
                io.volume.sleep(delay);
            }
            io.commit_and_reply(&inode, durable, sequence, written_through);
        });
    }

    fn awaits_journal(&self, write: &AllocatingWrite) -> bool {
        let is_written_through = write.request.writes_through() && !self.disabled.contains(Rule::JournalWriteThrough);
        write.request.is_sync() || is_written_through
    }

    fn commit_and_reply(&self, inode: &OpenInode, writes: Vec<AllocatingWrite>, sequence: Sequence, written_through: u32) {
        let begun = self.volume.monotonic();
        // The data of a write-through was written with FUA.
        let needs_flush = writes.iter().any(|write| write.request.is_sync());
        let synced = if needs_flush { self.volume.sync_file_to(inode.ino, sequence) } else { self.volume.sync_records_to(sequence) };
        inode.flush_pattern.leave_commit(written_through, self.volume.monotonic().saturating_sub(begun));
        for write in writes {
            write.finish(synced.as_ref().map(drop).map_err(|error| FsError::Withdrawn(error.to_string())));
        }
    }
}

/// The body of the transaction.
fn convert(tx: &mut Tx<'_>, ino: Ino, batch: &[Unconverted], max_changed_blocks: usize) -> Step<Outcome> {
    let size = inode::get(tx, ino)?.size;
    let old_end = size.div_ceil(BLOCK_U64);
    let mut end = old_end;
    let mut count = 0;
    // This collects the copy-on-writes, so that neighbors change their leaf together.
    let mut adoption = extent::Adoption::new(ino);
    for Unconverted { write, runs } in batch {
        if count > 0 && tx.changed() >= max_changed_blocks {
            break;
        }
        let end_block = write.request.end_block();
        if end_block > end {
            debug_assert!(!write.request.origin.is_mapped_pages(), "a write-back of mapped pages must not extend a file");
            adoption.finish(tx)?;
            let has_stale_blocks = extent::map_all(tx, ino, end, end_block)?.iter().any(|run| run.kind.data().is_some());
            if has_stale_blocks && count == 0 {
                return Ok(Outcome::StaleBlocks { size, end_block });
            }
            if has_stale_blocks {
                break;
            }
            end = end_block;
        }
        convert_runs_of_batch(tx, ino, runs, &mut adoption)?;
        count += 1;
    }
    adoption.finish(tx)?;
    let converted = &batch[..count];
    // The journal must flush the LUN before this record, unless all data was written with FUA.
    tx.reveals_data &= converted.iter().any(|each| each.write.request.durability_of_new_blocks() == Durability::Plain);
    // An fsync need not wait for writes that have no reply yet, and that wait for the journal themselves.
    tx.is_unacknowledged = converted.iter().all(|each| each.write.request.writes_through());
    update_inode_after_write(tx, ino, (end > old_end).then_some(end * BLOCK_U64), Privileges::NONE)?;
    Ok(Outcome::Converted(count))
}

/// The next batch of completed writes, sorted so that those in one leaf follow each other.
fn take_unconverted(inode: &OpenInode) -> Vec<Unconverted> {
    let mut batch = inode.allocating_writes.unconverted.take();
    batch.sort_by_cached_key(|unconverted| unconverted.write.request.offset);
    batch
}
