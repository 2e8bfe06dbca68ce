//! The write path. This file turns each write into a [`WriteRequest`] and starts it.
//!
//! **Locks.** The *inode lock* is shared with other hosts, and stays cached on the host that uses it. In CW, several hosts may overwrite a file.
//! In EX, one host may also change its *mapping*, which says where its blocks are on the LUN. The *I/O lock* is local: writes share it, and
//! truncations, snapshots and odd writes take it exclusively. Below it, a write that may change the mapping locks its own blocks.
//!
//! **A guest's overwrite** stays on the FUSE thread, and needs no message and no journal record.
//! 1. [`FileIo::write_for`] finds that it comes from an application, with whole blocks or sectors.
//! 2. The dispatcher (`dispatch.rs`) takes the cached inode lock, and makes an *attempt* (`attempt.rs`) in the first *stage*, which never waits.
//! 3. The attempt takes the shared I/O lock, and finds the mapping in the cache. The planner (`plan.rs`) sees that all blocks are written.
//! 4. The *executor* of that plan (`overwrite.rs`) submits the data to the LUN. The completion sends the reply, and releases the locks.
//!
//! **A guest's first write** to a hole, or to a block that a snapshot shares, begins in the same way.
//! 1. The planner sees that the mapping must change, so the attempt returns an *obstacle*: it needs a later stage.
//! 2. The dispatcher looks up where that obstacle waits. If this host has EX, it makes the next attempt at once. Otherwise the write waits for the
//!    lock without a thread, and continues on a worker.
//! 3. This attempt also locks the blocks, and the plan is an *allocating write* (`allocating.rs`). Partly covered blocks are padded (`partial.rs`).
//! 4. It gets new blocks, which usually were allocated in advance, and submits the data.
//! 5. After the completion, one transaction maps the blocks of all writes that have completed together. The reply follows. The transaction is
//!    only in memory until the next fsync or journal commit, unless the write must be durable.
//!
//! Other writes have their own executors: `buffer.rs` for appends, `zeroes.rs` for attached images, and `exclusive.rs` for all the rest.
//!
//! Invariants:
//! - An extent is marked as written only after the LUN has completed the write of its data (R9). Otherwise a crash would show old data.
//! - A write that reads and rewrites a block holds the lock of that block (`block_locks.rs`) or the exclusive I/O lock. A write that changes the
//!   file size holds the exclusive I/O lock, unless it is an allocating write. Otherwise two concurrent writes could lose data.
//! - A synchronous write returns when the data and the metadata that leads to it are durable.
//! - O_APPEND writes at the size that is read under EX, not at the offset from the kernel.
//! - Once buffered data is lost, no later write of a handle that was open succeeds (`open/losses.rs`).
//! - A write-back of mapped pages never extends a file.
//! - A write is pinned before it changes anything (`volume/ticket.rs`). Until then it may be abandoned, and its file may be closed.
//! - The data is copied only when it leaves the thread of the request.

mod allocating;
mod allocation_batch;
pub(super) mod append_buffer;
pub(super) mod appends;
mod attempt;
pub(super) mod block_locks;
mod buffer;
mod conversion;
pub(super) mod copy_pool;
mod dispatch;
mod exclusive;
mod guest;
pub(super) mod lease;
mod leaves;
mod log_ahead;
mod overwrite;
mod partial;
pub(super) mod payload;
pub(super) mod pending;
mod plan;
pub(super) mod request;
pub(super) mod waiting;
pub(super) mod write_gate;
pub(super) mod write_through;
mod zeroes;

use crate::error::FsError;
use crate::file::OpenFile;
use crate::file::io::FileIo;
use crate::file::open::open_inode::OpenInode;
use crate::file::pages::InodeAccess;
use crate::volume::Ticket;
use attempt::{Attempt, Halt, Progress};
use luna_dlm::Answer;
use payload::{WriteData, is_zeroes};
use pending::{BoxedReply, PendingWrite, WriteReply};
use plan::Stage;
use request::{Alignment, Buffering, Handle, Opened, Origin, Persistence, SetIdBits, WriteOptions, WriteRequest};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl FileIo {
    /// Writes `data` at `offset`. Never waits for another host on this thread.
    pub(crate) fn write(self: &Arc<Self>, file: &OpenFile, offset: u64, data: &[u8], options: WriteOptions, reply: impl WriteReply) {
        self.write_for(file, offset, data, options, Ticket::default(), reply);
    }

    /// Like [`Self::write`], for a request that may be abandoned.
    pub(super) fn write_for(
        self: &Arc<Self>,
        file: &OpenFile,
        offset: u64,
        data: &[u8],
        options: WriteOptions,
        ticket: Ticket,
        reply: impl WriteReply,
    ) {
        if data.is_empty() {
            return reply(Ok(0));
        }
        let inode = &file.inode;
        let mut request = self.describe(file, offset, data, options);
        let data =
            if matches!(request.origin, Origin::AttachmentZeroes(_)) { WriteData::Zeroes(data.len()) } else { WriteData::Request(data) };
        if request.origin.is_mapped_pages() {
            let reply: BoxedReply = Box::new(self.count_pages(u64::from(request.len), reply));
            return self.record_and_start(inode, PendingWrite { request, data, ticket, reply });
        }
        if !request.origin.allows_concurrent_writers() {
            inode.turns.note_write();
        }
        if request.origin.is_attached() {
            let reply = self.reply_for_guest(inode, &request, reply);
            return self.record_and_start(inode, PendingWrite { request, data, ticket, reply });
        }
        let may_write_through = request.origin.is_direct() && request.alignment.has_sectors() && !request.is_sync();
        if may_write_through && inode.flush_pattern.has_recent_flush() {
            let (writes_through, reply) = inode.flush_pattern.count_write(reply);
            if writes_through {
                request.persistence = Persistence::WriteThrough;
            }
            return self.record_and_start(inode, PendingWrite { request, data, ticket, reply });
        }
        self.record_and_start(inode, PendingWrite { request, data, ticket, reply });
    }

    /// Combines the flags of a write with those of its handle and of the mount.
    fn describe(&self, file: &OpenFile, offset: u64, data: &[u8], options: WriteOptions) -> WriteRequest {
        let is_sync = file.how.sync || options.sync || self.is_synchronous.load(Ordering::Relaxed);
        let opened = match (file.how.direct, file.how.read) {
            (true, _) => Opened::Direct,
            (false, false) => Opened::WriteOnly,
            (false, true) => Opened::ReadWrite,
        };
        let buffering = if is_sync || file.how.direct || options.direct {
            Buffering::Never
        } else if file.has_flushed.load(Ordering::Relaxed) {
            Buffering::Appends
        } else {
            Buffering::AppendsAndHoles
        };
        let set_id_bits = if options.kill_priv { SetIdBits::Clear } else { SetIdBits::Keep };
        let handle = Handle { opened, buffering, set_id_bits, known_losses: file.write_losses };
        let origin = if options.is_writeback {
            Origin::MappedPages(opened)
        } else if file.inode.bypass.attachments.has_any() {
            Origin::Attachment(handle)
        } else {
            Origin::Application(handle)
        };
        let mut request = WriteRequest::new(origin, offset, data.len() as u32, self.lun_sector_bytes);
        if is_sync {
            request.persistence = Persistence::Sync;
        }
        if options.append.unwrap_or(file.how.append) && !options.is_writeback {
            request.alignment = Alignment::Append;
        }
        if origin.is_attached() && opened == Opened::Direct && request.alignment.overwrites_in_place() && is_zeroes(data) {
            request.origin = Origin::AttachmentZeroes(handle);
        }
        request
    }

    /// Overwrites parts of blocks with zeroes, all at the same time, and waits for them. The caller holds no lock.
    pub(super) fn write_zeroes_and_wait(self: &Arc<Self>, inode: &Arc<OpenInode>, parts: &[Range<u64>]) -> Result<(), FsError> {
        self.start_writes_and_wait(parts, |part, reply| {
            let len = (part.end - part.start) as u32;
            let origin = Origin::Discard { is_attached: inode.is_attached() };
            let request = WriteRequest::new(origin, part.start, len, self.lun_sector_bytes);
            self.record_and_start(inode, PendingWrite { request, data: WriteData::Zeroes(len as usize), ticket: Ticket::default(), reply });
        })
    }

    /// Starts all writes and returns the first error. Even then all of them have ended, so the caller may release its locks.
    pub(super) fn start_writes_and_wait<T>(
        &self,
        writes: impl IntoIterator<Item = T>,
        start: impl Fn(T, BoxedReply),
    ) -> Result<(), FsError> {
        let mut answers = Vec::new();
        for write in writes {
            let answer = Arc::new(Answer::default());
            answers.push(Arc::clone(&answer));
            start(write, Box::new(move |result| answer.give(result)));
        }
        self.poll_completions();
        let mut outcome = Ok(());
        for answer in answers {
            let result = answer.take(self.volume.threads());
            outcome = outcome.and(result.map(drop));
        }
        outcome
    }

    /// Buffers a write or starts it. With the mount option `resume`, it is also recorded in the ring, from which the next daemon can repeat it.
    fn record_and_start(self: &Arc<Self>, inode: &Arc<OpenInode>, write: PendingWrite<'_, impl WriteReply>) {
        let request = &write.request;
        let ticket = &write.ticket;
        if let Err(e) = ticket.check() {
            return (write.reply)(Err(e));
        }
        if let Some(buffered) = ticket.try_change(|| self.try_buffer(inode, request, write.data.bytes(), ticket), Option::is_some) {
            return self.reply_buffered(inode, buffered, write);
        }
        // An append is recorded when its offset is known, and an attached image is never resumed.
        if request.is_append() || request.origin.is_attached() {
            return self.start(inode, write);
        }
        let Some(mirror) = self.mirror.get() else { return self.start(inode, write) };
        let PendingWrite { request, data, ticket, reply } = write;
        let reply = self.record_write(mirror, inode, (&request, data.bytes()), reply);
        self.start(inode, PendingWrite { request, data, ticket, reply });
    }

    /// Repeats a write for a caller that holds EX until the reply.
    pub(super) fn write_borrowed(self: &Arc<Self>, inode: &Arc<OpenInode>, offset: u64, data: &[u8], reply: BoxedReply) {
        let request = WriteRequest::new(Origin::Redo, offset, data.len() as u32, self.lun_sector_bytes);
        let write = PendingWrite { request, data: WriteData::Request(data), ticket: Ticket::default(), reply };
        self.run_stage(inode, write, InodeAccess::Borrowed, Stage::NonBlocking);
    }

    /// Counts the bytes of a page write-back until its reply. Older kernels consider the pages clean before the reply, and there may be no
    /// process waiting for them, so this count is the only way for an unmount to know that they are in flight.
    fn count_pages(self: &Arc<Self>, len: u64, reply: impl WriteReply) -> impl WriteReply {
        self.pages.fetch_add(len, Ordering::AcqRel);
        let io = Arc::clone(self);
        move |result| {
            if result.is_err() && io.volume.is_ending() {
                io.lost_at_end.fetch_add(len, Ordering::AcqRel);
            }
            io.pages.fetch_sub(len, Ordering::AcqRel);
            reply(result);
        }
    }

    /// Performs a write on behalf of the daemon itself. It may block, but does not wait for space on the LUN. The caller holds EX.
    pub(super) fn write_internal(&self, inode: &Arc<OpenInode>, access: &InodeAccess, offset: u64, data: &[u8]) -> Result<u32, FsError> {
        if self.has_ended() {
            return Err(FsError::ended());
        }
        let request = WriteRequest::new(Origin::Daemon, offset, data.len() as u32, self.lun_sector_bytes);
        let attempt = Attempt { io: self, inode, access, request: &request, ticket: &Ticket::default(), stage: Stage::Worker };
        match attempt.run(data) {
            Ok(Progress::Written(len)) => Ok(len),
            Ok(Progress::Ready(..)) | Err(Halt::Wait(_)) => Err(FsError::WouldBlock),
            Err(Halt::Failed(error)) => Err(error),
        }
    }
}

#[cfg(test)]
mod plan_tests;
