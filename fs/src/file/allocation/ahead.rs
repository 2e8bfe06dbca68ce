//! Speculative preallocation: blocks that are allocated before they are written, so that extents are longer and most writes need no
//! allocation.
//!
//! A growing file gets preallocation in proportion to its current streak of sequential writes. The file size is no guide, because restoring
//! a sparse image writes many short extents with holes between them.
//!
//! The last close frees the unwritten blocks, both past the end of the file and inside it. Those inside look like blocks that were
//! requested with fallocate(2), so the file remembers where its speculative ones begin. They are freed before fallocate(2) allocates
//! blocks on this host. Once another host could call it, they are forgotten and stay allocated.
//!
//! A write into a hole of a large file allocates the whole chunk around it. A snapshot would keep the unwritten rest for nothing, and the image
//! would allocate it again. So that rest is freed before each snapshot, as far as this host remembers it.

use crate::error::{FsError, Step};
use crate::file::io::FileIo;
use crate::file::open::open_inode::OpenInode;
use crate::file::pages::InodeAccess;
use crate::metadata::extent::{self, RunKind};
use crate::metadata::inode;
use crate::metadata::transaction::{MAX_CHANGED_BLOCKS, Tx};
use crate::volume::Wait;
use luna_format::inode::{FLAG_PREALLOCATED, FLAG_SNAPSHOT, Inode, Layout, STAGED};
use luna_format::{BLOCK_U64, Ino};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Holes in large files are allocated in chunks of this many blocks (1 MiB), to keep the extents long.
pub(in crate::file) const CHUNK: u64 = 256;
/// While an image has a snapshot, a write that is shorter than this many blocks (64 KiB) is rounded up only to this size.
const CLUSTER_BLOCKS: u64 = 16;
/// A file remembers at most this many chunks with a rounded allocation, in about 0.3 MiB of memory.
const MAX_ROUNDED_CHUNKS: usize = 1 << 14;
/// Writes wait while the rest of this many chunks is freed.
const CHUNKS_PER_STEP: usize = 32;
/// Freeing ends after this many attempts on one chunk, a millisecond apart.
const MAX_STALLS: usize = 20;
/// Files of at least this size are large.
const MIN_LARGE_FILE_BYTES: u64 = 64 << 20;
/// Extents freed per transaction.
pub(in crate::file) const PUNCH_STEP: usize = 512;
/// The number of runs that one transaction examines.
const MAX_RUNS_PER_STEP: usize = 768;

/// The range to allocate for a write of the blocks `first..last`, of which some are holes: chunks of large files as a whole, and for a growing file more
/// than it needs now.
pub(in crate::file) fn range_to_allocate(inode: &OpenInode, size: u64, (first, last): (u64, u64)) -> (u64, u64) {
    let end = size.div_ceil(BLOCK_U64);
    if last > end {
        let more = inode.ahead.grow(end, (first, last));
        inode.allocated_ahead.fetch_or(more > 0, Ordering::AcqRel);
        (first, last + more)
    } else if size >= MIN_LARGE_FILE_BYTES {
        let is_shared = inode.cache.read().extents.writable_from > 0;
        let unit = if is_shared && last - first < CLUSTER_BLOCKS { CLUSTER_BLOCKS } else { CHUNK };
        let rounded = &mut inode.ahead.0.lock().rounded;
        if rounded.len() >= MAX_ROUNDED_CHUNKS {
            // A file that is written in sequence has filled that one by now.
            rounded.pop_first();
        }
        rounded.extend([first, last].into_iter().filter(|edge| !edge.is_multiple_of(unit)).map(|edge| edge / CHUNK));
        (first / unit * unit, last.next_multiple_of(unit).min(end))
    } else {
        (first, last)
    }
}

/// Whether a failed host may have left unused blocks: past the end of the file, or staged for copy-on-write. Searching a tree needs I/O, so
/// this returns `true` for any tree that can have staged blocks, and leaves the search to the last close.
pub(crate) fn has_unused(tx: &mut Tx<'_>, ino: Ino, i: &Inode) -> Step<bool> {
    match Layout::from_u8(i.layout) {
        Some(Layout::Extents) => {
            let end = extent::end_of_allocation(tx, ino)?;
            Ok(end > STAGED || i.flags & FLAG_PREALLOCATED == 0 && end > i.size.div_ceil(BLOCK_U64))
        }
        Some(Layout::ExtentTree) => Ok(i.family != 0 && i.flags & FLAG_SNAPSHOT == 0),
        _ => Ok(false),
    }
}

/// Frees some of the blocks from `from` on that were never written, including those past the end of the file. Returns where to continue.
pub(in crate::file) fn free_unwritten(tx: &mut Tx<'_>, ino: Ino, from: u64) -> Step<Option<u64>> {
    let i = inode::get(tx, ino)?;
    let has_blocks = i.has_extents();
    if from == u64::MAX || !has_blocks || i.flags & FLAG_PREALLOCATED != 0 {
        return Ok(None);
    }
    let end = extent::end_of_allocation(tx, ino)?.min(STAGED);
    free_unwritten_in(tx, ino, from, end)
}

/// Frees some of the blocks in `from..end` that were allocated in advance and never written. Returns where to continue.
fn free_unwritten_in(tx: &mut Tx<'_>, ino: Ino, from: u64, end: u64) -> Step<Option<u64>> {
    if from >= end {
        return Ok(None);
    }
    let runs = extent::map(tx, ino, from, end - from, MAX_RUNS_PER_STEP)?;
    for run in runs.iter().filter(|r| matches!(r.kind, RunKind::Unwritten(_))) {
        let next = extent::punch_unused(tx, ino, run.logical, run.logical + run.len, PUNCH_STEP)?;
        if next.is_some() || tx.changed() >= MAX_CHANGED_BLOCKS {
            return Ok(next.or(Some(run.logical + run.len)));
        }
    }
    Ok(runs.last().map(|r| r.logical + r.len).filter(|at| *at < end))
}

/// Like [`free_unwritten_in`], up to the end of a chunk or of the file.
fn free_unwritten_in_chunk(tx: &mut Tx<'_>, ino: Ino, chunk: u64, from: u64) -> Step<Option<u64>> {
    let i = inode::get(tx, ino)?;
    let has_blocks = i.has_extents();
    let end = i.size.div_ceil(BLOCK_U64).min((chunk + 1) * CHUNK);
    if has_blocks { free_unwritten_in(tx, ino, from, end) } else { Ok(None) }
}

impl FileIo {
    /// Frees some of the blocks that were allocated in advance and never written. The caller has EX and the exclusive I/O lock.
    /// Returns whether all are free.
    fn free_ahead(&self, inode: &OpenInode, access: &InodeAccess) -> Result<bool, FsError> {
        let from = inode.ahead.0.lock().first_speculative;
        let free = |tx: &mut Tx<'_>| free_unwritten(tx, inode.ino, from);
        let (next, _) = self.transact(inode, access, Wait::Yes, free)?.ok_or(FsError::WouldBlock)?;
        inode.ahead.0.lock().first_speculative = next.unwrap_or(u64::MAX);
        Ok(next.is_none())
    }

    /// Like [`Self::free_ahead`], until all are free. An application is about to request blocks.
    pub(in crate::file) fn free_all_ahead(&self, inode: &OpenInode, access: &InodeAccess) -> Result<(), FsError> {
        while !self.free_ahead(inode, access)? {}
        // Unwritten blocks there may be the requested ones from now on.
        inode.ahead.0.lock().rounded.clear();
        Ok(())
    }

    /// Frees the unwritten rest of rounded allocations before a snapshot, while applications write the file. This only saves space, so it
    /// never waits for another host or for a freeze to end, and it ends when `should_continue` returns false.
    pub(crate) fn free_rounding(&self, inode: &Arc<OpenInode>, should_continue: &dyn Fn() -> bool) -> Result<(), FsError> {
        // A guest that keeps writing must not keep this going.
        let mut steps_left = inode.ahead.0.lock().rounded.len().div_ceil(CHUNKS_PER_STEP);
        let mut stalled_at = None;
        let mut stalls = 0;
        while steps_left > 0 && stalls < MAX_STALLS && should_continue() {
            let stalled = self.with_ex(inode, Wait::Yes, |access| self.free_some_rounding(inode, access).map(Some))?.flatten();
            inode.handle.finished();
            stalls = if stalled == stalled_at { stalls } else { 0 };
            stalled_at = stalled;
            if stalled.is_none() {
                steps_left -= 1;
                continue;
            }
            // The step has requested any lock that it lacks.
            stalls += 1;
            self.volume.make_room_in_journal()?;
            self.volume.sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// One step of [`Self::free_rounding`]. Returns the chunk for which it would have to wait, if any. The caller has EX and the exclusive I/O lock.
    fn free_some_rounding(&self, inode: &OpenInode, access: &InodeAccess) -> Result<Option<u64>, FsError> {
        for _ in 0..CHUNKS_PER_STEP {
            let Some(chunk) = inode.ahead.0.lock().rounded.pop_first() else { break };
            let free = |tx: &mut Tx<'_>, from| free_unwritten_in_chunk(tx, inode.ino, chunk, from);
            if !self.run_in_steps(inode, access, Wait::ForLun, chunk * CHUNK, free)? {
                inode.ahead.0.lock().rounded.insert(chunk);
                return Ok(Some(chunk));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::OpenFile;
    use crate::file::allocation::growth::{Ahead, MAX_PREALLOC_BLOCKS};
    use crate::file::tests::{fresh, make, mounted, mounted_slowly, open, replayed, write};
    use crate::mount::Fs;
    use luna_lun::Disk;

    #[test]
    fn a_file_gets_a_part_of_what_was_written_in_a_row() {
        let (ahead, mut end) = (Ahead::default(), 0);
        // writes of 16 blocks, and what they get in advance
        for (first, more) in [(0, 0), (16, 0), (32, 8), (48, 12), (100_000, 0), (100_016, 0), (100_032, 8), (500_000, 0)] {
            assert_eq!(ahead.grow(end, (first, first + 16)), more, "a write at {first}");
            assert_eq!(ahead.grow(end, (first, first + 16)), more, "the transaction runs again");
            end = first + 16;
        }
        assert_eq!(ahead.0.lock().first_speculative, 48);
        // writes that are in flight at the same time
        let parallel = Ahead::default();
        assert_eq!([0, 20, 40, 60].map(|n| parallel.grow(0, (n, n + 20))), [0, 5, 10, 15]);
        // no more than the limit, and after a truncation from the beginning
        assert_eq!(parallel.grow(1 << 20, (1 << 20, (1 << 20) + 1)), MAX_PREALLOC_BLOCKS);
        parallel.note_truncation(10);
        assert_eq!((parallel.grow(10, (10, 20)), parallel.0.lock().first_speculative), (0, u64::MAX));
    }

    const WRITE_BYTES: u64 = 64 << 10;

    /// Bytes of the blocks that a file has.
    fn used(fs: &Fs, ino: Ino) -> u64 {
        assert!(fs.pool.drain(Duration::from_mins(1)));
        fs.run(|tx| inode::get(tx, ino)).expect("inode").blocks * BLOCK_U64
    }

    /// Writes as tar, rsync and dd restore a thin disk: 20 places with 7 chunks each.
    fn restore(fs: &Arc<Fs>, f: &OpenFile) {
        for n in (0..20).flat_map(|place| (0..7).map(move |n| place * 320 + n)) {
            assert_eq!(write(fs, f, n * WRITE_BYTES, &[1; WRITE_BYTES as usize]).expect("write"), WRITE_BYTES as u32);
        }
    }

    #[test]
    fn a_thin_disk_that_is_restored_stays_thin() {
        let disk: Arc<dyn Disk> = fresh();
        for (n, mount) in [mounted, mounted_slowly].into_iter().enumerate() {
            let fs = mount(&disk, n as u64 + 1);
            let ino = make(&fs, &format!("disk{n}"));
            let f = open(&fs, ino, libc::O_WRONLY);
            restore(&fs, &f);
            fs.io.sync_file(&f.inode, false, Wait::Yes, &Default::default()).expect("fsync");
            assert!(used(&fs, ino) <= 140 * WRITE_BYTES * 5 / 4, "{} bytes for {}", used(&fs, ino), 140 * WRITE_BYTES);
            fs.io.truncate(&f.inode, 1 << 40, false, Wait::Yes).expect("truncate");
            fs.close(f);
            assert_eq!(used(&fs, ino), 140 * WRITE_BYTES);
            // what a program has requested stays: 1000 chunks, and 16 places lie behind them
            let f = open(&fs, ino, libc::O_RDWR);
            fs.io.truncate(&f.inode, 0, false, Wait::Yes).expect("truncate");
            restore(&fs, &f);
            fs.fallocate_wait(&f, 0, 0, 1000 * WRITE_BYTES).expect("fallocate");
            fs.close(f);
            assert_eq!(used(&fs, ino), (1000 + 16 * 7) * WRITE_BYTES);
            fs.shutdown().expect("shutdown");
            fs.volume.journal.close().expect("clean");
        }
    }

    /// What lies past the end of the file would then look like a part of the request.
    #[test]
    fn a_request_keeps_no_blocks_that_were_allocated_in_advance() {
        let disk: Arc<dyn Disk> = fresh();
        let fs = mounted(&disk, 1);
        let f = open(&fs, make(&fs, "log"), libc::O_WRONLY);
        (0..20).for_each(|n| assert_eq!(write(&fs, &f, n * WRITE_BYTES, &[1; WRITE_BYTES as usize]).expect("write"), WRITE_BYTES as u32));
        fs.io.sync_file(&f.inode, false, Wait::Yes, &Default::default()).expect("fsync");
        assert!(used(&fs, f.ino()) > 20 * WRITE_BYTES);
        fs.fallocate_wait(&f, 0, 100 * WRITE_BYTES, WRITE_BYTES).expect("fallocate");
        assert_eq!(used(&fs, f.ino()), 21 * WRITE_BYTES);
        fs.close(f);
    }

    /// The host fails while it zeroes a disk that has a snapshot: the disk has new places for all its data, and a tree of extents.
    #[test]
    fn places_of_a_failed_host_are_freed_at_the_last_close() {
        let disk = fresh();
        let fs = mounted(&(disk.clone() as Arc<dyn Disk>), 1);
        let [ino, snapshot] = ["disk", "snapshot"].map(|name| make(&fs, name));
        let f = open(&fs, ino, libc::O_WRONLY);
        (0..400).for_each(|n| assert_eq!(write(&fs, &f, n * 2 * WRITE_BYTES, &[1; 4096]).expect("write"), 4096));
        fs.close(f);
        fs.snapshots().create(&[(ino, snapshot)]).expect("snapshot");
        let (before, mut at) = (used(&fs, ino), Some(0));
        while let Some(from) = at {
            at = fs.run(|tx| extent::stage_all(tx, ino, from, 800 * WRITE_BYTES / BLOCK_U64)).expect("places");
        }
        assert!(used(&fs, ino) >= before + 400 * 4096);
        fs.volume.checkpoint().expect("checkpoint");
        let (_, then) = replayed(Arc::new(disk.snapshot()));
        // this block has its place
        let again = open(&then, ino, libc::O_WRONLY);
        assert_eq!(write(&then, &again, 0, &[2; 4096]).expect("write"), 4096);
        then.close(again);
        assert_eq!(used(&then, ino), before);
    }

    #[test]
    fn blocks_of_a_failed_host_are_freed_when_the_file_is_written_again() {
        let disk = fresh();
        let fs = mounted(&(disk.clone() as Arc<dyn Disk>), 1);
        let f = open(&fs, make(&fs, "log"), libc::O_WRONLY);
        (0..20).for_each(|n| assert_eq!(write(&fs, &f, n * WRITE_BYTES, &[1; WRITE_BYTES as usize]).expect("write"), WRITE_BYTES as u32));
        fs.io.sync_file(&f.inode, false, Wait::Yes, &Default::default()).expect("fsync");
        let (_, then) = replayed(Arc::new(disk.snapshot()));
        assert!(used(&then, f.ino()) > 20 * WRITE_BYTES);
        let again = open(&then, f.ino(), libc::O_WRONLY);
        write(&then, &again, 0, b"x").expect("write");
        then.close(again);
        assert_eq!(used(&then, f.ino()), 20 * WRITE_BYTES);
        fs.close(f);
    }
}
