//! lseek(2) with SEEK_DATA and SEEK_HOLE. Allocated blocks that were never written count as a hole.
//!
//! An image can have millions of runs, one for each block that was written after a snapshot. So a search goes in steps: each looks at the
//! runs that one transaction reads, and continues at the end of the last one. It holds no lock between steps, so writes can continue on
//! other hosts.
//!
//! On this host they cannot, because the kernel holds the inode's lock until the reply. So while the file is open for writing here, a search
//! ends after [`MAX_STEPS_BESIDE_WRITER`] steps. SEEK_DATA then reports data where it stands. SEEK_HOLE samples the rest of the file at growing
//! distances, and reports the first hole that it finds. Reporting only the end of the file would be allowed too, but QEMU would then copy
//! all holes of a thin image.
//!
//! Invariant: a hole may be reported as data, but data is never reported as a hole.

use crate::error::FsError;
use crate::file::io::FileIo;
use crate::file::open::mapping::FileMapping;
use crate::file::open::open_inode::OpenInode;
use crate::file::pages::InodeAccess;
use crate::volume::Wait;
use luna_dlm::Mode;
use luna_format::BLOCK_U64;
use luna_format::inode::MAX_SIZE;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// These steps cover at least 6,000 extents.
const MAX_STEPS_BESIDE_WRITER: u32 = 8;
/// The last distance between two samples is halved this often, to find where the holes begin.
const BISECTIONS: u32 = 6;

/// How much of the extent tree a step reads if its first block is not cached.
#[derive(Clone, Copy)]
enum Reach {
    /// Several leaves, and the next ones are read ahead.
    Scan,
    /// One leaf.
    Sample,
}

/// The arguments of a seek.
#[derive(Clone, Copy)]
pub(crate) struct Search {
    /// The offset at which the search begins.
    pub(crate) offset: u64,
    /// `true` for SEEK_DATA, `false` for SEEK_HOLE.
    pub(crate) data: bool,
}

/// Result of one step.
enum Progress {
    Found(u64),
    /// There is nothing before this offset.
    ContinueAt(u64),
}

impl FileIo {
    /// The offset of the next data or hole. `None`: it would have to wait, or takes more than one step, but `wait` is [`Wait::No`]. `should_continue` is
    /// called between two steps, without locks; the search ends when it returns `false`.
    pub(crate) fn seek(
        &self,
        inode: &Arc<OpenInode>,
        search: Search,
        wait: Wait,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<Option<u64>, FsError> {
        let mut from = search.offset;
        let mut steps = 0;
        loop {
            match self.seek_once(inode, search, (from, Reach::Scan), wait) {
                Ok(Some(Progress::Found(at))) => return Ok(Some(at)),
                Ok(Some(Progress::ContinueAt(next))) if wait == Wait::Yes => from = next,
                Ok(_) | Err(FsError::WouldBlock) if wait == Wait::No => return Ok(None),
                Ok(_) => return Err(FsError::WouldBlock),
                Err(e) => return Err(e),
            }
            if !should_continue() {
                return Err(FsError::Interrupted);
            }
            steps += 1;
            if steps >= MAX_STEPS_BESIDE_WRITER && inode.writers.load(Ordering::Acquire) > 0 {
                return if search.data { Ok(Some(from)) } else { self.sample_for_hole(inode, search, from).map(Some) };
            }
        }
    }

    /// A hole or the end of the file, at or after `data_end`. The number of samples grows with the logarithm of the file's size.
    fn sample_for_hole(&self, inode: &Arc<OpenInode>, search: Search, mut data_end: u64) -> Result<u64, FsError> {
        let sample = |offset: u64| {
            let from = offset.min(MAX_SIZE - 1) / BLOCK_U64 * BLOCK_U64;
            self.seek_once(inode, search, (from, Reach::Sample), Wait::Yes)?.ok_or(FsError::WouldBlock)
        };
        let mut hole = loop {
            match sample(data_end + (data_end - search.offset))? {
                Progress::Found(at) => break at,
                Progress::ContinueAt(next) => data_end = next,
            }
        };
        for _ in 0..BISECTIONS {
            if data_end >= hole {
                break;
            }
            let middle = data_end.midpoint(hole);
            match sample(middle)? {
                Progress::Found(at) if at < hole => hole = at,
                Progress::Found(_) | Progress::ContinueAt(_) => data_end = middle.next_multiple_of(BLOCK_U64),
            }
        }
        Ok(hole)
    }

    /// One step, with the locks that it needs.
    fn seek_once(&self, inode: &Arc<OpenInode>, search: Search, start: (u64, Reach), wait: Wait) -> Result<Option<Progress>, FsError> {
        let hold = match inode.handle.try_hold(Mode::Cr) {
            Some(h) => h,
            None if wait == Wait::No => return Ok(None),
            None => self.volume.locks.hold_read(inode.handle.name()).map_err(|e| FsError::Withdrawn(e.to_string()))?,
        };
        if !inode.pages.may_be_dirty() {
            let Some(_io_guard) = self.lock_shared_with(inode, wait) else { return Ok(None) };
            return self.search(inode, &InodeAccess::Held(hold), search, start).map(Some);
        }
        // A hole may have data in dirty mapped pages that the kernel has not written back. Invalidating the pages makes it do so.
        drop(hold);
        if wait == Wait::No {
            return Ok(None);
        }
        let hold = self.volume.locks.hold(inode.handle.name(), Mode::Ex).map_err(|e| FsError::Withdrawn(e.to_string()))?;
        let _no_pages = inode.pages.direct_write();
        let _io_guard = self.lock_shared(inode);
        self.search(inode, &InodeAccess::Held(hold), search, start).map(Some)
    }

    /// Searches the runs from offset `from` on. The caller has the inode lock and the I/O lock.
    fn search(&self, inode: &OpenInode, access: &InodeAccess, search: Search, (from, reach): (u64, Reach)) -> Result<Progress, FsError> {
        let start = from / BLOCK_U64;
        let Search { offset, data } = search;
        let (size, found) = match Self::find_cached(inode, start, data) {
            Some(known) => known,
            None => {
                let mapping = match reach {
                    Reach::Scan => self.map_from(inode, access, start)?,
                    Reach::Sample => self.map_rest_of_leaf(inode, access, start)?,
                };
                (mapping.size, mapping.find(start, data))
            }
        };
        if offset >= size {
            return Err(FsError::NoSuchOffset);
        }
        let (Ok(block) | Err(block)) = found;
        let at = from.max(block.saturating_mul(BLOCK_U64));
        match found {
            Ok(_) if at < size => Ok(Progress::Found(at)),
            Err(_) if at < size => Ok(Progress::ContinueAt(at)),
            _ if data => Err(FsError::NoSuchOffset),
            // The end of the file counts as a hole.
            _ => Ok(Progress::Found(size)),
        }
    }

    /// Searches the cached runs from block `start` on. Returns the file size, and the result as of [`FileMapping::find`]. `None`: that block is not
    /// cached.
    fn find_cached(inode: &OpenInode, start: u64, data: bool) -> Option<(u64, Result<u64, u64>)> {
        let v = inode.cache.read();
        let found = v.extents.find(start, |kind| kind.data().is_some() == data);
        (v.loaded && !v.is_inline && found != Err(start)).then_some((v.size, found))
    }
}

impl FileMapping {
    /// The first block with data (or hole, if not `data`) from block `start` on, where the mapping begins. If there is none, the block where the
    /// search must continue.
    fn find(&self, start: u64, data: bool) -> Result<u64, u64> {
        if self.is_inline {
            // A hole starts at a block boundary, as in larger files.
            let end = self.inline.as_ref().map_or(0, |b| (b.len() as u64).div_ceil(BLOCK_U64));
            return match (data, start < end) {
                (true, true) | (false, false) => Ok(start),
                (false, true) => Ok(end),
                (true, false) => Err(u64::MAX),
            };
        }
        let runs = self.runs();
        let end = runs.last().map_or(u64::MAX, |r| r.logical + r.len);
        runs.iter().find(|r| r.kind.data().is_some() == data).map(|r| r.logical).ok_or(end)
    }
}
