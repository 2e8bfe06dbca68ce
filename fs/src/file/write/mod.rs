//! The write path. `plan.rs` classifies a request, and each kind of write has an executor: `buffer.rs`, `overwrite.rs`, `allocating.rs`
//! (after `log_ahead.rs` and `partial.rs`), `zeroes.rs` or `exclusive.rs`. This file moves a write from stage to stage until an executor can run.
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
pub(super) mod append_buffer;
pub(super) mod appends;
pub(super) mod block_locks;
mod buffer;
pub(super) mod copy_pool;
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
pub(super) mod write_gate;
pub(super) mod write_through;
mod zeroes;

use crate::error::FsError;
use crate::file::OpenFile;
use crate::file::io::FileIo;
use crate::file::open::io_lock::SharedGuard;
use crate::file::open::mapping::FileMapping;
use crate::file::open::open_inode::OpenInode;
use crate::file::pages::InodeAccess;
use crate::file::write::payload::{WriteData, is_zeroes};
use crate::metadata::rule::Rule;
use crate::volume::{Ticket, Wait};
use block_locks::{BlockGuard, Claim};
use exclusive::Steps;
use luna_dlm::{Answer, Mode};
use luna_format::BLOCK_U64;
use luna_format::inode::BODY_BYTES;
use luna_lun::Parts;
use luna_sys::lane;
use pending::{BoxedReply, Guards, NoPages, PendingWrite, WriteReply};
use plan::{Known, Plan, Stage, plan};
use request::{SECTOR, WriteOptions, WriteRequest};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// The outcome of one attempt at a write.
enum Attempt {
    /// The number of bytes written, or `None` if the next stage must retry the write.
    Ended(Option<u32>),
    /// The write can be submitted. The executor of [`Plan::Submit`], [`Plan::AllocatingWrite`] or [`Plan::SkipHoles`] takes these guards.
    Ready(Plan, NoPages, LockedRange),
    /// The write has changed nothing, and must wait for another one with which it shares a block.
    Blocked,
    /// The write has changed nothing, and must wait for the lease (`lease.rs`).
    Paused,
}

/// The range of a write under the shared I/O lock.
struct LockedRange {
    blocks: Option<BlockGuard>,
    io_guard: SharedGuard,
    mapping: FileMapping,
}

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
        let WriteOptions { is_writeback, kill_priv, .. } = options;
        let flags = file.how;
        let len = data.len() as u32;
        let append = options.append.unwrap_or(flags.append) && !is_writeback;
        let sync = flags.sync || options.sync || self.is_synchronous.load(Ordering::Relaxed);
        let allows_concurrent_writers = !is_writeback && (flags.direct || !flags.read);
        let is_attached = !is_writeback && file.inode.bypass.attachments.has_any();
        let mut request = WriteRequest {
            offset,
            len,
            known_losses: (!is_writeback).then_some(file.write_losses),
            append,
            sync,
            direct: flags.direct,
            is_direct_now: options.direct,
            is_from_flusher: file.has_flushed.load(Ordering::Relaxed),
            is_writeback,
            keeps_size: is_writeback,
            kill_priv,
            allows_concurrent_writers,
            is_attached,
            ..WriteRequest::default()
        };
        self.classify_alignment(&mut request);
        let is_sparse = is_attached && flags.direct && request.has_whole_sectors && is_zeroes(data);
        request.is_sparse = is_sparse;
        let data = if is_sparse { WriteData::Zeroes(data.len()) } else { WriteData::Request(data) };
        if is_writeback {
            let reply: BoxedReply = Box::new(self.count_pages(u64::from(len), reply));
            return self.record_and_start(&file.inode, PendingWrite { request, data, ticket, reply });
        }
        if !allows_concurrent_writers {
            file.inode.turns.note_write();
        }
        if request.is_attached {
            let reply = self.reply_for_guest(&file.inode, &request, reply);
            return self.record_and_start(&file.inode, PendingWrite { request, data, ticket, reply });
        }
        if file.inode.flush_pattern.has_recent_flush() && request.direct && request.is_sector_aligned && !sync {
            let (writes_through, reply) = file.inode.flush_pattern.count_write(reply);
            request.writes_through = writes_through;
            return self.record_and_start(&file.inode, PendingWrite { request, data, ticket, reply });
        }
        self.record_and_start(&file.inode, PendingWrite { request, data, ticket, reply });
    }

    /// Sets the flags that say which paths the alignment of a write allows.
    fn classify_alignment(&self, request: &mut WriteRequest) {
        let alignment_bits = request.offset | u64::from(request.len);
        if request.append || request.is_writeback || !alignment_bits.is_multiple_of(SECTOR) {
            return;
        }
        request.has_whole_sectors =
            alignment_bits.is_multiple_of(BLOCK_U64) || alignment_bits.is_multiple_of(u64::from(self.volume.disk.geometry().block_bytes));
        // With FUSE bypass, the kernel overwrites blocks without their locks.
        let can_complete_sectors = self.has_large_sectors && !request.is_attached;
        request.is_sector_aligned = request.has_whole_sectors || can_complete_sectors;
    }

    /// Overwrites parts of blocks with zeroes, all at the same time, and waits for them. The caller holds no lock.
    pub(super) fn write_zeroes_and_wait(self: &Arc<Self>, inode: &Arc<OpenInode>, parts: &[Range<u64>]) -> Result<(), FsError> {
        self.start_writes_and_wait(parts, |part, reply| {
            let len = (part.end - part.start) as u32;
            let mut request = WriteRequest {
                offset: part.start,
                len,
                direct: true,
                keeps_size: true,
                allows_concurrent_writers: true,
                is_attached: inode.is_attached(),
                ..WriteRequest::default()
            };
            self.classify_alignment(&mut request);
            let write = PendingWrite { request, data: WriteData::Zeroes(len as usize), ticket: Ticket::default(), reply };
            self.record_and_start(inode, write);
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
        let results: Vec<_> = answers.iter().map(|answer| answer.take(self.volume.threads())).collect();
        results.into_iter().try_for_each(|result| result.map(drop))
    }

    /// Buffers a write or starts it, and sees to its entries in the ring.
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
        let Some(mirror) = self.mirror.get().filter(|_| !request.append && !request.is_attached) else { return self.start(inode, write) };
        let PendingWrite { request, data, ticket, reply } = write;
        let reply = self.record_write(mirror, inode, (&request, data.bytes()), reply);
        self.start(inode, PendingWrite { request, data, ticket, reply });
    }

    /// Repeats a write for a caller that holds EX until the reply.
    pub(super) fn write_borrowed(self: &Arc<Self>, inode: &Arc<OpenInode>, offset: u64, data: &[u8], reply: BoxedReply) {
        let mut request = WriteRequest { offset, len: data.len() as u32, direct: true, is_redo: true, ..WriteRequest::default() };
        self.classify_alignment(&mut request);
        let write = PendingWrite { request, data: WriteData::Request(data), ticket: Ticket::default(), reply };
        self.run_stage(inode, write, InodeAccess::Borrowed, Stage::Queued);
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

    fn start(self: &Arc<Self>, inode: &Arc<OpenInode>, write: PendingWrite<'_, impl WriteReply>) {
        let request = &write.request;
        if let Err(e) = write.ticket.check() {
            return (write.reply)(Err(e));
        }
        let mode = if request.allows_concurrent_writers { Mode::Cw } else { Mode::Ex };
        match request.is_whole().then(|| inode.try_access(mode, request.page_use())).flatten() {
            Some(access) => self.run_stage(inode, write, access, Stage::Fast),
            None => self.continue_with_ex(inode, write),
        }
    }

    fn continue_with_ex(self: &Arc<Self>, inode: &Arc<OpenInode>, write: PendingWrite<'_, impl WriteReply>) {
        let request = write.request;
        let mode = if request.direct && request.is_whole() { Mode::Cw } else { Mode::Ex };
        match inode.try_access(Mode::Ex, request.page_use()) {
            Some(access) if self.may_block(request.durability()) => self.run_stage(inode, write, access, Stage::Quick),
            Some(access) => self.run_stage(inode, write, access, Stage::Queued),
            None => self.continue_on_worker(inode, write, mode, None),
        }
    }

    /// Completes a write, hands it to an asynchronous executor, or passes it to the next stage.
    fn run_stage(
        self: &Arc<Self>,
        inode: &Arc<OpenInode>,
        mut write: PendingWrite<'_, impl WriteReply>,
        access: InodeAccess,
        stage: Stage,
    ) {
        let attempt = || self.attempt(inode, &access, &write.request, write.data.bytes(), &write.ticket, stage);
        match (if stage == Stage::Quick { lane::briefly(attempt) } else { attempt() }, stage) {
            (Ok(Attempt::Ready(plan, no_pages, LockedRange { blocks, io_guard, mapping })), _) => {
                debug_assert!(!write.ticket.may_be_abandoned(), "a write must be pinned before it changes anything");
                // The LUN's queue copies the data too, so a write that needs no copy here counts as well.
                let is_limited = plan == Plan::AllocatingWrite || plan == Plan::Submit && write.request.is_attached;
                let admission = write.data.take_admission().or_else(|| is_limited.then(|| self.admit_write(write.request.len as usize))?);
                let (write, data) = write.lock(Guards { no_pages, access, blocks, io_guard, admission });
                match plan {
                    Plan::Submit => self.submit_overwrite(inode, (write, data), &mapping),
                    Plan::SkipHoles => self.write_zeroes_over_data(inode, write, &mapping),
                    _ => self.start_padded_write(inode, (write, data), mapping.runs()),
                }
                if stage == Stage::Worker {
                    self.poll_completions();
                }
            }
            (Ok(Attempt::Ended(Some(n))), _) => (write.reply)(Ok(n)),
            (Ok(Attempt::Blocked), _) => self.continue_when_unblocked(inode, write, access),
            (Ok(Attempt::Paused), _) => {
                drop(access);
                self.continue_when_resumed(inode, write);
            }
            // The LUN has stopped being quick before the mapping was read.
            (Err(FsError::WouldBlock), Stage::Quick) => self.continue_on_worker(inode, write, Mode::Ex, Some(access)),
            (Err(e), _) if !self.volume.may_wait_for_space(&e) => (write.reply)(Err(e)),
            (_, Stage::Fast) => {
                drop(access);
                self.continue_with_ex(inode, write);
            }
            // The write keeps the inode lock, because this attempt may have written some of the data. Without the lock, another host could
            // write to that range in between, and the retry would overwrite the newer data.
            (_, Stage::Queued | Stage::Quick) => self.continue_on_worker(inode, write, Mode::Ex, Some(access)),
            (Err(_), Stage::Worker) => self.continue_when_space(inode, write, access.for_wait()),
            (Ok(_), Stage::Worker) => {
                let kept = access.for_wait();
                drop(access);
                self.continue_on_worker(inode, write, Mode::Ex, kept);
            }
        }
    }

    /// Takes the remaining locks of a write and plans it. A synchronous executor runs here, on the calling thread.
    fn attempt(
        &self,
        inode: &Arc<OpenInode>,
        access: &InodeAccess,
        request: &WriteRequest,
        data: &[u8],
        ticket: &Ticket,
        stage: Stage,
    ) -> Result<Attempt, FsError> {
        const LATER: Result<Attempt, FsError> = Ok(Attempt::Ended(None));
        self.volume.check_active()?;
        ticket.check()?;
        let wait = if stage == Stage::Worker { Wait::Yes } else { Wait::No };
        if !(self.is_marked_for_write(inode) || wait == Wait::Yes && self.mark_under(inode, access, wait)?) {
            return LATER;
        }
        let mode = access.mode();
        let (no_pages, had_pages) = match NoPages::try_take(&inode.pages, request) {
            Some(no_pages) => (no_pages, false),
            None if wait == Wait::Yes && mode == Mode::Ex => (NoPages(Some(inode.pages.direct_write())), true),
            None => return LATER,
        };
        let mut locked = None;
        if request.is_whole() || request.is_sector_aligned {
            match self.lock_range(inode, access, request, stage)? {
                Ok(range) => locked = Some(range),
                // Its caller may be waiting for the result, so it waits for the exclusive I/O lock instead.
                Err(Attempt::Blocked) if request.unbatched && wait == Wait::Yes && mode == Mode::Ex => {}
                Err(outcome) => return Ok(outcome),
            }
        }
        // Taking the I/O lock has written the buffer, which may have failed.
        inode.write_losses.check(request.known_losses)?;
        let needs_journal = &|| request.sync && self.last_change_to_sync(inode).is_some();
        let plan = plan(request, &Known { stage, mode, had_pages, mapping: locked.as_ref().map(|range| &range.mapping), needs_journal });
        if plan != Plan::Later && self.must_wait_for_lease(inode, request, ticket) {
            return Ok(Attempt::Paused);
        }
        // An exclusive write must still wait for the I/O lock.
        if request.is_attached || !matches!(plan, Plan::Later | Plan::Exclusive) {
            ticket.pin()?;
        }
        if request.is_attached && !matches!(plan, Plan::SkipHoles | Plan::Later) && inode.bypass.has_old_mtime.load(Ordering::Acquire) {
            if stage != Stage::Worker || mode != Mode::Ex {
                return LATER;
            }
            self.store_first_mtime(inode, access)?;
        }
        if plan == Plan::SkipHoles {
            inode.bypass.sparse_writes.fetch_add(1, Ordering::Relaxed);
        } else if !matches!(plan, Plan::Submit | Plan::Later) {
            self.counters.slow.fetch_add(1, Ordering::Relaxed);
            inode.bypass.changes.fetch_add(u64::from(plan != Plan::Overwrite), Ordering::Relaxed);
        }
        let steps = Steps { io: self, inode, access, request, wait };
        let written = match (plan, locked) {
            (Plan::Submit | Plan::AllocatingWrite | Plan::SkipHoles, Some(range)) => return Ok(Attempt::Ready(plan, no_pages, range)),
            (Plan::PunchInherited, Some(range)) => {
                let mapping = self.punch_inherited(inode, access, request, &range.mapping)?;
                return Ok(Attempt::Ready(Plan::SkipHoles, no_pages, LockedRange { mapping, ..range }));
            }
            (Plan::Overwrite, Some(range)) => Some(self.overwrite(inode, request, &range.mapping, data)?),
            (Plan::FillHoles, Some(range)) => steps.fill_holes(range.mapping.size, data)?,
            (Plan::Exclusive, locked) => {
                drop(locked);
                steps.write_exclusive(data, ticket)?
            }
            _ => None,
        };
        Ok(Attempt::Ended(written))
    }

    /// Takes the shared I/O lock and the locks of the blocks, and then reads the mapping. The inner error says why the attempt has ended.
    fn lock_range(
        &self,
        inode: &Arc<OpenInode>,
        access: &InodeAccess,
        request: &WriteRequest,
        stage: Stage,
    ) -> Result<Result<LockedRange, Attempt>, FsError> {
        let wait = if stage == Stage::Worker { Wait::Yes } else { Wait::No };
        let Some(io_guard) = self.lock_shared_with(inode, wait) else { return Ok(Err(Attempt::Ended(None))) };
        let may_remap = stage != Stage::Fast && access.mode() == Mode::Ex;
        let mut blocks = None;
        if (may_remap || self.has_large_sectors) && !self.disabled.contains(Rule::LockPartialBlocks) {
            blocks = inode.block_locks.try_lock(Claim::of(request));
            if blocks.is_none() {
                return Ok(Err(Attempt::Blocked));
            }
        }
        let (first, last) = request.blocks();
        inode.write_tracker.note_write(first..last);
        let mapping = match stage {
            Stage::Quick | Stage::Worker => Some(self.map_range(inode, access, first, last)?),
            Stage::Fast | Stage::Queued => Self::cached_mapping(inode, first, last),
        };
        if inode.block_locks.has_unjournaled(first..last) && !self.disabled.contains(Rule::AwaitOverwrittenMapping) {
            inode.await_last_change();
        }
        Ok(mapping.map(|mapping| LockedRange { blocks, io_guard, mapping }).ok_or(Attempt::Ended(None)))
    }

    /// Retries a write after the one with which it shares a block. It keeps the inode lock, which that write holds too.
    fn continue_when_unblocked(self: &Arc<Self>, inode: &Arc<OpenInode>, write: PendingWrite<'_, impl WriteReply>, access: InodeAccess) {
        let io = Arc::clone(self);
        let job_inode = Arc::clone(inode);
        let claim = Claim::of(&write.request);
        let PendingWrite { request, data, ticket, reply } = write.with_copy(&self.copies, |_| None);
        let write = PendingWrite { request, data, ticket, reply: Box::new(reply) as BoxedReply };
        let retry = move || {
            Arc::clone(&io.pool).spawn_disk(move || {
                if io.has_ended() {
                    return (write.reply)(Err(FsError::ended()));
                }
                io.run_stage(&job_inode, write, access, Stage::Queued);
                io.poll_completions();
            });
        };
        inode.block_locks.when_released(&claim, Box::new(retry));
    }

    /// Whether a write would be submitted only to wait at the lease gate. A write to a small file needs no LUN, and a write to an attached image
    /// comes from a kernel thread, which cannot be killed.
    fn must_wait_for_lease(&self, inode: &OpenInode, request: &WriteRequest, ticket: &Ticket) -> bool {
        let stays_inline = || {
            let cache = inode.cache.read();
            let offset = if request.append { cache.size } else { request.offset };
            cache.loaded && cache.is_inline && !request.sync && offset.saturating_add(u64::from(request.len)) <= BODY_BYTES as u64
        };
        ticket.may_be_abandoned() && !request.is_attached && self.is_paused() && !stays_inline()
    }

    /// Restarts a write when the lease has been renewed.
    #[cold]
    fn continue_when_resumed(self: &Arc<Self>, inode: &Arc<OpenInode>, mut write: PendingWrite<'_, impl WriteReply>) {
        let io = Arc::clone(self);
        let inode = Arc::clone(inode);
        drop(write.data.take_admission());
        let write = write.with_copy(&self.copies, |_| None);
        self.when_resumed(Box::new(move || if io.has_ended() { (write.reply)(Err(FsError::ended())) } else { io.start(&inode, write) }));
    }

    /// Retries a write on a worker thread. `kept` is the inode lock if the write already holds it; otherwise the lock is requested in `mode`.
    /// If the lock is granted only after the unmount, the write fails (see [`Self::has_ended`]).
    fn continue_on_worker(
        self: &Arc<Self>,
        inode: &Arc<OpenInode>,
        write: PendingWrite<'_, impl WriteReply>,
        mode: Mode,
        kept: Option<InodeAccess>,
    ) {
        let io = Arc::clone(self);
        let job_inode = Arc::clone(inode);
        let needs_lock = kept.is_none();
        let page_use = write.request.page_use();
        let access = kept.or_else(|| inode.try_access(mode, page_use));
        let write = write.with_copy(&self.copies, |len| access.as_ref().and_then(|_| self.admit_write(len)));
        let job = move |access: Result<InodeAccess, FsError>| match access {
            Ok(_) if needs_lock && io.has_ended() => (write.reply)(Err(FsError::ended())),
            Ok(access) if io.has_stuck_appends(&job_inode) => io.continue_when_space(&job_inode, write, access.for_wait()),
            Ok(access) => io.run_stage(&job_inode, write, access, Stage::Worker),
            Err(e) => (write.reply)(Err(e)),
        };
        if let Some(access) = access {
            return self.pool.spawn_disk(move || job(Ok(access)));
        }
        self.counters.parked.fetch_add(1, Ordering::Relaxed);
        let volume = Arc::clone(&self.volume);
        let parked_at = Instant::now();
        inode.park(&self.pool, mode, page_use, move |access| {
            volume.waits.lock.note(parked_at.elapsed());
            job(access);
        });
    }

    /// Retries a write for which the LUN had no space, until it succeeds or the volume is unmounted. While it waits, the write holds no lock
    /// other than `kept` (see [`InodeAccess::for_wait`]), so that it blocks neither other hosts nor changes to the extents.
    fn continue_when_space(self: &Arc<Self>, inode: &Arc<OpenInode>, write: PendingWrite<'_, impl WriteReply>, kept: Option<InodeAccess>) {
        let io = Arc::clone(self);
        let inode = Arc::clone(inode);
        let write = write.with_copy(&self.copies, |_| None);
        self.when_space(move || {
            if io.has_ended() { (write.reply)(Err(FsError::ended())) } else { io.continue_on_worker(&inode, write, Mode::Ex, kept) }
        });
    }

    /// Writes the parts of `request` for which the LUN had no space, one at a time, and then replies with the full length.
    fn write_rest(
        self: &Arc<Self>,
        inode: &Arc<OpenInode>,
        kept: Option<InodeAccess>,
        request: WriteRequest,
        mut rest: Parts,
        reply: BoxedReply,
    ) {
        let Some((start, data)) = rest.pop() else { return reply(Ok(request.len)) };
        let io = Arc::clone(self);
        let job_inode = Arc::clone(inode);
        let next_kept = kept.as_ref().and_then(InodeAccess::for_wait);
        let next = move |result: Result<u32, FsError>| match result {
            Ok(_) => io.write_rest(&job_inode, next_kept, request, rest, reply),
            Err(e) => reply(Err(e)),
        };
        let request = WriteRequest { offset: request.offset + start as u64, len: data.len() as u32, ..request };
        let write = PendingWrite { request, data: WriteData::Request(&data), ticket: Ticket::default(), reply: next };
        self.continue_when_space(inode, write, kept);
    }

    /// Performs a write on behalf of the daemon itself. It may block, but does not wait for space on the LUN. The caller holds EX.
    pub(super) fn write_internal(&self, inode: &Arc<OpenInode>, access: &InodeAccess, offset: u64, data: &[u8]) -> Result<u32, FsError> {
        if self.has_ended() {
            return Err(FsError::ended());
        }
        let request = WriteRequest { offset, len: data.len() as u32, unbatched: true, ..WriteRequest::default() };
        match self.attempt(inode, access, &request, data, &Ticket::default(), Stage::Worker)? {
            Attempt::Ended(Some(n)) => Ok(n),
            _ => Err(FsError::WouldBlock),
        }
    }
}

#[cfg(test)]
mod plan_tests;
