//! Writes. An overwrite of written blocks goes to the LUN's queue directly (fast path). Data that a program appends is buffered
//! (`appends.rs`). Other writes allocate blocks, write the data, and then make it readable in a second transaction: whole blocks many at a
//! time (`first_write.rs`), the rest one by one (slow path, `write_alloc.rs`).
//!
//! Invariants:
//! - An extent is marked as written only after the LUN has completed the write of its data (R9). Otherwise a crash would show old data.
//! - A write that changes a part of a block has the exclusive I/O lock, unless the LUN can write this part alone. So has one that changes
//!   the file size, unless `first_write.rs` does it. Otherwise two of them could lose data.
//! - A synchronous write returns when the data and the metadata that leads to it are durable.
//! - O_APPEND writes at the size that is read under EX, not at the offset from the kernel.
//! - A write-back of mapped pages never makes a file longer.

use super::blocks_of;
use super::extent_cache::Coverage;
use super::io::FileIo;
use super::mapping::FileMapping;
use super::pages::{InodeAccess, PageUse};
use super::payload::{Payload, WriteData};
use super::write_request::{FirstWrite, NoPages, WriteGuards, WriteOptions, WriteReply, WriteRequest};
use crate::error::FsError;
use crate::file::OpenFile;
use crate::file::open_inode::OpenInode;
use crate::metadata::extent::{Run, RunKind};
use crate::metadata::lock_names;
use crate::volume::Wait;
use luna_dlm::Mode;
use luna_format::inode::MAX_SIZE;
use luna_format::{BLOCK_U64, Ino};
use luna_lun::{Durability, given_back, lane};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Instant;

/// Result of an attempt to write on the slow path.
pub(super) enum SlowWriteResult {
    /// Number of bytes written.
    Done(u32),
    /// Not a plain overwrite: try again with EX.
    NeedsEx,
    /// It would have to wait, but `wait` is [`Wait::No`].
    WouldWait,
}

/// The parts of a write for which the LUN had no space: first block and data.
pub(super) type Rest = Vec<(u64, Vec<u8>)>;

impl FileIo {
    /// Writes `data` at `offset`. Never waits for another host on this thread.
    pub(crate) fn write(self: &Arc<Self>, file: &OpenFile, offset: u64, data: &[u8], options: WriteOptions, reply: impl WriteReply) {
        if data.is_empty() {
            return reply(Ok(0));
        }
        if options.page {
            let reply = self.count_pages(data.len() as u64, reply);
            return self.start_write(file, offset, data, options, reply);
        }
        self.start_write(file, offset, data, options, reply);
    }

    /// Counts the data of a write-back until its reply. Older kernels regard the pages as clean before that, and no program may wait for them. So an
    /// unmount learns of them only from this count.
    fn count_pages(self: &Arc<Self>, len: u64, reply: impl WriteReply) -> impl WriteReply {
        self.pages.fetch_add(len, Ordering::AcqRel);
        let io = Arc::clone(self);
        move |got| {
            if got.is_err() && io.volume.is_ending() {
                io.lost_at_end.fetch_add(len, Ordering::AcqRel);
            }
            io.pages.fetch_sub(len, Ordering::AcqRel);
            reply(got);
        }
    }

    fn start_write(self: &Arc<Self>, file: &OpenFile, offset: u64, data: &[u8], options: WriteOptions, reply: impl WriteReply) {
        let page_use = if options.page { PageUse::WriteBack } else { PageUse::None };
        let shared = !options.page && (file.how.direct || !file.how.read);
        let (append, sync) = (options.append.unwrap_or(file.how.append) && !options.page, file.how.sync || options.sync);
        let request = WriteRequest { offset, append, sync, shared, page_use, options, alone: false };
        let whole = request.has_whole_blocks(data.len()) || request.has_whole_sectors(&*self.volume.disk, data.len());
        let inode = &*file.inode;
        let Some(mut reply) = self.append(file, &request, data, reply) else { return };
        if whole {
            match self.overwrite(inode, request, data, reply) {
                None => return,
                Some(r) => reply = r,
            }
        }
        // Keep the lock for the second attempt. The first one may have written a part; without the lock another host could write there in
        // between, and the second attempt would overwrite that.
        let mut kept = inode.try_access(Mode::Ex, page_use);
        if let Some(access) = kept.take_if(|_| self.may_block(if sync { Durability::Forced } else { Durability::Plain })) {
            match lane::briefly(|| self.write_slow(inode, &access, request, data, Wait::No)) {
                Ok(SlowWriteResult::Done(n)) => return reply(Ok(n)),
                Err(e) if !self.volume.may_wait_for_space(&e) => return reply(Err(e)),
                Ok(SlowWriteResult::NeedsEx | SlowWriteResult::WouldWait) | Err(_) => kept = Some(access),
            }
        } else if let Some(access) = kept.take() {
            match self.first_write(inode, access, request, WriteData::Request(data), reply, Wait::No) {
                None => return,
                Some((access, _, r)) => (kept, reply) = (Some(access), r),
            }
        }
        let mode = if file.how.direct && whole { Mode::Cw } else { Mode::Ex };
        self.write_on_worker(Arc::clone(inode), (mode, kept), request, Payload::copy(data), reply);
    }

    /// Starts a write of whole blocks that were never written (`first_write.rs`). Returns the arguments if the write does not qualify. With
    /// [`Wait::Yes`] it may wait for the disk.
    fn first_write<'a, R: WriteReply>(
        self: &Arc<Self>,
        inode: &Arc<OpenInode>,
        access: InodeAccess,
        request: WriteRequest,
        data: WriteData<'a>,
        reply: R,
        wait: Wait,
    ) -> Option<(InodeAccess, WriteData<'a>, R)> {
        let len = data.bytes().len();
        if request.alone || access.mode() != Mode::Ex || !request.has_whole_blocks(len) || self.volume.check_active().is_err() {
            return Some((access, data, reply));
        }
        let (Some(no_pages), Some(io_guard)) = (NoPages::try_take(&inode.pages, request.page_use), self.lock_shared_with(inode, wait))
        else {
            return Some((access, data, reply));
        };
        let (first, last) = blocks_of(request.offset, len as u64);
        // With an unknown mapping, this may be an overwrite. It must not wait for space, or for a thaw, together with writes to holes.
        let mapping = match Self::cached_mapping(inode, first, last) {
            None if wait == Wait::Yes => self.map_range(inode, &access, first, last).ok(),
            cached => cached,
        };
        let Some(mapping) = mapping.filter(|m| m.allows_first_write((first, last), request.options)) else {
            return Some((access, data, reply));
        };
        let write = FirstWrite { request, range: (first, last), guards: (no_pages, access, io_guard), reply: Box::new(reply) };
        self.start_first_write(inode, write, &mapping, data);
        None
    }

    /// Whether the metadata that leads to the file's blocks is durable. If not, a forced write alone would be lost in a crash.
    fn is_mapping_durable(&self, inode: &OpenInode) -> bool {
        self.volume.last_change(&lock_names::inode(inode.ino)).is_none_or(|seq| seq <= self.volume.journal.durable())
    }

    /// The fast path. Returns `reply` if the write does not qualify for it.
    fn overwrite<R: WriteReply>(self: &Arc<Self>, inode: &Arc<OpenInode>, request: WriteRequest, data: &[u8], reply: R) -> Option<R> {
        let mode = if request.shared { Mode::Cw } else { Mode::Ex };
        let Some(access) = inode.try_access(mode, request.page_use) else { return Some(reply) };
        let Some(no_pages) = NoPages::try_take(&inode.pages, request.page_use) else { return Some(reply) };
        let Some(io_guard) = inode.io_lock.try_lock_shared() else { return Some(reply) };
        let (end, (first, last)) = (request.offset + data.len() as u64, blocks_of(request.offset, data.len() as u64));
        let Some(mapping) = Self::cached_mapping(inode, first, last) else { return Some(reply) };
        // only now: another thread may have marked these blocks as written a moment ago
        if request.sync && !self.is_mapping_durable(inode) {
            return Some(reply);
        }
        if end > mapping.size || (request.options.kill && mapping.kill) || self.volume.check_active().is_err() {
            return Some(reply);
        }
        let durability = if request.sync { Durability::Forced } else { Durability::Plain };
        let guards = (no_pages, access, io_guard);
        match mapping.coverage {
            Coverage::One(Run { kind: RunKind::Written(at), .. }) => {
                self.submit_run(inode, at * BLOCK_U64 + request.offset % BLOCK_U64, data, durability, guards, reply);
            }
            Coverage::Many(runs) if request.has_whole_blocks(data.len()) && runs.iter().all(|r| matches!(r.kind, RunKind::Written(_))) => {
                let (len, io, on) = (data.len() as u32, Arc::clone(self), Arc::clone(inode));
                inode.note_write(self.volume.now_ns());
                self.submit_runs(inode.ino, &runs, data, durability, move |got| {
                    match got {
                        Ok(rest) if !rest.is_empty() => io.write_rest((on, guards.1.for_wait()), request, rest, len, Box::new(reply)),
                        got => reply(got.map(|_| len)),
                    }
                    drop(guards);
                });
            }
            _ => return Some(reply),
        }
        None
    }

    /// Sends the data of a write to byte `at` of the LUN.
    fn submit_run(
        self: &Arc<Self>,
        inode: &OpenInode,
        at: u64,
        data: &[u8],
        durability: Durability,
        guards: WriteGuards,
        reply: impl WriteReply,
    ) {
        let len = data.len() as u32;
        inode.note_write(self.volume.now_ns());
        self.counters.fast.fetch_add(1, Ordering::Relaxed);
        self.in_flight.fetch_add(1, Ordering::AcqRel);
        let (io, ino) = (Arc::clone(self), inode.ino);
        let done = move |got| io.end_overwrite((ino, len, durability), (at, Vec::new()), guards, reply, got);
        self.queue.write(ino, at, data, durability, Box::new(done));
    }

    /// The LUN has answered a request of an overwrite, which was sent to byte `at`. `rest` must still be written.
    fn end_overwrite(
        self: Arc<Self>,
        (ino, len, durability): (Ino, u32, Durability),
        (at, mut rest): (u64, Vec<(u64, Vec<u8>)>),
        guards: WriteGuards,
        reply: impl WriteReply,
        got: luna_lun::Result<()>,
    ) {
        let got = match got.map_err(given_back) {
            Err(Ok(_)) if self.has_ended() => Err(FsError::ended()),
            Err(Ok(parts)) => {
                rest.extend(parts.into_iter().map(|(start, data)| (at + start as u64, data)));
                Ok(len)
            }
            Err(Err(e)) => Err(e.into()),
            Ok(()) => Ok(len),
        };
        // Only storage that writes each change to a new place has no space for an overwrite. It waits again, with its locks.
        if got.is_ok()
            && let Some((at, data)) = rest.pop()
        {
            let io = Arc::clone(&self);
            let done = move |got| io.end_overwrite((ino, len, durability), (at, rest), guards, reply, got);
            return self.queue.write(ino, at, &data, durability, Box::new(done));
        }
        self.in_flight.fetch_sub(1, Ordering::AcqRel);
        if durability == Durability::Plain || got.is_err() {
            self.volume.note_data_write_of(ino);
        }
        reply(got);
        drop(guards);
    }

    /// Writes the parts of a write for which the LUN had no space, one after the other. Then replies that all `len` bytes are written. `kept`: see
    /// [`InodeAccess::for_wait`].
    pub(super) fn write_rest(
        self: &Arc<Self>,
        (inode, kept): (Arc<OpenInode>, Option<InodeAccess>),
        request: WriteRequest,
        mut rest: Rest,
        len: u32,
        reply: Box<dyn FnOnce(Result<u32, FsError>) + Send>,
    ) {
        let Some((block, data)) = rest.pop() else { return reply(Ok(len)) };
        let (io, on) = (Arc::clone(self), (Arc::clone(&inode), kept.as_ref().and_then(InodeAccess::for_wait)));
        let next = move |got: Result<u32, FsError>| match got {
            Ok(_) => io.write_rest(on, request, rest, len, reply),
            Err(e) => reply(Err(e)),
        };
        self.write_when_space((inode, kept), WriteRequest { offset: block * BLOCK_U64, ..request }, Payload::copy(&data), next);
    }

    /// Sends the data of several allocated runs of file `ino`. Calls `done` after the last completion, with the runs that had to give up their wait
    /// for space.
    pub(super) fn submit_runs(
        self: &Arc<Self>,
        ino: Ino,
        runs: &[Run],
        data: &[u8],
        durability: Durability,
        done: impl FnOnce(Result<Rest, FsError>) + Send + 'static,
    ) {
        let finish = Arc::new((AtomicU32::new(runs.len() as u32), Mutex::new((Some(done), Ok(Rest::new())))));
        self.in_flight.fetch_add(runs.len() as u32, Ordering::AcqRel);
        let mut rest = data;
        for r in runs {
            let Some(at) = r.kind.place() else { continue };
            let (piece, later) = rest.split_at((r.len * BLOCK_U64) as usize);
            rest = later;
            let (io, finish, run) = (Arc::clone(self), Arc::clone(&finish), *r);
            let completed = move |got: luna_lun::Result<()>| {
                io.volume.note_data_write_of(ino);
                if let Err(e) = got {
                    add_rest(&mut finish.1.lock().1, &run, e);
                }
                if finish.0.fetch_sub(1, Ordering::AcqRel) == 1 {
                    let (done, all) = std::mem::replace(&mut *finish.1.lock(), (None, Ok(Rest::new())));
                    if let Some(done) = done {
                        done(all);
                    }
                }
                // An unmount waits for this, and then for the job that `done` may have started.
                io.in_flight.fetch_sub(1, Ordering::AcqRel);
            };
            self.queue.write(ino, at * BLOCK_U64, piece, durability, Box::new(completed));
        }
    }

    /// Continues a write on a worker thread. `kept` is the inode lock, if the caller has it already; otherwise `mode` is requested. If it comes
    /// after the end of the mount, the write fails (see [`Self::has_ended`]).
    pub(super) fn write_on_worker(
        self: &Arc<Self>,
        inode: Arc<OpenInode>,
        (mode, kept): (Mode, Option<InodeAccess>),
        request: WriteRequest,
        payload: Payload,
        reply: impl WriteReply,
    ) {
        let (io, on, is_new) = (Arc::clone(self), Arc::clone(&inode), kept.is_none());
        let job = move |access: Result<InodeAccess, FsError>| {
            let access = match access {
                Ok(_) if is_new && io.has_ended() => return reply(Err(FsError::ended())),
                Ok(r) => r,
                Err(e) => return reply(Err(e)),
            };
            if io.has_stuck_appends(&on) {
                return io.write_when_space((on, access.for_wait()), request, payload, reply);
            }
            let (access, payload, reply) = match io.first_write(&on, access, request, WriteData::Copy(payload), reply, Wait::Yes) {
                None => return io.poll_completions(),
                Some((access, data, reply)) => (access, data.into_payload(), reply),
            };
            match io.write_slow(&on, &access, request, payload.bytes(), Wait::Yes) {
                Ok(SlowWriteResult::Done(n)) => reply(Ok(n)),
                Err(e) if io.volume.may_wait_for_space(&e) => io.write_when_space((on, access.for_wait()), request, payload, reply),
                Err(e) => reply(Err(e)),
                Ok(SlowWriteResult::NeedsEx | SlowWriteResult::WouldWait) => {
                    let kept = access.for_wait();
                    drop(access);
                    io.write_on_worker(on, (Mode::Ex, kept), request, payload, reply);
                }
            }
        };
        if let Some(access) = kept.or_else(|| inode.try_access(mode, request.page_use)) {
            self.pool.spawn_disk(move || job(Ok(access)));
        } else {
            self.counters.parked.fetch_add(1, Ordering::Relaxed);
            let (volume, begun) = (Arc::clone(&self.volume), Instant::now());
            let waited = move |access| {
                volume.waits.lock.note(begun.elapsed());
                job(access);
            };
            inode.park(&self.pool, mode, request.page_use, waited);
        }
    }

    /// Repeats a write for which the LUN had no space, until the mount ends. It keeps no lock but `kept` meanwhile: other hosts and changes of the
    /// extents go on.
    fn write_when_space(
        self: &Arc<Self>,
        (inode, kept): (Arc<OpenInode>, Option<InodeAccess>),
        request: WriteRequest,
        payload: Payload,
        reply: impl WriteReply,
    ) {
        let io = Arc::clone(self);
        self.when_space(move || {
            if io.has_ended() {
                return reply(Err(FsError::ended()));
            }
            io.write_on_worker(inode, (Mode::Ex, kept), request, payload, reply);
        });
    }

    /// The slow path. Waits for the disk; with [`Wait::Yes`] also for other hosts. After `WouldWait` it can be repeated.
    fn write_slow(
        &self,
        inode: &Arc<OpenInode>,
        access: &InodeAccess,
        request: WriteRequest,
        data: &[u8],
        wait: Wait,
    ) -> Result<SlowWriteResult, FsError> {
        self.volume.check_active()?;
        self.counters.slow.fetch_add(1, Ordering::Relaxed);
        let _no_pages = match NoPages::try_take(&inode.pages, request.page_use) {
            Some(no_pages) => no_pages,
            None if access.mode() != Mode::Ex => return Ok(SlowWriteResult::NeedsEx),
            None if wait == Wait::No => return Ok(SlowWriteResult::WouldWait),
            None => NoPages(Some(inode.pages.direct_write())),
        };
        let is_whole = request.has_whole_blocks(data.len());
        if is_whole || request.has_whole_sectors(&*self.volume.disk, data.len()) {
            let Some(_io_guard) = self.lock_shared_with(inode, wait) else { return Ok(SlowWriteResult::WouldWait) };
            let (first, last) = blocks_of(request.offset, data.len() as u64);
            let mapping = self.map_range(inode, access, first, last)?;
            let is_inside = request.offset + data.len() as u64 <= mapping.size && !mapping.small && !(request.options.kill && mapping.kill);
            if is_inside && self.overwrite_slowly(inode, request, &mapping, data)? {
                return Ok(SlowWriteResult::Done(data.len() as u32));
            }
            let is_lent = |r: &Run| matches!(r.kind, RunKind::Lent(_));
            if is_inside && is_whole && access.mode() == Mode::Ex && !mapping.runs().iter().any(is_lent) {
                return self.fill_holes(inode, access, request, mapping.size, (first, last), data, wait);
            }
        }
        if access.mode() != Mode::Ex {
            return Ok(SlowWriteResult::NeedsEx);
        }
        let Some(_io_guard) = self.lock_exclusive_with(inode, wait) else { return Ok(SlowWriteResult::WouldWait) };
        self.write_exclusive(inode, access, request, data, wait)
    }

    /// Overwrites data in its place: whole blocks, or a part of one run that the LUN can write alone. Returns `false` if a block was never
    /// written, or belongs to another version.
    fn overwrite_slowly(&self, inode: &Arc<OpenInode>, request: WriteRequest, mapping: &FileMapping, data: &[u8]) -> Result<bool, FsError> {
        let durability = if request.sync { Durability::Forced } else { Durability::Plain };
        match &mapping.coverage {
            Coverage::One(Run { kind: RunKind::Written(at), .. }) => {
                inode.note_write(self.volume.now_ns());
                let written = self.volume.disk.write_at_once(data, at * BLOCK_U64 + request.offset % BLOCK_U64, durability);
                self.volume.note_data_write_of(inode.ino);
                written?;
            }
            Coverage::Many(runs) if request.has_whole_blocks(data.len()) && runs.iter().all(|r| matches!(r.kind, RunKind::Written(_))) => {
                inode.note_write(self.volume.now_ns());
                self.write_runs(inode.ino, runs, data, durability)?;
            }
            _ => return Ok(false),
        }
        self.sync_mapping(inode, request)?;
        Ok(true)
    }

    /// Makes the metadata durable that leads to the data of a synchronous write.
    fn sync_mapping(&self, inode: &OpenInode, request: WriteRequest) -> Result<(), FsError> {
        if request.sync && !self.is_mapping_durable(inode) {
            self.volume.sync_to(self.volume.last_change(&lock_names::inode(inode.ino)).unwrap_or(0))?;
        }
        Ok(())
    }

    /// A write by the daemon itself. May wait, but not for space on the LUN. The caller has the inode lock.
    pub(super) fn write_internal(
        &self,
        inode: &Arc<OpenInode>,
        access: &InodeAccess,
        offset: u64,
        data: &[u8],
        options: WriteOptions,
    ) -> Result<SlowWriteResult, FsError> {
        if self.has_ended() {
            return Err(FsError::ended());
        }
        let request = WriteRequest { offset, append: false, sync: false, shared: false, page_use: PageUse::None, options, alone: true };
        self.write_slow(inode, access, request, data, Wait::Yes)
    }

    /// Writes whole blocks to allocated runs, and waits for the LUN, but not for space on it.
    pub(super) fn write_runs(&self, ino: Ino, runs: &[Run], data: &[u8], durability: Durability) -> Result<(), FsError> {
        let mut rest = data;
        for r in runs {
            let Some(at) = r.kind.place() else {
                return Err(FsError::Invalid("write to blocks that are not allocated"));
            };
            let (piece, later) = rest.split_at((r.len * BLOCK_U64) as usize);
            rest = later;
            let written = self.volume.disk.write_at_once(piece, at * BLOCK_U64, durability);
            // also after an error: earlier pieces may be on the LUN, and not durable
            self.volume.note_data_write_of(ino);
            written?;
        }
        Ok(())
    }
}

impl FileMapping {
    /// Whether `first_write.rs` can write the whole blocks `first..last`, of which this is the mapping.
    fn allows_first_write(&self, (first, last): (u64, u64), options: WriteOptions) -> bool {
        let (size, runs) = (self.size, self.runs());
        let end_block = size.div_ceil(BLOCK_U64);
        let is_written = |r: &Run| matches!(r.kind, RunKind::Written(_));
        // The end of a block that the file only partly uses would have to be zeroed. Written blocks past the end of the file are left over
        // from a crash, and are freed when the file grows.
        let may_grow = !options.page && size.is_multiple_of(BLOCK_U64) && last * BLOCK_U64 <= MAX_SIZE;
        let is_new = |r: &Run| r.kind.data().is_none() || r.logical + r.len <= end_block;
        if self.small || options.kill && self.kill || first >= last || self.coverage == Coverage::Unknown {
            return false;
        }
        if last * BLOCK_U64 > size { may_grow && runs.iter().all(is_new) } else { !runs.iter().all(is_written) }
    }
}

/// Adds the result of a run that was not written, or only in part.
fn add_rest(all: &mut Result<Rest, FsError>, run: &Run, error: luna_lun::LunError) {
    match (given_back(error), &mut *all) {
        // only whole blocks are sent in runs, and the LUN divides them into whole blocks
        (Ok(parts), Ok(rest)) => rest.extend(parts.into_iter().map(|(start, data)| (run.logical + start as u64 / BLOCK_U64, data))),
        (Ok(_), Err(_)) => {}
        (Err(e), _) => *all = Err(e.into()),
    }
}

/// Whether the whole range can be written without an allocation.
pub(super) fn is_allocated(mapping: &FileMapping) -> bool {
    mapping.coverage != Coverage::Unknown && mapping.runs().iter().all(|r| r.kind.place().is_some())
}
