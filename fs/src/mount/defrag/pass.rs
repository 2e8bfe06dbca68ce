//! Automatic defragmentation: a daily pass over each image in which copy-on-write has displaced blocks.
//!
//! A pass stores nothing. It begins at an arbitrary window, and ends when it has seen all of them or has used up its budget.
//!
//! Invariants:
//! - The space that a pass costs is in proportion to what the guest has changed. An idle linked clone is never unshared from its template.
//! - It never waits for another host while it holds the lock of the image. It requests what it lacks, releases the image, and tries again.
//! - An error during the pass becomes an event, unless it only means that the pass should not run now (`is_routine`).

use super::{DefragStep, Defragmenter, UNREADABLE, WINDOW_BYTES};
use crate::error::FsError;
use crate::file::defrag::fragmentation::{Survey, survey};
use crate::file::defrag::relocate::{MAX_WINDOWS_PER_STEP, Relocated, Relocation};
use crate::file::defrag::relocation_state::WINDOW_BLOCKS;
use crate::file::open::open_inode::OpenInode;
use crate::metadata::{inode, version};
use crate::volume::Wait;
use luna_dlm::Mode;
use luna_format::pressure::MIN_FREE_PERCENT_FOR_BACKGROUND_DEFRAG;
use luna_format::{BLOCK_U64, Ino};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A pass copies at most this many shared blocks for each block that the guest has changed.
const MAX_SHARED_PER_CHANGED: u64 = 2;
/// After a step during which applications did I/O, the pass pauses for this many times as long as the step took.
const PAUSE_FACTOR: u32 = 4;
/// The longest of these pauses, because an unmount waits for it.
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// The pause grows by this much with each attempt on the same window.
const RETRY_PAUSE: Duration = Duration::from_millis(2);
/// A window is skipped after this many attempts.
const MAX_ATTEMPTS_PER_WINDOW: u32 = 16;
/// The pass is interrupted after this many attempts in a row without progress.
const MAX_STALLS: u32 = 3 * MAX_ATTEMPTS_PER_WINDOW;
/// An attached image gets no pauses and has no direct mapping during its pass, so that is interrupted after this many steps.
const MAX_ATTACHED_STEPS: u32 = 512;
const SURVEYS_PER_BATCH: usize = 8;
/// A pass that was interrupted is repeated after the interval divided by this.
const RETRY_DIVISOR: u32 = 24;

/// The progress of one pass.
struct Pass<'a> {
    inode: &'a Arc<OpenInode>,
    /// The backlog of the host, which includes `blocks_left`.
    backlog: &'a AtomicU64,
    blocks_left: u64,
    shared_blocks_left: u64,
    window: u64,
    stalls: u32,
    /// The steps that have moved data while the image was attached.
    attached_steps: u32,
    result: DefragStep,
}

impl Pass<'_> {
    fn record(&mut self, done: &Relocated) {
        let spent = done.blocks.min(self.blocks_left);
        self.blocks_left -= spent;
        self.backlog.fetch_sub(spent, Ordering::Relaxed);
        self.shared_blocks_left = self.shared_blocks_left.saturating_sub(done.shared_blocks);
        self.stalls = if done.windows == 0 { self.stalls + 1 } else { 0 };
        self.attached_steps += u32::from(done.blocks > 0 && self.inode.is_attached());
        self.result.moved_bytes += done.blocks * BLOCK_U64;
        self.result.unreadable = self.result.unreadable.or(done.unreadable.map(|window| window * WINDOW_BYTES));
    }

    fn is_over(&self) -> bool {
        self.blocks_left == 0 || self.result.next.is_some()
    }
}

/// Whether an error only means that the pass should not run now.
fn is_routine(error: &FsError) -> bool {
    error.errno() == libc::ENOSPC || matches!(error, FsError::Stale | FsError::Busy | FsError::SpaceComing | FsError::Withdrawn(_))
}

impl Defragmenter<'_> {
    /// Images are no longer defragmented automatically.
    pub fn disable_daily_pass(&self) {
        self.state.is_disabled.store(true, Ordering::Relaxed);
    }

    /// Replaces the default thresholds.
    #[cfg(test)]
    pub(crate) fn set_policy(&self, policy: super::state::DefragPolicy) {
        *self.state.policy.lock() = policy;
    }

    /// Runs one pass of automatic defragmentation on this thread, unless that is disabled. `changed_bytes` is what has been written to the image
    /// since its last pass. The result has a `next` offset if the pass was interrupted, because others were using the image or the volume.
    ///
    /// # Errors
    /// As for [`Self::defragment`].
    pub fn defragment_within_budget(&self, ino: Ino, changed_bytes: u64) -> Result<DefragStep, FsError> {
        let image = self.fs.run_reading([ino], |tx| version::require_image(tx, ino).and_then(|_| inode::get(tx, ino)))?;
        // A snapshot that was just deleted has freed homes.
        self.fs.volume.reclaim_all()?;
        let inode = self.fs.inodes.get_or_insert(ino, &self.fs.volume.locks);
        let mut pass = Pass {
            inode: &inode,
            backlog: &self.state.backlog_blocks,
            blocks_left: image.blocks.saturating_mul(self.state.policy.lock().max_percent).div_ceil(100),
            shared_blocks_left: changed_bytes / BLOCK_U64 * MAX_SHARED_PER_CHANGED,
            window: 0,
            stalls: 0,
            attached_steps: 0,
            result: DefragStep::default(),
        };
        let windows = image.size.div_ceil(WINDOW_BYTES).max(1);
        let start = BuildHasherDefault::<DefaultHasher>::default().hash_one((ino, self.fs.volume.now_ns())) % windows;
        pass.backlog.fetch_add(pass.blocks_left, Ordering::Relaxed);
        let ended = self.visit_windows(&mut pass, start..windows).and_then(|()| self.visit_windows(&mut pass, 0..start));
        pass.backlog.fetch_sub(pass.blocks_left, Ordering::Relaxed);
        if let Some(offset) = pass.result.unreadable {
            self.report_failure(ino, offset, UNREADABLE);
        }
        if let Some(error) = ended.as_ref().err().filter(|error| !is_routine(error) && !self.fs.volume.is_ending()) {
            self.report_failure(ino, pass.window * WINDOW_BYTES, &error.to_string());
        }
        ended.map(|()| pass.result)
    }

    fn visit_windows(&self, pass: &mut Pass<'_>, windows: Range<u64>) -> Result<(), FsError> {
        let ino = pass.inode.ino;
        let mut compaction = self.plan_compaction(ino, false)?;
        let mut next = Some(windows.start);
        while let Some(first) = next.filter(|first| *first < windows.end && self.continues_at(pass, *first)) {
            let found = self.paced(pass.inode, || self.survey_batch(ino, first..windows.end))?;
            let mut rest = &found.windows[..found.windows.partition_point(|window| *window < windows.end)];
            while rest.first().is_some_and(|window| self.continues_at(pass, *window)) {
                let count = self.paced_step(pass, &rest[..rest.len().min(MAX_WINDOWS_PER_STEP)])?;
                rest = &rest[count..];
            }
            next = found.next;
            if pass.result.next.is_none() {
                let blocks = first * WINDOW_BLOCKS..next.unwrap_or(windows.end) * WINDOW_BLOCKS;
                if !compaction.is_current(&self.fields_of(ino)?) {
                    compaction = self.plan_compaction(ino, false)?;
                }
                self.paced(pass.inode, || self.compact_tree(&compaction, blocks, Wait::ForLun))?;
            }
        }
        Ok(())
    }

    /// Most windows have only a page or two to move, so one survey does not fill a step.
    fn survey_batch(&self, ino: Ino, windows: Range<u64>) -> Result<Survey, FsError> {
        let mut batch = Survey { next: Some(windows.start), ..Survey::default() };
        for _ in 0..SURVEYS_PER_BATCH {
            let Some(first) = batch.next.filter(|first| *first < windows.end) else { break };
            let part = self.fs.run_reading([ino], |tx| survey(tx, ino, first))?;
            batch.windows.extend(part.windows);
            batch.next = part.next;
        }
        Ok(batch)
    }

    fn continues_at(&self, pass: &mut Pass<'_>, window: u64) -> bool {
        let is_frozen = self.fs.io.is_gate_closed();
        let is_ending = self.fs.stopping.load(Ordering::Acquire) || self.fs.volume.is_ending();
        let is_disabled = self.state.is_disabled.load(Ordering::Relaxed);
        let must_rest = pass.stalls >= MAX_STALLS || pass.attached_steps >= MAX_ATTACHED_STEPS;
        if !pass.is_over() && (is_frozen || is_ending || is_disabled || self.fs.volume.disk.is_full() || must_rest) {
            pass.result.next = Some(window * WINDOW_BYTES);
        }
        pass.window = window;
        !pass.is_over()
    }

    /// Returns how many of the windows are done or skipped.
    fn paced_step(&self, pass: &mut Pass<'_>, windows: &[u64]) -> Result<usize, FsError> {
        let spare_blocks = self.spare_blocks(pass.inode.ino, MIN_FREE_PERCENT_FOR_BACKGROUND_DEFRAG)?;
        let relocation = Relocation {
            // A guest that interrupts the steps must not make each of them copy several windows in vain.
            windows: if pass.stalls == 0 { windows } else { &windows[..1] },
            rewrite: self.rewrite_in_place(),
            max_blocks: pass.blocks_left,
            max_shared_blocks: pass.shared_blocks_left.min(spare_blocks),
            wait: Wait::ForLun,
            pauses_io: false,
        };
        let done = self.paced(pass.inode, || self.try_relocate(pass.inode, &relocation))?;
        pass.record(&done);
        if done.windows > 0 {
            return Ok(done.windows);
        }
        self.fs.volume.make_room_in_journal()?;
        let attempts = pass.stalls % MAX_ATTEMPTS_PER_WINDOW;
        self.fs.volume.sleep(RETRY_PAUSE * attempts);
        Ok(usize::from(attempts == 0))
    }

    /// Pauses after `work` if applications have done I/O meanwhile.
    fn paced<T>(&self, inode: &OpenInode, work: impl FnOnce() -> T) -> T {
        let began = self.fs.volume.monotonic();
        let served_before = self.fs.served_requests();
        let result = work();
        // An attached image has no direct mapping between two steps, so pauses would only prolong that.
        if self.fs.served_requests() != served_before && !inode.is_attached() {
            self.fs.volume.sleep((self.fs.volume.monotonic().saturating_sub(began) * PAUSE_FACTOR).min(MAX_PAUSE));
        }
        result
    }

    /// Does nothing if a snapshot command or another host is using the image.
    fn try_relocate(&self, inode: &Arc<OpenInode>, relocation: &Relocation<'_>) -> Result<Relocated, FsError> {
        self.while_open(inode, || {
            let hold = inode.handle.try_hold(Mode::Ex).or_else(|| self.fs.volume.locks.try_upgrade(inode.handle.name()).ok());
            // Writing buffered appends could wait for an allocation group.
            let turn = inode.version_turn.try_take().filter(|_| inode.appends.end() == 0 && !self.fs.io.is_gate_closed());
            let Some((hold, _turn)) = hold.zip(turn) else { return Ok(Relocated::default()) };
            self.fs.io.relocate(inode, hold, relocation)
        })
    }

    /// Called once a second: starts a job for the images whose pass is due.
    pub(crate) fn start_due_passes(&self) {
        let state = self.state;
        let now = self.fs.volume.monotonic();
        let policy = *state.policy.lock();
        let mut images = self.fs.inodes.all();
        images.retain(|inode| {
            let mut due = inode.defrag.due.lock();
            if inode.defrag.displaced_blocks.load(Ordering::Relaxed) > 0 {
                due.get_or_insert(now + policy.first_delay);
            }
            due.is_some_and(|due| now >= due) && inode.writers.load(Ordering::Acquire) > 0
        });
        if images.is_empty() || state.is_disabled.load(Ordering::Relaxed) || state.is_running.swap(true, Ordering::AcqRel) {
            return;
        }
        let fs = Arc::clone(self.fs);
        self.fs.pool.spawn_background(move || {
            let defragmenter = fs.defragmenter();
            images
                .iter()
                .filter_map(|inode| fs.inodes.get_used(inode.ino))
                .for_each(|inode| defragmenter.run_due_pass(&inode, policy.interval));
            defragmenter.state.is_running.store(false, Ordering::Release);
        });
    }

    fn run_due_pass(&self, inode: &OpenInode, mut interval: Duration) {
        let changed_blocks = inode.defrag.displaced_blocks.swap(0, Ordering::Relaxed);
        match self.defragment_within_budget(inode.ino, changed_blocks * BLOCK_U64) {
            Ok(DefragStep { next: Some(_), moved_bytes, .. }) => {
                inode.defrag.note_displaced(changed_blocks.saturating_sub(moved_bytes / BLOCK_U64 / MAX_SHARED_PER_CHANGED));
                interval /= RETRY_DIVISOR;
            }
            Ok(_) => {}
            Err(error) => tracing::info!(ino = inode.ino, %error, "the daily defragmentation of an image has ended early"),
        }
        *inode.defrag.due.lock() = Some(self.fs.volume.monotonic() + interval);
    }
}
