//! One attempt at a write, by a thread that has the inode lock: it takes the remaining locks, plans the write, and runs a blocking executor.
//!
//! An attempt never moves a write to another thread. It makes [`Progress`], or names its [`Obstacle`] to the dispatcher (`dispatch.rs`).

use super::block_locks::{BlockGuard, Claim};
use super::exclusive::Steps;
use super::pending::NoPages;
use super::plan::{Known, Plan, Stage, plan};
use super::request::{Batching, SECTOR, WriteRequest};
use crate::error::FsError;
use crate::file::io::FileIo;
use crate::file::open::io_lock::SharedGuard;
use crate::file::open::mapping::FileMapping;
use crate::file::open::open_inode::OpenInode;
use crate::file::pages::InodeAccess;
use crate::metadata::rule::Rule;
use crate::volume::{Ticket, Wait};
use luna_dlm::Mode;
use luna_format::inode::BODY_BYTES;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// What an attempt has achieved.
pub(super) enum Progress {
    /// A blocking executor has written this many bytes.
    Written(u32),
    /// The write can be handed to an asynchronous executor, together with these guards.
    Ready(Executor, NoPages, LockedRange),
}

/// The executors that send the reply from a completion. They run the plans of the same names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Executor {
    Submit,
    AllocatingWrite,
    SkipHoles,
}

/// Why an attempt has stopped.
pub(super) enum Halt {
    Wait(Obstacle),
    Failed(FsError),
}

/// Why a write must wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// It needs the inode lock in EX, or a thread that may block.
    Stage,
    /// Another write holds the lock of one of its blocks. This write has changed nothing.
    Block,
    /// The lease of this host has expired (`lease.rs`). This write has changed nothing.
    Lease,
    /// The LUN is full, or the space of deleted files is still being freed.
    Space,
}

impl From<FsError> for Halt {
    fn from(error: FsError) -> Self {
        Self::Failed(error)
    }
}

impl From<Obstacle> for Halt {
    fn from(obstacle: Obstacle) -> Self {
        Self::Wait(obstacle)
    }
}

/// The range of a write under the shared I/O lock.
pub(super) struct LockedRange {
    /// Most overwrites need no locks of blocks.
    pub(super) blocks: Option<BlockGuard>,
    pub(super) io_guard: SharedGuard,
    pub(super) mapping: FileMapping,
}

/// The context of an attempt.
pub(super) struct Attempt<'a> {
    pub(super) io: &'a FileIo,
    pub(super) inode: &'a Arc<OpenInode>,
    pub(super) access: &'a InodeAccess,
    pub(super) request: &'a WriteRequest,
    pub(super) ticket: &'a Ticket,
    pub(super) stage: Stage,
}

impl Attempt<'_> {
    pub(super) fn run(&self, data: &[u8]) -> Result<Progress, Halt> {
        let Self { io, inode, access, request, ticket, stage } = *self;
        io.volume.check_active()?;
        ticket.check()?;
        self.require_writer_epoch()?;
        let (no_pages, had_pages) = match NoPages::try_take(&inode.pages, request) {
            Some(no_pages) => (no_pages, false),
            None if self.can_do_anything() => (NoPages(Some(inode.pages.direct_write())), true),
            None => return Err(Obstacle::Stage.into()),
        };
        let locked = self.lock_range_if_aligned()?;
        // Taking the I/O lock has written the append buffer, which may have failed.
        inode.write_losses.check(request.origin.known_losses())?;
        let mapping = locked.as_ref().map(|range| &range.mapping);
        let needs_journal = &|| request.is_sync() && io.last_change_to_sync(inode).is_some();
        let plan = plan(request, &Known { stage, mode: access.mode(), had_pages, mapping, needs_journal });
        self.begin_changes(plan)?;
        self.count(plan);
        self.execute(plan, no_pages, locked, data)
    }

    fn wait(&self) -> Wait {
        if self.stage == Stage::Worker { Wait::Yes } else { Wait::No }
    }

    /// Whether the attempt has both EX and a thread that may wait for anything.
    fn can_do_anything(&self) -> bool {
        self.stage == Stage::Worker && self.access.mode() == Mode::Ex
    }

    /// The inode must record that this host writes to it, so that a failed host can tell whether it may resume its own handles.
    fn require_writer_epoch(&self) -> Result<(), Halt> {
        if self.io.is_marked_for_write(self.inode) {
            return Ok(());
        }
        let has_marked = self.stage == Stage::Worker && self.io.mark_under(self.inode, self.access, Wait::Yes)?;
        if has_marked { Ok(()) } else { Err(Obstacle::Stage.into()) }
    }

    /// `None` for a write that will take the exclusive I/O lock instead.
    fn lock_range_if_aligned(&self) -> Result<Option<LockedRange>, Halt> {
        if !self.request.alignment.has_sectors() {
            return Ok(None);
        }
        match self.lock_range() {
            // The caller of such a write may be waiting for the result, so the write cannot be put aside.
            Err(Halt::Wait(Obstacle::Block)) if self.request.batching == Batching::Alone && self.can_do_anything() => Ok(None),
            locked => locked.map(Some),
        }
    }

    /// Takes the shared I/O lock and the locks of the blocks, and then reads the mapping.
    fn lock_range(&self) -> Result<LockedRange, Halt> {
        let Self { io, inode, access, request, stage, .. } = *self;
        let io_guard = io.lock_shared_with(inode, self.wait()).ok_or(Obstacle::Stage)?;
        let may_remap = stage != Stage::First && access.mode() == Mode::Ex;
        let may_be_padded = may_remap || io.lun_sector_bytes > SECTOR;
        let mut blocks = None;
        if may_be_padded && !io.disabled.contains(Rule::LockPartialBlocks) {
            blocks = Some(inode.block_locks.try_lock(Claim::of(request)).ok_or(Obstacle::Block)?);
        }
        let (first, end) = request.blocks();
        inode.write_tracker.note_write(first..end);
        let mapping = match stage {
            Stage::QuickLun | Stage::Worker => Some(io.map_range(inode, access, first, end)?),
            Stage::First | Stage::NonBlocking => FileIo::cached_mapping(inode, first, end),
        };
        if inode.block_locks.has_unjournaled(first..end) && !io.disabled.contains(Rule::AwaitOverwrittenMapping) {
            inode.await_last_change();
        }
        Ok(LockedRange { blocks, io_guard, mapping: mapping.ok_or(Obstacle::Stage)? })
    }

    /// The last steps before a write changes anything: it is pinned, and an attached image gets its new modification time.
    fn begin_changes(&self, plan: Plan) -> Result<(), Halt> {
        let is_attached = self.request.origin.is_attached();
        if plan != Plan::Later && self.must_wait_for_lease() {
            return Err(Obstacle::Lease.into());
        }
        // An exclusive write must still wait for the I/O lock, and is pinned then.
        if is_attached || !matches!(plan, Plan::Later | Plan::Exclusive) {
            self.ticket.pin()?;
        }
        let changes_data = !matches!(plan, Plan::SkipHoles | Plan::Later);
        if is_attached && changes_data && self.inode.bypass.has_old_mtime.load(Ordering::Acquire) {
            if !self.can_do_anything() {
                return Err(Obstacle::Stage.into());
            }
            self.io.store_first_mtime(self.inode, self.access)?;
        }
        Ok(())
    }

    /// Whether a write would be submitted only to wait at the lease gate. A write to a small file needs no LUN, and a write to an attached image
    /// comes from a kernel thread, which cannot be killed.
    fn must_wait_for_lease(&self) -> bool {
        self.ticket.may_be_abandoned() && !self.request.origin.is_attached() && self.io.is_paused() && !self.stays_in_inode()
    }

    fn stays_in_inode(&self) -> bool {
        let cache = self.inode.cache.read();
        let offset = if self.request.is_append() { cache.size } else { self.request.offset };
        let fits = offset.saturating_add(u64::from(self.request.len)) <= BODY_BYTES as u64;
        cache.loaded && cache.is_inline && fits && !self.request.is_sync()
    }

    fn count(&self, plan: Plan) {
        match plan {
            Plan::Submit | Plan::Later => {}
            Plan::SkipHoles => _ = self.inode.bypass.sparse_writes.fetch_add(1, Ordering::Relaxed),
            Plan::Overwrite => _ = self.io.counters.slow.fetch_add(1, Ordering::Relaxed),
            Plan::PunchInherited | Plan::AllocatingWrite | Plan::FillHoles | Plan::Exclusive => {
                self.io.counters.slow.fetch_add(1, Ordering::Relaxed);
                self.inode.bypass.changes.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    fn execute(&self, plan: Plan, no_pages: NoPages, locked: Option<LockedRange>, data: &[u8]) -> Result<Progress, Halt> {
        let Self { io, inode, access, request, ticket, .. } = *self;
        let steps = Steps { io, inode, access, request, wait: self.wait() };
        let written = match (plan, locked) {
            (Plan::Submit, Some(range)) => return Ok(Progress::Ready(Executor::Submit, no_pages, range)),
            (Plan::AllocatingWrite, Some(range)) => return Ok(Progress::Ready(Executor::AllocatingWrite, no_pages, range)),
            (Plan::SkipHoles, Some(range)) => return Ok(Progress::Ready(Executor::SkipHoles, no_pages, range)),
            (Plan::PunchInherited, Some(range)) => {
                let mapping = io.punch_inherited(inode, access, request, &range.mapping)?;
                return Ok(Progress::Ready(Executor::SkipHoles, no_pages, LockedRange { mapping, ..range }));
            }
            (Plan::Overwrite, Some(range)) => io.overwrite(inode, request, &range.mapping, data)?,
            (Plan::FillHoles, Some(range)) => steps.fill_holes(range.mapping.size, data)?.ok_or(Obstacle::Stage)?,
            (Plan::Exclusive, locked) => {
                drop(locked);
                steps.write_exclusive(data, ticket)?.ok_or(Obstacle::Stage)?
            }
            (plan, _) => {
                debug_assert_eq!(plan, Plan::Later, "every other plan is made from a mapping");
                return Err(Obstacle::Stage.into());
            }
        };
        Ok(Progress::Written(written))
    }
}
