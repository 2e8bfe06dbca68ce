//! Buffered appends: an application that extends a file gets its reply before the data is on the LUN. `cp`, `tar`, `dd` and logs write in
//! this way, and would otherwise wait for the LUN with each write(2). So do `qemu-img convert` and `qmrestore`, except that their file has its full
//! size from the start. Their ascending writes into its holes count as appends too, even if they skip some. Those of a handle that has flushed
//! do not: it may be that of a running guest, all of whose I/O would wait behind the buffer if the LUN became full.
//!
//! The data is collected in the append buffer of the file. It is written when a chunk is full, at fsync, at close, after a second,
//! and before any other use of the file.
//!
//! Invariants:
//! - While a file has an open append buffer, this host has its inode lock in EX. Before that lock is released, the buffer is written
//!   (`mount::lock_release`). So other hosts see the data.
//! - An open append buffer blocks the I/O lock. Everything else that uses the file on this host takes that lock through
//!   [`FileIo::lock_shared`] or [`FileIo::lock_exclusive`], which write the buffer first. So the changes to a file are totally ordered.
//! - Blocks are allocated before the reply. So ENOSPC comes from write(2).
//! - The size of the inode grows only over data that is on the LUN. A crash leaves no gap of zeroes.
//! - On a full LUN, acknowledged data waits for space as long as the volume is mounted. It is dropped only if this host fails, if an
//!   unmount times out, or if nobody can read it any more because the file was deleted and closed, or truncated.
//! - Data that the LUN rejects is tried on other blocks before it is given up. Its loss is reported by the next fsync(2) of each handle, by all
//!   its further reads and writes, by close(2), and by `luna status`.
//! - With a mirror, all buffered data is also in the ring.
//! - Buffers are closed before a freeze, and none opens during it. Otherwise a lock release would have to wait for the thaw.

use crate::error::FsError;
use crate::file::allocation::allocate::{convert_runs, grow_inode};
use crate::file::io::FileIo;
use crate::file::mirror::recording::GivenUp;
use crate::file::open::io_lock::{ExclusiveGuard, SharedGuard};
use crate::file::open::open_inode::OpenInode;
use crate::file::pages::InodeAccess;
use crate::file::write::append_buffer::{Chunk, Suspension, Writer};
use crate::metadata::extent::{self, Run, RunKind};
use crate::metadata::reserve::MetaUse;
use crate::metadata::transaction::Tx;
use crate::metadata::{inode, lock_names};
use crate::volume::{SPACE_RETRY_INTERVAL, Wait};
use luna_dlm::Mode;
use luna_format::{BLOCK_BYTES, BLOCK_U64};
use luna_lun::{AlignedBuf, Durability};
use parking_lot::MutexGuard;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Runs that one transaction marks as written.
const MAX_RUNS_PER_STEP: usize = 64;
/// How far a chunk moves each time that the LUN rejects it: 16 MiB, and then 256 MiB.
const RELOCATION_DISTANCES_BLOCKS: [u64; 2] = [1 << 12, 1 << 16];

impl FileIo {
    /// Starts the job that writes full chunks. On a full LUN the job is requeued, so that it occupies no thread while it waits.
    pub(in crate::file) fn write_full_chunks(self: &Arc<Self>, inode: Arc<OpenInode>) {
        let io = Arc::clone(self);
        self.pool.spawn_disk(move || {
            if !io.write_appends(&inode, false, Wait::Yes, false) {
                io.refuse_appends_of_removed(&inode);
                let next = Arc::clone(&io);
                io.when_space(move || next.write_full_chunks(inode));
            }
        });
    }

    /// Tries to write the file's buffered data, and returns whether a full LUN has prevented that.
    pub(crate) fn has_stuck_appends(&self, inode: &Arc<OpenInode>) -> bool {
        inode.io_lock.has_appends() && !self.write_appends(inode, true, Wait::Yes, false)
    }

    /// Like [`Self::has_stuck_appends`], for a caller that will wait until the data is durable. FUA spares it the round trip of a flush.
    pub(crate) fn has_stuck_appends_at_close(&self, inode: &Arc<OpenInode>) -> bool {
        let durability = if self.can_write_through { Durability::Fua } else { Durability::Plain };
        inode.io_lock.has_appends() && !self.write_appends_as(durability, inode, true, Wait::Yes, false)
    }

    /// Whether the file has buffered data and no name. While `_writer` is held, the buffer stays open, so this host keeps EX.
    fn has_appends_without_name(&self, inode: &OpenInode, _writer: &MutexGuard<'_, Writer>) -> bool {
        let is_removed = |tx: &mut Tx<'_>| Ok(inode::get(tx, inode.ino)?.nlink == 0);
        inode.io_lock.has_appends() && matches!(self.transact(inode, &InodeAccess::Borrowed, Wait::Yes, is_removed), Ok(Some((true, _))))
    }

    /// Fails the waiting appends to a deleted file when the LUN is full. The file's space is freed only once its writers close it.
    fn refuse_appends_of_removed(&self, inode: &OpenInode) {
        let writer = inode.appends.writer.take();
        if !inode.appends.state.lock().replies.is_empty() && self.has_appends_without_name(inode, &writer) {
            let replies = std::mem::take(&mut inode.appends.state.lock().replies);
            drop(writer);
            replies.into_iter().for_each(|reply| reply(Err(FsError::NoSpace)));
        }
    }

    /// Drops the buffered data of a file that has no name and that no host has open. The data may wait for the very space that the file has.
    /// Returns whether it is gone.
    ///
    /// Invariant: nothing is written while this host does not have the open lock in PR, because a reaper may free the blocks.
    pub(crate) fn drop_unreachable_appends(&self, inode: &OpenInode) -> bool {
        let mut writer = inode.appends.writer.take();
        if !self.has_appends_without_name(inode, &writer) {
            return false;
        }
        let hold = {
            let mut opens = inode.opens.lock();
            if opens.total > 0 {
                return false;
            }
            opens.hold.take()
        };
        drop(hold);
        let name = lock_names::open(inode.ino);
        let is_closed = self.volume.locks.try_want(&name, Mode::Ex);
        if is_closed.is_ok() && inode.opens.lock().total == 0 {
            return self.discard_buffer(inode, &mut writer, 0);
        }
        drop(is_closed);
        if let Ok(hold) = self.volume.locks.hold(&name, Mode::Pr) {
            inode.opens.lock().hold.get_or_insert(hold);
        }
        false
    }

    /// Before a truncation to `size`: drops buffered data that waits for space, if all of it lies beyond the new size. Otherwise the
    /// truncation could never free any space. No data is buffered until the returned guard is dropped.
    pub(in crate::file) fn truncate_stuck_appends<'a>(&self, inode: &'a Arc<OpenInode>, size: u64) -> impl Drop + use<'a> {
        let suspension = inode.appends.suspend();
        if self.has_stuck_appends(inode) {
            self.discard_buffer(inode, &mut inode.appends.writer.take(), size);
        }
        suspension
    }

    /// Closes the append buffer without writing it, unless it has unwritten data before `from`.
    fn discard_buffer(&self, inode: &OpenInode, writer: &mut Writer, from: u64) -> bool {
        let mut s = inode.appends.state.lock();
        if writer.chunk.iter().chain(&s.open).any(|chunk| chunk.dirty_from() < from) {
            return false;
        }
        writer.chunk.iter_mut().chain(&mut s.open).for_each(|chunk| self.release_buffered(inode, &mut chunk.entries));
        let released_bytes = writer.chunk.take().map_or(0, |chunk| chunk.dirty()) + inode.appends.close(&mut s, &inode.io_lock);
        let replies = std::mem::take(&mut s.replies);
        drop(s);
        self.appended.fetch_sub(released_bytes, Ordering::AcqRel);
        replies.into_iter().for_each(|reply| reply(Ok(())));
        true
    }

    /// Writes the append buffer: all of it, or only full chunks. Returns `false` if it would have to wait, but `wait` is [`Wait::No`]; without
    /// `waits_for_space`, also if the LUN is full.
    fn write_appends(&self, inode: &Arc<OpenInode>, all: bool, wait: Wait, waits_for_space: bool) -> bool {
        self.write_appends_as(Durability::Plain, inode, all, wait, waits_for_space)
    }

    fn write_appends_as(&self, durability: Durability, inode: &Arc<OpenInode>, all: bool, wait: Wait, waits_for_space: bool) -> bool {
        let appends = &inode.appends;
        // Stop at the current end, so that a continuous writer cannot starve an fsync.
        let goal = appends.end();
        loop {
            let writer = if wait == Wait::Yes { Some(appends.writer.take()) } else { appends.writer.try_take() };
            let Some(mut writer) = writer else { return false };
            let left = writer.chunk.take();
            let is_left = left.is_some();
            let Some(mut chunk) = left.or_else(|| appends.next_chunk(all, &mut writer.spare)) else { return true };
            if !self.finish_chunk(inode, &mut chunk, durability, wait) {
                writer.chunk = Some(chunk);
                drop(writer);
                if !waits_for_space {
                    return false;
                }
                self.volume.sleep(SPACE_RETRY_INTERVAL);
                continue;
            }
            let upto = chunk.end();
            writer.spare = chunk.data;
            // An fsync or a lock release may be waiting for the writer lock.
            MutexGuard::unlock_fair(writer);
            if all && !is_left && upto >= goal {
                return true;
            }
        }
    }

    /// Writes one chunk, or drops it after an error. Returns `false` if the LUN has no space now, or if it would have to wait for something else,
    /// but `wait` is [`Wait::No`]; call it again.
    fn finish_chunk(&self, inode: &Arc<OpenInode>, chunk: &mut Chunk, durability: Durability, wait: Wait) -> bool {
        let appends = &inode.appends;
        let mut released_bytes = chunk.dirty();
        let mut is_lost = false;
        let replies = match self.write_chunk(inode, chunk, durability, wait) {
            Ok(true) => {
                self.release_buffered(inode, &mut chunk.entries);
                appends.chunk_written(chunk)
            }
            Ok(false) => return false,
            Err(e) if self.volume.may_wait_for_space(&e) => return false,
            Err(FsError::WouldBlock) if wait == Wait::No => return false,
            Err(e) => {
                let given_up = self.give_up_buffered(inode, &e);
                let mut s = appends.state.lock();
                is_lost = given_up == GivenUp::Lost;
                if is_lost {
                    tracing::error!(ino = inode.ino, offset = chunk.at, error = %e, "data that a process appended was lost");
                    // Record the loss before the buffer closes, or an fsync in between would succeed.
                    let generation = inode.generation.load(Ordering::Acquire);
                    self.losses.add(inode.ino, generation, &e);
                    self.losses.request_mark(inode.ino, generation);
                    inode.write_losses.add();
                    std::iter::once(chunk).chain(&mut s.open).for_each(|chunk| self.release_buffered(inode, &mut chunk.entries));
                }
                released_bytes += appends.close(&mut s, &inode.io_lock);
                if self.volume.is_ending() {
                    self.lost_at_end.fetch_add(released_bytes, Ordering::AcqRel);
                }
                std::mem::take(&mut s.replies)
            }
        };
        self.appended.fetch_sub(released_bytes, Ordering::AcqRel);
        for reply in replies {
            reply(if is_lost { Err(FsError::Lost) } else { Ok(()) });
        }
        true
    }

    /// Writes one chunk and sets the new file size. Returns `false` if it would have to wait, but `wait` is [`Wait::No`]; call it again.
    fn write_chunk(&self, inode: &Arc<OpenInode>, chunk: &mut Chunk, durability: Durability, wait: Wait) -> Result<bool, FsError> {
        self.volume.check_active()?;
        let ino = inode.ino;
        let end = chunk.end();
        let access = InodeAccess::Borrowed;
        let Some(mut runs) = self.map_chunk(inode, chunk, wait)? else { return Ok(false) };
        if runs.iter().any(|r| r.kind.write_target().is_none()) {
            return Err(FsError::Damaged { ino, what: "blocks of appended data are not allocated" });
        }
        if chunk.from > 0
            && let RunKind::Written(at) = runs[0].kind
        {
            let mut block = AlignedBuf::new(BLOCK_BYTES);
            self.volume.disk.read_at(block.bytes_mut(), at * BLOCK_U64)?;
            chunk.data.bytes_mut()[..chunk.from].copy_from_slice(&block.bytes()[..chunk.from]);
        }
        let upto = chunk.len.next_multiple_of(BLOCK_BYTES);
        chunk.data.bytes_mut()[chunk.len..upto].fill(0);
        let mut distances = RELOCATION_DISTANCES_BLOCKS.into_iter();
        while let Err(error) = self.write_runs_concurrently(ino, &runs, &chunk.data.bytes()[..upto], durability) {
            let may_be_bad_blocks = matches!(error, FsError::Lun(_)) && !error.is_lun_full() && !error.is_loss_of_volume();
            let (true, Some(distance)) = (may_be_bad_blocks, distances.next()) else { return Err(error) };
            tracing::warn!(ino, offset = chunk.at, %error, "the LUN has rejected buffered data; writing it to other blocks");
            let Some(relocated) = self.relocate_chunk(inode, chunk, (&runs, distance), wait)? else { return Ok(false) };
            runs = relocated;
        }
        let limit = self.transaction_limit();
        let mut rest = &runs[..];
        while !rest.is_empty() {
            let ran = self.transact(inode, &access, wait, |tx| {
                tx.meta_use = MetaUse::BufferedData;
                let mut count = 0;
                while count < rest.len().min(MAX_RUNS_PER_STEP) && (count == 0 || tx.changed() < limit) {
                    convert_runs(tx, ino, &rest[count..=count])?;
                    count += 1;
                }
                let last = rest[count - 1];
                // The time of the write was recorded when it was buffered, and an application may have set another one since.
                grow_inode(tx, ino, Some(((last.logical + last.len) * BLOCK_U64).min(end))).map(|()| count)
            })?;
            let Some((count, _)) = ran else { return Ok(false) };
            rest = &rest[count..];
        }
        Ok(true)
    }

    /// The runs of a chunk. `None`: it would have to wait, but `wait` is [`Wait::No`].
    fn map_chunk(&self, inode: &OpenInode, chunk: &Chunk, wait: Wait) -> Result<Option<Vec<Run>>, FsError> {
        let mut runs = Vec::new();
        for blocks in chunk.block_ranges() {
            let mapped =
                self.transact(inode, &InodeAccess::Borrowed, wait, |tx| extent::map_all(tx, inode.ino, blocks.start, blocks.end))?;
            let Some((mapped, _)) = mapped else { return Ok(None) };
            runs.extend(mapped);
        }
        Ok(Some(runs))
    }

    /// Replaces the unwritten blocks among the `runs` of a chunk, and returns the result of [`Self::map_chunk`]. A written block stays, because
    /// it holds the previous end of the file, which may be durable.
    fn relocate_chunk(
        &self,
        inode: &OpenInode,
        chunk: &Chunk,
        (runs, distance): (&[Run], u64),
        wait: Wait,
    ) -> Result<Option<Vec<Run>>, FsError> {
        for run in runs {
            let RunKind::Unwritten(at) = run.kind else { continue };
            let relocate = |tx: &mut Tx<'_>| extent::relocate_unwritten(tx, inode.ino, run.logical..run.logical + run.len, at + distance);
            if self.transact(inode, &InodeAccess::Borrowed, wait, relocate)?.is_none() {
                return Ok(None);
            }
        }
        self.map_chunk(inode, chunk, wait)
    }

    /// Writes what was appended before the call. Returns `false` if it would have to wait, but `wait` is [`Wait::No`].
    pub(crate) fn flush_appends(&self, inode: &Arc<OpenInode>, wait: Wait) -> bool {
        !inode.io_lock.has_appends() || self.write_appends(inode, true, wait, wait == Wait::Yes)
    }

    /// Writes and closes the append buffer. It stays closed until the returned guard is dropped.
    fn stop_appends<'a>(&self, inode: &'a Arc<OpenInode>) -> Suspension<'a> {
        let suspension = inode.appends.suspend();
        while inode.io_lock.has_appends()
            && !(self.write_appends(inode, true, Wait::Yes, true) && inode.appends.close_if_clean(&inode.io_lock))
        {}
        suspension
    }

    /// Writes and closes the append buffer, before the inode lock is released or the file is closed.
    pub(crate) fn close_appends(&self, inode: &Arc<OpenInode>) {
        drop(self.stop_appends(inode));
    }

    /// Whether any file has buffered data.
    pub(crate) fn has_appended(&self) -> bool {
        self.appended.load(Ordering::Acquire) > 0
    }

    /// The bytes of buffered appends and page write-backs, across all files, that have not reached the LUN yet.
    pub(crate) fn unwritten_bytes(&self) -> u64 {
        self.appended.load(Ordering::Acquire) + self.pages.load(Ordering::Acquire)
    }

    /// The bytes that the unmount could not write.
    pub(crate) fn lost_bytes(&self) -> u64 {
        // The order matters: failed data is counted as lost before it stops being counted as unwritten.
        self.unwritten_bytes() + self.lost_at_end.load(Ordering::Acquire)
    }

    /// Waits for shared access to the file, after writing its append buffer.
    pub(in crate::file) fn lock_shared(&self, inode: &Arc<OpenInode>) -> SharedGuard {
        let _no_appends = self.stop_appends(inode);
        inode.io_lock.lock_shared()
    }

    /// Waits for exclusive access to the file, after writing its append buffer.
    pub(in crate::file) fn lock_exclusive<'a>(&self, inode: &'a Arc<OpenInode>) -> ExclusiveGuard<'a> {
        let _no_appends = self.stop_appends(inode);
        inode.io_lock.lock_exclusive(&|| self.end_waits_for_space(), &|| inode.handle.wake_holder())
    }

    /// Like [`Self::lock_shared`]. `None`: it would have to wait, but `wait` is [`Wait::No`].
    pub(in crate::file) fn lock_shared_with(&self, inode: &Arc<OpenInode>, wait: Wait) -> Option<SharedGuard> {
        if wait == Wait::Yes { Some(self.lock_shared(inode)) } else { inode.io_lock.try_lock_shared() }
    }

    /// Like [`Self::lock_exclusive`]. `None`: it would have to wait, but `wait` is [`Wait::No`].
    pub(in crate::file) fn lock_exclusive_with<'a>(&self, inode: &'a Arc<OpenInode>, wait: Wait) -> Option<ExclusiveGuard<'a>> {
        if wait == Wait::Yes { Some(self.lock_exclusive(inode)) } else { inode.io_lock.try_lock_exclusive() }
    }

    /// Called once a second: writes what an application has appended and neither synced nor closed.
    pub(crate) fn write_old_appends(self: &Arc<Self>, inode: &Arc<OpenInode>) {
        // An idle file needs no buffer, and a buffer that is being written needs no second thread.
        if inode.io_lock.has_appends() && !inode.appends.close_if_clean(&inode.io_lock) && inode.appends.writer.try_take().is_some() {
            let io = Arc::clone(self);
            let inode = Arc::clone(inode);
            // On a full LUN, the next call tries again.
            self.pool.spawn_disk(move || _ = io.has_stuck_appends(&inode));
        }
    }
}
