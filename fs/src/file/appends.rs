//! Buffered appends: a program that extends a file gets its reply before the data is on the LUN. `cp`, `tar`, `dd` and logs write in this
//! way, and would otherwise wait for the LUN with each write(2).
//!
//! The data is collected in the append buffer of the file. It is written when a piece is full, at fsync, at the last close, after a second,
//! and before any other use of the file.
//!
//! Invariants:
//! - While a file has an open append buffer, this host has its inode lock in EX. Before that lock is released, the buffer is written
//!   (`mount::lock_release`). So other hosts see the data.
//! - An open append buffer blocks the I/O lock. All else that uses the file on this host takes that lock through [`FileIo::lock_shared`] or
//!   [`FileIo::lock_exclusive`], which write the buffer first. So there is only one order of the changes of a file.
//! - Blocks are allocated before the reply. So ENOSPC comes from write(2).
//! - The size of the inode grows only over data that is on the LUN. A crash leaves no gap of zeroes.
//! - Data that has its reply waits for space on a full LUN as long as the mount. It is lost only with this host, or in an unmount that has waited
//!   long enough, or if no program can read it: its file is removed and closed, or is cut before it.
//! - An error after the reply is reported by the next fsync(2) of each handle, and by close(2) if it is known by then.
//! - No buffer is open while the metadata is frozen. Otherwise a lock release would have to wait for the thaw.

use super::blocks_of;
use super::io::FileIo;
use super::io_lock::{ExclusiveGuard, IoLock, SharedGuard};
use super::open_inode::OpenInode;
use super::pages::{InodeAccess, PageUse};
use super::write::is_allocated;
use super::write_alloc::{convert_runs, grow_inode};
use super::write_request::{WriteReply, WriteRequest};
use crate::error::FsError;
use crate::file::OpenFile;
use crate::metadata::extent::{self, RunKind};
use crate::metadata::transaction::Tx;
use crate::metadata::{inode, lock_names};
use crate::volume::{Needs, RunResult, SPACE_PAUSE, Wait, waiter};
use luna_dlm::{Mode, Threads};
use luna_format::inode::{BODY_BYTES, MAX_SIZE};
use luna_format::{BLOCK_BYTES, BLOCK_U64};
use luna_lun::{AlignedBuf, Durability, Turn};
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

/// With this much data, the next piece is written.
const PIECE: usize = 1 << 20;
/// With this much data, the replies wait until a piece is written.
const MANY: usize = 8 << 20;
/// Limit for all files of a mount. Beyond it, writes are not buffered.
const MANY_OF_ALL: u64 = 256 << 20;
/// Runs that one transaction marks as written.
const RUNS: usize = 64;

/// A reply that waits until a piece is written, or until it is clear that none will be.
type Delayed = Box<dyn FnOnce(Result<(), FsError>) + Send>;

/// Data at the end of a file that is not on the LUN. Starts at a block boundary.
#[derive(Default)]
struct Piece {
    /// Offset of the buffer in the file.
    at: u64,
    data: AlignedBuf,
    /// The bytes before this one are unknown: the file did not end at a block boundary.
    from: usize,
    /// The bytes before this one are on the LUN.
    clean: usize,
    len: usize,
}

impl Piece {
    fn new(end: u64, data: AlignedBuf) -> Self {
        let from = (end % BLOCK_U64) as usize;
        Self { at: end - from as u64, data, from, clean: from, len: from }
    }

    fn end(&self) -> u64 {
        self.at + self.len as u64
    }

    /// Number of bytes to write.
    fn dirty(&self) -> u64 {
        (self.len - self.clean) as u64
    }

    /// Copies `data` to offset `pos`, which is inside the buffer or at its end. Returns how many more bytes are to be written.
    fn put(&mut self, pos: u64, data: &[u8]) -> u64 {
        let (from, before) = ((pos - self.at) as usize, self.dirty());
        self.data.grow(from + data.len());
        self.data.bytes_mut()[from..from + data.len()].copy_from_slice(data);
        self.clean = self.clean.min(from);
        self.len = self.len.max(from + data.len());
        self.dirty() - before
    }

    /// Splits off the data to write next: all of it, or only whole blocks. `next` is the buffer for what follows. The last block, if it is
    /// not full, stays here too: the next piece begins with it.
    fn split(&mut self, all: bool, next: &mut AlignedBuf) -> Option<Self> {
        let whole = self.len - self.len % BLOCK_BYTES;
        let len = if all { self.len } else { whole };
        if len <= self.clean {
            return None;
        }
        let rest = whole.max(self.from)..self.len;
        next.grow(BLOCK_BYTES);
        next.bytes_mut()[rest.start - whole..rest.end - whole].copy_from_slice(&self.data.bytes()[rest.clone()]);
        let clean = if all { self.len } else { self.clean.max(whole) } - whole;
        let left = Self { at: self.at + whole as u64, data: std::mem::take(next), from: rest.start - whole, clean, len: self.len - whole };
        let mut piece = std::mem::replace(self, left);
        piece.len = len;
        Some(piece)
    }
}

#[derive(Default)]
struct State {
    /// `None`: the buffer is closed.
    open: Option<Piece>,
    /// A worker thread writes full pieces.
    is_writing: bool,
    /// Replies that wait until a piece is written.
    replies: Vec<Delayed>,
}

/// What the thread that writes the buffer needs.
#[derive(Default)]
struct Writer {
    /// Not completely written yet.
    piece: Option<Piece>,
    /// The memory of the last piece.
    spare: AlignedBuf,
}

/// The append buffer of one file.
#[derive(Default)]
pub(crate) struct AppendBuffer {
    state: Mutex<State>,
    writer: Turn<Writer>,
    /// End of the buffered data; 0: the buffer is closed.
    end: AtomicU64,
    /// Threads that need the I/O lock. No data is buffered until they have it: they could wait forever for a program that never pauses.
    refusals: AtomicU32,
}

impl std::fmt::Debug for AppendBuffer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AppendBuffer").field("end", &self.end).finish_non_exhaustive()
    }
}

/// While this exists, no data is buffered.
pub(super) struct Refusal<'a>(&'a AppendBuffer);

impl Drop for Refusal<'_> {
    fn drop(&mut self) {
        self.0.refusals.fetch_sub(1, Ordering::AcqRel);
    }
}

impl AppendBuffer {
    /// With `threads`, callers wait through it instead of blocking their thread.
    pub(crate) fn with_runtime(threads: Option<Arc<dyn Threads>>) -> Self {
        let waiter = waiter(threads);
        Self { writer: Turn::new(Writer::default(), waiter), ..Self::default() }
    }

    /// End of the buffered data; 0: the buffer is closed. The file is at least this long.
    pub(crate) fn end(&self) -> u64 {
        self.end.load(Ordering::Acquire)
    }

    pub(super) fn refuse(&self) -> Refusal<'_> {
        self.refusals.fetch_add(1, Ordering::AcqRel);
        // `put` may have looked before: wait until it has ended
        drop(self.state.lock());
        Refusal(self)
    }

    /// Copies data to the buffer and opens it if necessary. `appended` counts the bytes to write. `size` returns the file size while the
    /// buffer is closed. Returns `None` if the data is not an append. The caller has shared access to `io_lock`.
    fn put(
        &self,
        io_lock: &IoLock,
        appended: &AtomicU64,
        (pos, append): (u64, bool),
        data: &[u8],
        size: impl Fn() -> Option<u64>,
    ) -> Option<PutResult> {
        let mut s = self.state.lock();
        if self.refusals.load(Ordering::Acquire) > 0 {
            return None;
        }
        if s.open.is_none() {
            if !io_lock.begin_appends() {
                return None;
            }
            // now no other thread changes the size
            if size() != Some(pos) {
                io_lock.end_appends();
                return None;
            }
            s.open = Some(Piece::new(pos, AlignedBuf::empty()));
        }
        let open = s.open.as_mut()?;
        if pos > open.end() || pos < open.at + open.from as u64 || append && pos != open.end() {
            return None;
        }
        // before another thread can write the data and subtract it
        appended.fetch_add(open.put(pos, data), Ordering::AcqRel);
        let len = open.len;
        self.end.store(open.end(), Ordering::Release);
        let starts = len >= PIECE && !std::mem::replace(&mut s.is_writing, true);
        Some(PutResult { starts, is_full: len >= MANY })
    }

    /// The data to write next: everything, or only whole blocks of a full piece.
    fn next_piece(&self, all: bool, spare: &mut AlignedBuf) -> Option<Piece> {
        let mut s = self.state.lock();
        let piece = s.open.as_mut().filter(|open| all || open.len >= PIECE).and_then(|open| open.split(all, spare));
        s.is_writing &= all || piece.is_some();
        piece
    }

    /// Keeps a reply until the next piece is written. Returns it if one was written in the meantime.
    fn delay<R: FnOnce(Result<(), FsError>) + Send + 'static>(&self, reply: R) -> Option<R> {
        let mut s = self.state.lock();
        if s.open.as_ref().is_none_or(|open| open.len < MANY) {
            return Some(reply);
        }
        s.replies.push(Box::new(reply));
        None
    }

    /// A piece is on the LUN. Returns the replies that waited for it.
    fn piece_written(&self, piece: &Piece) -> Vec<Delayed> {
        let mut s = self.state.lock();
        if let Some(open) = s.open.as_mut().filter(|open| open.at == piece.at && open.from > 0) {
            // the beginning of this block was read from the LUN
            open.data.bytes_mut()[..open.from].copy_from_slice(&piece.data.bytes()[..open.from]);
            open.from = 0;
        }
        std::mem::take(&mut s.replies)
    }

    /// Closes the buffer if everything is written.
    fn close_if_clean(&self, io_lock: &IoLock) -> bool {
        // keep the turn until the end: another thread could begin to write the rest, which then looks clean
        let Some(mut writer) = self.writer.try_take().filter(|writer| writer.piece.is_none()) else { return false };
        let mut s = self.state.lock();
        let is_clean = s.open.as_ref().is_none_or(|open| open.dirty() == 0);
        if is_clean {
            self.close(&mut s, io_lock);
            writer.spare = AlignedBuf::empty();
        }
        is_clean
    }

    /// Closes the buffer. Returns how much data was not written.
    fn close(&self, s: &mut State, io_lock: &IoLock) -> u64 {
        let Some(open) = s.open.take() else { return 0 };
        self.end.store(0, Ordering::Release);
        io_lock.end_appends();
        open.dirty()
    }
}

/// Result of [`AppendBuffer::put`].
struct PutResult {
    /// The caller must start the thread that writes full pieces.
    starts: bool,
    /// The reply should wait.
    is_full: bool,
}

impl FileIo {
    /// Takes an append into the buffer and replies. Returns the reply if the write does not qualify. Never waits.
    pub(super) fn append<R: WriteReply>(self: &Arc<Self>, file: &OpenFile, request: &WriteRequest, data: &[u8], reply: R) -> Option<R> {
        let inode = &*file.inode;
        if request.sync || request.options.page || file.how.direct || !self.buffers_appends.load(Ordering::Relaxed) {
            return Some(reply);
        }
        let Some((access, put)) = self.try_append(inode, request, data) else { return Some(reply) };
        self.counters.buffered.fetch_add(1, Ordering::Relaxed);
        if put.starts {
            self.write_full_pieces(Arc::clone(inode));
        }
        let len = data.len() as u32;
        let reply = move |got: Result<(), FsError>| reply(got.map(|()| len));
        let reply = if put.is_full { inode.appends.delay(reply) } else { Some(reply) };
        if let Some(reply) = reply {
            reply(Ok(()));
        }
        drop(access);
        None
    }

    fn try_append(&self, inode: &Arc<OpenInode>, request: &WriteRequest, data: &[u8]) -> Option<(InodeAccess, PutResult)> {
        // most other writes end here
        let cached_size = || Some(inode.cache.read()).filter(|c| c.loaded && self.frozen.load(Ordering::Acquire) == 0).map(|c| c.size);
        let end = match inode.appends.end() {
            0 => cached_size(),
            end => Some(end),
        };
        if !request.append && end.is_some_and(|end| request.offset > end || request.offset < end && inode.appends.end() == 0) {
            return None;
        }
        let access = inode.try_access(Mode::Ex, PageUse::None)?;
        let _no_pages = inode.pages.try_direct_write()?;
        let _io_guard = inode.io_lock.try_lock_to_append()?;
        self.volume.check_active().ok()?;
        let end = match end {
            Some(end) => end,
            None => self.map_range(inode, &access, 0, 1).ok()?.size,
        };
        let pos = if request.append { end } else { request.offset };
        let upto = pos.checked_add(data.len() as u64).filter(|upto| *upto <= MAX_SIZE)?;
        if self.appended.load(Ordering::Acquire) > MANY_OF_ALL {
            return None;
        }
        let (first, last) = blocks_of(pos, data.len() as u64);
        if !Self::cached_mapping(inode, first, last).is_some_and(|m| is_allocated(&m)) {
            if self.map_range(inode, &access, first, last).ok()?.small {
                // small files stay in their inode
                let is_new = end == 0 && upto > BODY_BYTES as u64;
                if !is_new || !self.inline_to_extents(inode, &access, Wait::No).ok()? {
                    return None;
                }
            }
            self.allocate_range(inode, &access, end, (first, last), Wait::No).ok()??;
        }
        if request.options.kill && inode.cache.read().kill {
            return None;
        }
        inode.note_write(self.volume.now_ns());
        let put = inode.appends.put(&inode.io_lock, &self.appended, (pos, request.append), data, cached_size)?;
        Some((access, put))
    }

    /// Writes the append buffer: all of it, or only full pieces. Returns `false` if it would have to wait, but `wait` is [`Wait::No`].
    fn write_appends(&self, inode: &Arc<OpenInode>, all: bool, wait: Wait) -> bool {
        self.write_appends_with(inode, all, wait, wait == Wait::Yes)
    }

    /// The job that writes full pieces. On a full LUN it goes on later, so that it needs no thread meanwhile.
    fn write_full_pieces(self: &Arc<Self>, inode: Arc<OpenInode>) {
        let io = Arc::clone(self);
        self.pool.spawn_disk(move || {
            if !io.write_appends_with(&inode, false, Wait::Yes, false) {
                io.refuse_appends_of_removed(&inode);
                let next = Arc::clone(&io);
                io.when_space(move || next.write_full_pieces(inode));
            }
        });
    }

    /// Whether the file has buffered data that cannot be written now, because the LUN is full. Otherwise it is written.
    pub(crate) fn has_stuck_appends(&self, inode: &Arc<OpenInode>) -> bool {
        inode.io_lock.has_appends() && !self.write_appends_with(inode, true, Wait::Yes, false)
    }

    /// Whether the file has buffered data and no name. `_writer`: meanwhile the buffer stays open, and this host has EX.
    fn has_appends_without_name(&self, inode: &OpenInode, _writer: &MutexGuard<'_, Writer>) -> bool {
        let held = InodeAccess::Appends.held_locks(&inode.handle);
        let is_removed = |tx: &mut Tx<'_>| Ok(inode::get(tx, inode.ino)?.nlink == 0);
        inode.io_lock.has_appends()
            && matches!(self.volume.run_given(&held, &mut Needs::new(), Wait::Yes, is_removed), Ok(RunResult::Done(true, _)))
    }

    /// The LUN is full. If the file has no name, its space comes back when programs close it. So those that wait for space to extend it get an
    /// error.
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
            return self.cut_buffer(inode, &mut writer, 0);
        }
        drop(is_closed);
        if let Ok(hold) = self.volume.locks.hold(&name, Mode::Pr) {
            inode.opens.lock().hold.get_or_insert(hold);
        }
        false
    }

    /// Before a truncation to `size`: drops buffered data that waits for space, if it is all cut off. Otherwise the file could not give its space
    /// back. No data is buffered until the returned guard is dropped.
    pub(super) fn cut_stuck_appends<'a>(&self, inode: &'a Arc<OpenInode>, size: u64) -> impl Drop + use<'a> {
        let refusal = inode.appends.refuse();
        if self.has_stuck_appends(inode) {
            self.cut_buffer(inode, &mut inode.appends.writer.take(), size);
        }
        refusal
    }

    /// Closes the append buffer without writing it, unless it has unwritten data before `from`.
    fn cut_buffer(&self, inode: &OpenInode, writer: &mut Writer, from: u64) -> bool {
        let mut s = inode.appends.state.lock();
        if writer.piece.iter().chain(&s.open).any(|piece| piece.at + (piece.clean as u64) < from) {
            return false;
        }
        let gone = writer.piece.take().map_or(0, |piece| piece.dirty()) + inode.appends.close(&mut s, &inode.io_lock);
        let replies = std::mem::take(&mut s.replies);
        drop(s);
        self.appended.fetch_sub(gone, Ordering::AcqRel);
        replies.into_iter().for_each(|reply| reply(Ok(())));
        true
    }

    /// Like [`Self::write_appends`]. Without `waits_for_space`, also returns `false` if the LUN is full.
    fn write_appends_with(&self, inode: &Arc<OpenInode>, all: bool, wait: Wait, waits_for_space: bool) -> bool {
        let appends = &inode.appends;
        // a program that never pauses must not keep an fsync here
        let goal = appends.end();
        loop {
            let writer = if wait == Wait::Yes { Some(appends.writer.take()) } else { appends.writer.try_take() };
            let Some(mut writer) = writer else { return false };
            let left = writer.piece.take();
            let is_left = left.is_some();
            let Some(mut piece) = left.or_else(|| appends.next_piece(all, &mut writer.spare)) else { return true };
            if !self.finish_piece(inode, &mut piece, wait) {
                writer.piece = Some(piece);
                drop(writer);
                if !waits_for_space {
                    return false;
                }
                self.volume.sleep(SPACE_PAUSE);
                continue;
            }
            let upto = piece.end();
            writer.spare = piece.data;
            // an fsync or another host may wait for its turn
            MutexGuard::unlock_fair(writer);
            if all && !is_left && upto >= goal {
                return true;
            }
        }
    }

    /// Writes one piece, or drops it after an error. Returns `false` if the LUN has no space now, or if it would have to wait for something else,
    /// but `wait` is [`Wait::No`]; call it again.
    fn finish_piece(&self, inode: &Arc<OpenInode>, piece: &mut Piece, wait: Wait) -> bool {
        let appends = &inode.appends;
        let mut gone = piece.dirty();
        let replies = match self.write_piece(inode, piece, wait) {
            Ok(true) => appends.piece_written(piece),
            Ok(false) => return false,
            Err(e) if self.volume.may_wait_for_space(&e) => return false,
            Err(FsError::WouldBlock) if wait == Wait::No => return false,
            Err(e) => {
                tracing::error!(ino = inode.ino, offset = piece.at, error = %e, "data that a program has appended is lost");
                // before the buffer closes, or an fsync in between would succeed
                self.losses.add(inode.ino, inode.generation.load(Ordering::Acquire), &e);
                let mut s = appends.state.lock();
                gone += appends.close(&mut s, &inode.io_lock);
                if self.volume.is_ending() {
                    self.lost_at_end.fetch_add(gone, Ordering::AcqRel);
                }
                std::mem::take(&mut s.replies)
            }
        };
        self.appended.fetch_sub(gone, Ordering::AcqRel);
        replies.into_iter().for_each(|reply| reply(Ok(())));
        true
    }

    /// Writes one piece and sets the new file size. Returns `false` if it would have to wait, but `wait` is [`Wait::No`]; call it again.
    fn write_piece(&self, inode: &Arc<OpenInode>, piece: &mut Piece, wait: Wait) -> Result<bool, FsError> {
        self.volume.check_active()?;
        let (ino, end) = (inode.ino, piece.end());
        let access = InodeAccess::Appends;
        let (first, last) = blocks_of(piece.at, piece.len as u64);
        let held = access.held_locks(&inode.handle);
        let mapped = self.volume.run_given(&held, &mut Needs::new(), wait, |tx| extent::map_all(tx, ino, first, last))?;
        let RunResult::Done(runs, _) = mapped else { return Ok(false) };
        if runs.iter().any(|r| r.kind.place().is_none()) {
            return Err(FsError::Damaged { ino, what: "blocks of appended data are not allocated" });
        }
        if piece.from > 0
            && let RunKind::Written(at) = runs[0].kind
        {
            let mut block = AlignedBuf::new(BLOCK_BYTES);
            self.volume.disk.read_at(block.bytes_mut(), at * BLOCK_U64)?;
            piece.data.bytes_mut()[..piece.from].copy_from_slice(&block.bytes()[..piece.from]);
        }
        let upto = ((last - first) * BLOCK_U64) as usize;
        piece.data.bytes_mut()[piece.len..upto].fill(0);
        self.write_runs(ino, &runs, &piece.data.bytes()[..upto], Durability::Plain)?;
        for runs in runs.chunks(RUNS) {
            let upto = runs.last().map_or(end, |r| ((r.logical + r.len) * BLOCK_U64).min(end));
            let ran = self.volume.run_given(&held, &mut Needs::new(), wait, |tx| {
                convert_runs(tx, ino, runs)?;
                // the time of the write is in the inode already: it may have been set by a program since
                grow_inode(tx, ino, Some(upto))
            })?;
            if matches!(ran, RunResult::WouldWait) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Writes what was appended before the call. Returns `false` if it would have to wait, but `wait` is [`Wait::No`].
    pub(crate) fn flush_appends(&self, inode: &Arc<OpenInode>, wait: Wait) -> bool {
        !inode.io_lock.has_appends() || self.write_appends(inode, true, wait)
    }

    /// Writes and closes the append buffer. It stays closed until the returned guard is dropped.
    fn stop_appends<'a>(&self, inode: &'a Arc<OpenInode>) -> Refusal<'a> {
        let refusal = inode.appends.refuse();
        while inode.io_lock.has_appends() && !(self.write_appends(inode, true, Wait::Yes) && inode.appends.close_if_clean(&inode.io_lock)) {
        }
        refusal
    }

    /// Writes and closes the append buffer, before the inode lock is released or the file is closed.
    pub(crate) fn close_appends(&self, inode: &Arc<OpenInode>) {
        drop(self.stop_appends(inode));
    }

    /// Whether any file has buffered data.
    pub(crate) fn has_appended(&self) -> bool {
        self.appended.load(Ordering::Acquire) > 0
    }

    /// How much data all files have together that is not on the LUN yet, although programs need not wait for it.
    pub(crate) fn unwritten_bytes(&self) -> u64 {
        self.appended.load(Ordering::Acquire) + self.pages.load(Ordering::Acquire)
    }

    /// How much of it the unmount could not write.
    pub(crate) fn lost_bytes(&self) -> u64 {
        // in this order: what fails is counted as lost before it stops being counted as unwritten
        self.unwritten_bytes() + self.lost_at_end.load(Ordering::Acquire)
    }

    /// Waits for shared access to the file, after writing its append buffer.
    pub(super) fn lock_shared(&self, inode: &Arc<OpenInode>) -> SharedGuard {
        let _no_appends = self.stop_appends(inode);
        inode.io_lock.lock_shared()
    }

    /// Waits for exclusive access to the file, after writing its append buffer.
    pub(super) fn lock_exclusive<'a>(&self, inode: &'a Arc<OpenInode>) -> ExclusiveGuard<'a> {
        let _no_appends = self.stop_appends(inode);
        inode.io_lock.lock_exclusive(&|| self.end_waits_for_space())
    }

    /// Like [`Self::lock_shared`]. `None`: it would have to wait, but `wait` is [`Wait::No`].
    pub(super) fn lock_shared_with(&self, inode: &Arc<OpenInode>, wait: Wait) -> Option<SharedGuard> {
        if wait == Wait::Yes { Some(self.lock_shared(inode)) } else { inode.io_lock.try_lock_shared() }
    }

    /// Like [`Self::lock_exclusive`]. `None`: it would have to wait, but `wait` is [`Wait::No`].
    pub(super) fn lock_exclusive_with<'a>(&self, inode: &'a Arc<OpenInode>, wait: Wait) -> Option<ExclusiveGuard<'a>> {
        if wait == Wait::Yes { Some(self.lock_exclusive(inode)) } else { inode.io_lock.try_lock_exclusive() }
    }

    /// Called once a second: writes what a program has appended and neither synced nor closed.
    pub(crate) fn write_old_appends(self: &Arc<Self>, inode: &Arc<OpenInode>) {
        // an idle file needs no buffer, and one that is being written no further thread
        if inode.io_lock.has_appends() && !inode.appends.close_if_clean(&inode.io_lock) && inode.appends.writer.try_take().is_some() {
            let (io, inode) = (Arc::clone(self), Arc::clone(inode));
            // on a full LUN, the next call tries again
            self.pool.spawn_disk(move || _ = io.has_stuck_appends(&inode));
        }
    }
}
