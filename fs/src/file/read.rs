//! Reads. One run is read through the LUN's queue without a copy; several runs are gathered; holes and small files need no request.
//!
//! Invariants: the reply is called exactly once, and the locks are dropped after it. Data past the end of the file is never returned.

use crate::error::FsError;
use crate::file::OpenFile;
use crate::file::blocks_of;
use crate::file::extent_cache::Coverage;
use crate::file::io::FileIo;
use crate::file::open::io_lock::SharedGuard;
use crate::file::open::mapping::FileMapping;
use crate::file::open::open_inode::OpenInode;
use crate::file::pages::{InodeAccess, PageUse};
use crate::file::write::payload::ZEROES;
use crate::metadata::extent::Run;
use luna_dlm::Mode;
use luna_format::{BLOCK_U64, Ino};
use luna_lun::{AlignedBuf, Join};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// Receives the data or an error.
pub(crate) trait ReadReply: FnOnce(Result<&[u8], FsError>) + Send + 'static {}
impl<F: FnOnce(Result<&[u8], FsError>) + Send + 'static> ReadReply for F {}

/// A read that no executor has taken yet.
struct PendingRead<R> {
    inode: Arc<OpenInode>,
    mode: Mode,
    page_use: PageUse,
    offset: u64,
    len: u32,
    reply: R,
}

/// What a read keeps until the reply.
type Guards = (InodeAccess, SharedGuard);

impl FileIo {
    /// Reads up to `len` bytes at `offset`; fewer only at the end of the file. `page`: the kernel fills its page cache, not the buffer of
    /// an application. Never waits for another host on this thread.
    pub(crate) fn read(self: &Arc<Self>, file: &OpenFile, offset: u64, len: u32, page: bool, reply: impl ReadReply) {
        let inode = Arc::clone(&file.inode);
        let page_use = if page { PageUse::Fill(offset, u64::from(len)) } else { PageUse::None };
        let read = PendingRead { inode, mode: file.read_mode(), page_use, offset, len, reply };
        if let Some(access) = read.inode.try_access(read.mode, page_use) {
            if let Some(io_guard) = read.inode.io_lock.try_lock_shared() {
                return self.read_admitted(read, (access, io_guard));
            }
            let io = Arc::clone(self);
            return self.pool.spawn_disk(move || io.read_in_turn(read, access));
        }
        self.counters.parked.fetch_add(1, Ordering::Relaxed);
        let will_write = !page && file.how.write && !file.how.direct && read.inode.turns.note_waiting_read();
        self.read_with_lock(if will_write { PendingRead { mode: Mode::Ex, ..read } } else { read });
    }

    /// Reads as soon as this host has the inode lock. Waits without a thread.
    fn read_with_lock(self: &Arc<Self>, read: PendingRead<impl ReadReply>) {
        let io = Arc::clone(self);
        let begun = Instant::now();
        let inode = Arc::clone(&read.inode);
        let mode = read.mode;
        let page_use = read.page_use;
        let job = move |access: Result<InodeAccess, FsError>| match access {
            Ok(access) => {
                io.volume.waits.lock.note(begun.elapsed());
                io.read_in_turn(read, access);
            }
            Err(e) => (read.reply)(Err(e)),
        };
        inode.park(&self.pool, mode, page_use, job);
    }

    /// Reads as soon as no other thread has exclusive access. For a worker thread.
    fn read_in_turn(self: &Arc<Self>, read: PendingRead<impl ReadReply>, access: InodeAccess) {
        if self.has_stuck_appends(&read.inode) {
            // Many such reads must not use up the threads, and a truncation that makes space needs the lock.
            drop(access);
            let io = Arc::clone(self);
            return self.when_space(move || io.read_with_lock(read));
        }
        let io_guard = self.lock_shared(&read.inode);
        self.read_admitted(read, (access, io_guard));
        self.poll_completions();
    }

    fn read_admitted(self: &Arc<Self>, read: PendingRead<impl ReadReply>, guards: Guards) {
        if let Err(e) = self.volume.check_active() {
            return (read.reply)(Err(e));
        }
        let offset = read.offset;
        let len = u64::from(read.len);
        let Some((first, last)) = offset.checked_add(len).filter(|_| len > 0).map(|_| blocks_of(offset, len)) else {
            return (read.reply)(Ok(&[]));
        };
        let (access, _) = &guards;
        let mapping = match self.map_range(&read.inode, access, first, last) {
            Ok(mapping) => mapping,
            Err(FsError::WouldBlock) => {
                let io = Arc::clone(self);
                return self.pool.spawn_disk(move || {
                    io.read_admitted(read, guards);
                    io.poll_completions();
                });
            }
            Err(e) => return (read.reply)(Err(e)),
        };
        let ino = read.inode.ino;
        let len = mapping.size.saturating_sub(offset).min(len) as usize;
        match (&mapping.inline, &mapping.coverage) {
            _ if len == 0 => (read.reply)(Ok(&[])),
            (Some(bytes), _) => (read.reply)(Ok(&inline_part(bytes, offset, len))),
            (None, Coverage::One(r)) => self.read_run((ino, offset, len), *r, guards, read.reply),
            (None, _) => self.read_runs((ino, offset, len), &mapping, guards, read.reply),
        }
    }

    fn read_run(self: &Arc<Self>, (ino, offset, len): (Ino, u64, usize), r: Run, guards: Guards, reply: impl ReadReply) {
        let Some(at) = r.kind.data() else {
            return if len <= ZEROES.len() { reply(Ok(&ZEROES[..len])) } else { reply(Ok(&vec![0; len])) };
        };
        let skip = (offset - r.logical * BLOCK_U64) as usize;
        let blocks = (skip + len).div_ceil(BLOCK_U64 as usize) as u32;
        self.counters.fast.fetch_add(1, Ordering::Relaxed);
        self.in_flight.fetch_add(1, Ordering::AcqRel);
        let io = Arc::clone(self);
        let done = move |got: luna_lun::Result<&[u8]>| {
            io.in_flight.fetch_sub(1, Ordering::AcqRel);
            match got {
                Ok(bytes) => reply(Ok(&bytes[skip..skip + len])),
                Err(e) => reply(Err(e.into())),
            }
            drop(guards);
        };
        self.queue.read(ino, at * BLOCK_U64, blocks * BLOCK_U64 as u32, Box::new(done));
    }

    /// Reads several runs at the same time. The last completion sends the reply.
    fn read_runs(self: &Arc<Self>, (ino, offset, len): (Ino, u64, usize), mapping: &FileMapping, guards: Guards, reply: impl ReadReply) {
        self.counters.slow.fetch_add(1, Ordering::Relaxed);
        let (first, last) = blocks_of(offset, len as u64);
        let parts: Vec<Run> = mapping.runs().iter().filter_map(|r| crate::file::extent_cache::clip(r, first, last)).collect();
        // A block that defragmentation has moved home lies in order between shared ones, so they need only one request.
        let in_order = parts.chunk_by(|a, b| a.kind.data().is_some_and(|at| b.kind.data() == Some(at + a.len)));
        let merged = in_order.map(|runs| Run { len: runs.iter().map(|run| run.len).sum(), ..runs[0] });
        let written: Vec<(Run, u64)> = merged.filter_map(|r| Some((r, r.kind.data()?))).collect();
        let skip = (offset - first * BLOCK_U64) as usize;
        let buf = Arc::new(Mutex::new(AlignedBuf::new(((last - first) * BLOCK_U64) as usize)));
        let all = Arc::clone(&buf);
        let join = Join::new(written.len() + 1, move |got| {
            reply(got.map_err(FsError::from).and(Ok(&all.lock().bytes()[skip..skip + len])));
            drop(guards);
        });
        self.in_flight.fetch_add(written.len() as u32, Ordering::AcqRel);
        for (r, p) in written {
            let buf = Arc::clone(&buf);
            let io = Arc::clone(self);
            let part = join.part(0);
            let at = ((r.logical - first) * BLOCK_U64) as usize;
            let done = move |got: luna_lun::Result<&[u8]>| {
                io.in_flight.fetch_sub(1, Ordering::AcqRel);
                part(got.map(|bytes| buf.lock().bytes_mut()[at..at + bytes.len()].copy_from_slice(bytes)));
            };
            self.queue.read(ino, p * BLOCK_U64, (r.len * BLOCK_U64) as u32, Box::new(done));
        }
        join.part(0)(Ok(()));
    }
}

/// `len` bytes at `offset` of a small file. Data that the inode does not have is zero.
fn inline_part(bytes: &[u8], offset: u64, len: usize) -> Vec<u8> {
    let from = usize::try_from(offset).unwrap_or(usize::MAX).min(bytes.len());
    let to = from.saturating_add(len).min(bytes.len());
    let mut out = bytes[from..to].to_vec();
    out.resize(len, 0);
    out
}
