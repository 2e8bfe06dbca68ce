//! Allocating writes: writes to blocks that are holes, allocated but unwritten, or inherited from a snapshot (copy-on-write). VMs write
//! most blocks of a thin-provisioned image in this way.
//!
//! An allocating write needs blocks before its data is sent, and a transaction that marks them as written afterwards. Most writes find their
//! blocks allocated already: holes are filled in chunks (`ahead.rs`), and a copy-on-write takes them from the spare extent (`spare.rs`), whose
//! blocks are called *slots*. On a crowded volume, a copy-on-write of several blocks gets *fitted* slots, which lie in a gap of its size. Each
//! transaction serves a batch of writes to the file, and no thread waits for the LUN in between:
//!
//! | step | thread |
//! |---|---|
//! | allocate the blocks (`allocation_batch.rs`), submit the data | one worker per file; the caller only submits, if the blocks are allocated already |
//! | the LUN completes the data | the one that receives the completion |
//! | *convert* the blocks, which marks them as written (`conversion.rs`), and reply | that thread, for the writes that AIO has completed together; otherwise another worker per file |
//!
//! A write that is alone has no batch to wait for. It first tries each transaction on the thread where it is, without waiting for anything. A
//! large write does that for its allocation even if it is not alone, because the transaction costs less than a copy of its data.
//!
//! Invariants:
//! - Blocks are marked as written only after the LUN has completed their data, and after that completion was recorded for the next flush (R9).
//! - A write holds its locks until its reply, so truncation, hole punching and the release of the inode lock wait for it.
//! - Only conversions and `zeroes.rs` remap data under the shared I/O lock. The kernel may be reading an attached image, so it is notified first.
//! - Extending writes run concurrently. The size grows to cover every completed write; the range of a write that is still in flight reads
//!   as zeroes until it completes.

use super::allocation_batch::destinations;
use super::pending::{AllocatingWrite, Guards, PendingWrite, Pushed, Unallocated, Unconverted};
use super::request::{Batching, Padding, WriteRequest};
use crate::file::allocation::spare::assign_fitted;
use crate::file::blocks_of;
use crate::file::extent_cache::clip;
use crate::file::io::FileIo;
use crate::file::open::open_inode::OpenInode;
use crate::file::write::payload::WriteData;
use crate::metadata::extent::{Run, RunKind};
use crate::metadata::lock_names;
use crate::metadata::rule::Rule;
use crate::volume::{Ticket, Wait};
use luna_dlm::Mode;
use luna_lun::Parts;
use std::sync::Arc;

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
        if write.request.writes_through()
            && let Some(blocks) = &write.guards.blocks
        {
            blocks.mark_unjournaled();
        }
        let fitted_slot = inode.spare.take_fitted_slots(&runs);
        let prepared = match fitted_slot {
            Some(first_slot) => assign_fitted(&inode.cache.read().extents, &runs, first_slot),
            None => destinations(inode, &runs),
        };
        let write = Unallocated { write, fitted_slot };
        if let Some(runs) = prepared.or_else(|| self.allocate_here(inode, &write)) {
            return self.submit_allocating_write(inode, write.write, runs, data.bytes());
        }
        if inode.allocating_writes.unallocated.push((write, data.into_copy(&self.copies, |_| None))) == Pushed::CallerMustDrain {
            let io = Arc::clone(self);
            let inode = Arc::clone(inode);
            self.pool.spawn_transaction(move || io.run_allocation_worker(&inode));
        }
    }

    /// Allocates the blocks of one write on this thread, if that is worthwhile and needs no waiting.
    fn allocate_here(&self, inode: &OpenInode, write: &Unallocated) -> Option<Vec<Run>> {
        if write.write.request.len < MIN_LARGE_WRITE_BYTES && self.has_transfers() {
            return None;
        }
        let mut needs = inode.allocating_writes.needs.try_lock()?.clone();
        needs.retain(|name, mode| self.volume.locks.mode(name).covers(*mode));
        self.allocate_batch(inode, &[write], &mut needs, Wait::Never).ok()?.pop()
    }

    /// Sends the data of a write to `runs`, which are all allocated.
    pub(super) fn submit_allocating_write(
        self: &Arc<Self>,
        inode: &Arc<OpenInode>,
        mut write: AllocatingWrite,
        runs: Vec<Run>,
        data: &[u8],
    ) {
        let io = Arc::clone(self);
        let inode = Arc::clone(inode);
        let submitted = runs.clone();
        if self.disabled.contains(Rule::ReplyAfterMapping) {
            std::mem::replace(&mut write.reply, Box::new(drop))(Ok(write.request.len));
        }
        let leaf = if needs_conversion(&runs) {
            self.leaf_to_request(&inode, &write)
        } else {
            inode.note_write(self.volume.now_ns());
            None
        };
        let durability = write.request.durability_of_new_blocks();
        self.submit_runs(inode.ino, (&submitted, leaf), (write.request.padded_offset(), data), durability, move |result| match result {
            Ok(refused) => io.complete_data(inode, Unconverted { write, runs }, refused),
            Err(error) => write.finish(Err(error)),
        });
    }

    /// Continues a write whose data is on the LUN, except for the `refused` parts.
    fn complete_data(self: &Arc<Self>, inode: Arc<OpenInode>, mut completed: Unconverted, refused: Parts) {
        let needs_conversion = needs_conversion(&completed.runs);
        if !refused.is_empty() {
            self.defer_rest(&inode, &mut completed, refused);
        }
        if completed.runs.is_empty() {
            // The LUN has refused all of it, and the reply now starts the retries.
            inode.await_last_change();
            return completed.write.finish(Ok(()));
        }
        if needs_conversion {
            return self.start_conversion(inode, completed);
        }
        // Another write has mapped these blocks, and that may not be durable yet.
        if completed.write.request.is_sync() {
            let sequence = self.volume.last_change(&lock_names::inode(inode.ino)).unwrap_or(0);
            self.finish_allocating_writes(&inode, vec![completed.write], sequence);
        } else {
            inode.await_last_change();
            completed.write.finish(Ok(()));
        }
    }

    /// Removes the parts of a write for which the LUN had no space. When the other parts are complete, the reply of the write goes to
    /// [`Self::write_rest`] instead of the application. That retries the refused parts without the locks, and then sends the real reply.
    fn defer_rest(self: &Arc<Self>, inode: &Arc<OpenInode>, completed: &mut Unconverted, refused: Parts) {
        let Unconverted { write, runs } = completed;
        // Each retry in a batch would take new slots and leave the old ones allocated. Alone, a write uses the same blocks every time.
        let has_slots = runs.iter().any(|run| matches!(run.kind, RunKind::Spare { .. }));
        let batching = if has_slots { Batching::Alone } else { Batching::Allowed };
        for (start, data) in &refused {
            // New blocks are written whole, and the LUN divides such a request into whole blocks.
            let (first, end) = blocks_of(write.request.padded_offset() + *start as u64, data.len() as u64);
            *runs = runs.iter().flat_map(|run| [clip(run, 0, first), clip(run, end, u64::MAX)]).flatten().collect();
        }
        let io = Arc::clone(self);
        let inode = Arc::clone(inode);
        let kept = write.access().for_wait();
        let rest = refused.into_iter().filter_map(|(start, data)| strip_padding(&write.request, start, &data)).collect();
        let request = WriteRequest { batching, padding: Padding::default(), ..write.request };
        let reply = std::mem::replace(&mut write.reply, Box::new(drop));
        write.reply = Box::new(move |result| match result {
            Ok(_) => io.write_rest(&inode, kept, request, rest, reply),
            Err(error) => reply(Err(error)),
        });
    }

    /// Retries a write outside its batch. This way only the write that caused an error fails, and each write gets its own search for free space
    /// on a nearly full volume.
    pub(super) fn retry_unbatched(self: &Arc<Self>, inode: &Arc<OpenInode>, write: AllocatingWrite, data: WriteData<'static>) {
        let AllocatingWrite { request, guards: Guards { no_pages, access, blocks, io_guard, admission }, reply } = write;
        // The next attempt takes these guards again, and would deadlock if they were still held.
        drop((no_pages, blocks, io_guard, admission));
        let data = WriteData::Request(&data.bytes()[request.padding.head_bytes.into()..][..request.len as usize]);
        let request = WriteRequest { batching: Batching::Alone, padding: Padding::default(), ..request };
        self.continue_on_worker(inode, PendingWrite { request, data, ticket: Ticket::default(), reply }, Mode::Ex, Some(access));
    }
}

/// A write needs no conversion if another one has filled its blocks in the meantime.
fn needs_conversion(runs: &[Run]) -> bool {
    runs.iter().any(|run| matches!(run.kind, RunKind::Unwritten(_) | RunKind::Spare { .. }))
}

/// Reduces a part of the padded data of a write, which begins at byte `start` of it, to a part of the original data. `None` if it is all padding.
fn strip_padding(request: &WriteRequest, start: usize, data: &[u8]) -> Option<(usize, Vec<u8>)> {
    let head_bytes = usize::from(request.padding.head_bytes);
    let from = start.max(head_bytes);
    let to = (start + data.len()).min(head_bytes + request.len as usize);
    (from < to).then(|| (from - head_bytes, data[from - start..to - start].to_vec()))
}
