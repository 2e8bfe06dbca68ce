//! Moves a write from attempt to attempt (`attempt.rs`) until an executor has it. [`route`] is the table of where a write waits.
//!
//! Invariant: a write that waits has a copy of its data and no thread. Of its locks, it keeps at most the inode lock.

use super::attempt::{Attempt, Executor, Halt, LockedRange, Obstacle, Progress};
use super::block_locks::Claim;
use super::payload::WriteData;
use super::pending::{BoxedReply, Guards, NoPages, PendingWrite, WriteReply};
use super::plan::Stage;
use super::request::WriteRequest;
use crate::error::FsError;
use crate::file::io::FileIo;
use crate::file::open::open_inode::OpenInode;
use crate::file::pages::InodeAccess;
use crate::volume::Ticket;
use luna_dlm::Mode;
use luna_lun::Parts;
use luna_sys::lane;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// Where a write goes after an attempt that has met an obstacle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Route {
    /// It releases the inode lock, and tries again on this thread if this host has EX, or else on a worker.
    TakeEx,
    /// It continues on a worker, and keeps the inode lock. The attempt may have written some of the data. Without the lock, another host could
    /// write to that range in between, and the retry would overwrite the newer data.
    WorkerWithLock,
    /// It releases the inode lock, requests EX, and continues on a worker. Only mapped pages and repeated writes keep their lock, which is EX.
    WorkerWithEx,
    /// It waits with the inode lock, which the other write holds too, until that write releases the block.
    BehindOtherWrite,
    /// It waits without a lock, and starts from the beginning when the lease has been renewed.
    UntilLease,
    /// It is retried periodically. Meanwhile it blocks neither other hosts nor changes to the extents (see [`InodeAccess::for_wait`]).
    UntilSpace,
}

fn route(obstacle: Obstacle, stage: Stage) -> Route {
    match (obstacle, stage) {
        (Obstacle::Block, _) => Route::BehindOtherWrite,
        (Obstacle::Lease, _) => Route::UntilLease,
        (Obstacle::Stage | Obstacle::Space, Stage::First) => Route::TakeEx,
        (Obstacle::Stage | Obstacle::Space, Stage::NonBlocking | Stage::QuickLun) => Route::WorkerWithLock,
        (Obstacle::Stage, Stage::Worker) => Route::WorkerWithEx,
        (Obstacle::Space, Stage::Worker) => Route::UntilSpace,
    }
}

impl FileIo {
    /// Makes the first attempt. An overwrite gets [`Stage::First`] if this host already has the weakest lock that it needs.
    pub(super) fn start(self: &Arc<Self>, inode: &Arc<OpenInode>, write: PendingWrite<'_, impl WriteReply>) {
        let request = &write.request;
        if let Err(error) = write.ticket.check() {
            return (write.reply)(Err(error));
        }
        let mode = if request.origin.allows_concurrent_writers() { Mode::Cw } else { Mode::Ex };
        if request.alignment.overwrites_in_place()
            && let Some(access) = inode.try_access(mode, request.page_use())
        {
            return self.run_stage(inode, write, access, Stage::First);
        }
        self.continue_with_ex(inode, write);
    }

    /// Makes one attempt, and passes the write on according to its outcome.
    pub(super) fn run_stage(
        self: &Arc<Self>,
        inode: &Arc<OpenInode>,
        write: PendingWrite<'_, impl WriteReply>,
        access: InodeAccess,
        stage: Stage,
    ) {
        let attempt = Attempt { io: self, inode, access: &access, request: &write.request, ticket: &write.ticket, stage };
        let data = write.data.bytes();
        let outcome = if stage == Stage::QuickLun { lane::briefly(|| attempt.run(data)) } else { attempt.run(data) };
        let obstacle = match outcome {
            Ok(Progress::Written(len)) => return (write.reply)(Ok(len)),
            Ok(Progress::Ready(executor, no_pages, range)) => {
                self.hand_over(inode, write, executor, access, no_pages, range);
                if stage == Stage::Worker {
                    self.poll_completions();
                }
                return;
            }
            Err(Halt::Wait(obstacle)) => obstacle,
            // The LUN has stopped being quick before the mapping was read.
            Err(Halt::Failed(FsError::WouldBlock)) if stage == Stage::QuickLun => Obstacle::Stage,
            Err(Halt::Failed(error)) if self.volume.may_wait_for_space(&error) => Obstacle::Space,
            Err(Halt::Failed(error)) => return (write.reply)(Err(error)),
        };
        match route(obstacle, stage) {
            Route::TakeEx => {
                drop(access);
                self.continue_with_ex(inode, write);
            }
            Route::WorkerWithLock => self.continue_on_worker(inode, write, Mode::Ex, Some(access)),
            Route::WorkerWithEx => {
                let kept = access.for_wait();
                drop(access);
                self.continue_on_worker(inode, write, Mode::Ex, kept);
            }
            Route::BehindOtherWrite => self.continue_when_unblocked(inode, write, access),
            Route::UntilLease => {
                drop(access);
                self.continue_when_resumed(inode, write);
            }
            Route::UntilSpace => self.continue_when_space(inode, write, access.for_wait()),
        }
    }

    /// Gives a write and its locks to an asynchronous executor, which keeps them until the reply.
    fn hand_over(
        self: &Arc<Self>,
        inode: &Arc<OpenInode>,
        mut write: PendingWrite<'_, impl WriteReply>,
        executor: Executor,
        access: InodeAccess,
        no_pages: NoPages,
        range: LockedRange,
    ) {
        debug_assert!(!write.ticket.may_be_abandoned(), "a write must be pinned before it changes anything");
        // The LUN's queue copies the data too, so a write that needs no copy here counts against the limit as well.
        let counts_as_copy = match executor {
            Executor::AllocatingWrite => true,
            Executor::Submit => write.request.origin.is_attached(),
            Executor::SkipHoles => false,
        };
        let mut admission = write.data.take_admission();
        if admission.is_none() && counts_as_copy {
            admission = self.admit_write(write.request.len as usize);
        }
        let LockedRange { blocks, io_guard, mapping } = range;
        let (write, data) = write.lock(Guards { no_pages, access, blocks, io_guard, admission });
        match executor {
            Executor::Submit => self.submit_overwrite(inode, (write, data), &mapping),
            Executor::AllocatingWrite => self.start_padded_write(inode, (write, data), mapping.runs()),
            Executor::SkipHoles => self.write_zeroes_over_data(inode, write, &mapping),
        }
    }

    fn continue_with_ex(self: &Arc<Self>, inode: &Arc<OpenInode>, write: PendingWrite<'_, impl WriteReply>) {
        let request = write.request;
        match inode.try_access(Mode::Ex, request.page_use()) {
            Some(access) if self.may_block(request.durability()) => self.run_stage(inode, write, access, Stage::QuickLun),
            Some(access) => self.run_stage(inode, write, access, Stage::NonBlocking),
            None => {
                // The mapping is unknown without a lock. If this turns out to be an overwrite, it need not take the lock from other writers.
                let may_be_overwrite = request.origin.is_direct() && request.alignment.overwrites_in_place();
                self.continue_on_worker(inode, write, if may_be_overwrite { Mode::Cw } else { Mode::Ex }, None);
            }
        }
    }

    fn continue_when_unblocked(self: &Arc<Self>, inode: &Arc<OpenInode>, write: PendingWrite<'_, impl WriteReply>, access: InodeAccess) {
        let io = Arc::clone(self);
        let job_inode = Arc::clone(inode);
        let claim = Claim::of(&write.request);
        let PendingWrite { request, data, ticket, reply } = write.with_copy(&self.copies, |_| None);
        let write = PendingWrite { request, data, ticket, reply: Box::new(reply) as BoxedReply };
        let pool = Arc::clone(&self.pool);
        inode.block_locks.when_released(&claim, Box::new(move || pool.spawn_disk(move || io.retry_unblocked(&job_inode, write, access))));
    }

    fn retry_unblocked(self: &Arc<Self>, inode: &Arc<OpenInode>, write: PendingWrite<'_, BoxedReply>, access: InodeAccess) {
        if self.has_ended() {
            return (write.reply)(Err(FsError::ended()));
        }
        self.run_stage(inode, write, access, Stage::NonBlocking);
        self.poll_completions();
    }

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
    pub(super) fn continue_on_worker(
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
        // A write that waits for another host must not hold back the writes of this one.
        let write = write.with_copy(&self.copies, |len| if access.is_some() { self.admit_write(len) } else { None });
        let job = move |access: Result<InodeAccess, FsError>| match access {
            Ok(_) if needs_lock && io.has_ended() => (write.reply)(Err(FsError::ended())),
            Ok(access) if io.has_stuck_appends(&job_inode) => io.continue_when_space(&job_inode, write, access.for_wait()),
            Ok(access) => io.run_stage(&job_inode, write, access, Stage::Worker),
            Err(error) => (write.reply)(Err(error)),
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

    fn continue_when_space(self: &Arc<Self>, inode: &Arc<OpenInode>, write: PendingWrite<'_, impl WriteReply>, kept: Option<InodeAccess>) {
        let io = Arc::clone(self);
        let inode = Arc::clone(inode);
        let write = write.with_copy(&self.copies, |_| None);
        self.when_space(move || {
            if io.has_ended() { (write.reply)(Err(FsError::ended())) } else { io.continue_on_worker(&inode, write, Mode::Ex, kept) }
        });
    }

    /// Writes the parts of `request` for which the LUN had no space, one at a time, and then replies with the full length.
    pub(super) fn write_rest(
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
            Err(error) => reply(Err(error)),
        };
        let part = request.part(request.offset + start as u64, data.len() as u32);
        let write = PendingWrite { request: part, data: WriteData::Request(&data), ticket: Ticket::default(), reply: next };
        self.continue_when_space(inode, write, kept);
    }
}
