//! Reads metadata blocks into the cache, and zeroes segments before they are used for metadata.
//!
//! Invariant: a block enters the cache only if its checksum, kind, address and owner are right.

use super::Volume;
use crate::error::{Fetch, FsError};
use crate::metadata::alloc::{add_pending_free, may_zero, remove_pending_free};
use crate::metadata::cache::PendingFree;
use crate::metadata::{extent, quota};
use luna_format::inode::Inode;
use luna_format::{BLOCK_U64, Block, CheckError, Expect, HEADER_BYTES, Kind};
use luna_journal::Sequence;
use std::sync::Arc;
use zerocopy::IntoBytes;

/// Maximum number of bitmap blocks in one read. A group of 1 GiB has 9.
const BITMAPS_AHEAD: u64 = 32;

impl Volume {
    /// Reads a block into the cache. The caller holds its lock.
    pub(crate) fn fetch(&self, f: &Fetch) -> Result<(), FsError> {
        if f.block >= self.sb().total_blocks {
            return Err(CheckError::Field { block: f.block, what: "address of a metadata block", found: f.block }.into());
        }
        if f.kind == Kind::AgBitmap {
            return self.fetch_bitmaps(f);
        }
        let fetch = self.meta.lock().fetch_begin();
        let read = self.read_block(f);
        let done = read.as_ref().ok().map(|image| (Arc::clone(image), f.kind));
        let overtaken = self.meta.lock().fetch_end(fetch, f.block, f.lock, done);
        match read {
            Err(e) if !overtaken || matches!(e, FsError::Lun(_)) => Err(e),
            _ => Ok(()),
        }
    }

    /// Reads a bitmap block and the following ones in one request, because a search for free space needs all of them.
    fn fetch_bitmaps(&self, f: &Fetch) -> Result<(), FsError> {
        let (start, _) = self.sb().ag_region(f.owner.min(self.sb().ag_count - 1));
        let end = start + 1 + self.sb().bitmaps();
        let mut read = Block::zeroed_vec(end.saturating_sub(f.block).clamp(1, BITMAPS_AHEAD) as usize);
        let fetches: Vec<_> = read.iter().map(|_| self.meta.lock().fetch_begin()).collect();
        let done = self.disk.read_at(read.as_mut_bytes(), f.block * BLOCK_U64);
        let mut first = Ok(());
        let mut meta = self.meta.lock();
        for ((n, b), fetch) in read.into_iter().enumerate().zip(fetches) {
            let one = Fetch { block: f.block + n as u64, ..*f };
            let checked = if done.is_ok() { self.check_read(&one, &b) } else { Ok(()) };
            let good = done.is_ok() && checked.is_ok();
            let overtaken = meta.fetch_end(fetch, one.block, f.lock, good.then(|| (Arc::new(b), f.kind)));
            if n == 0 && !overtaken {
                first = checked;
            }
        }
        done?;
        first
    }

    fn read_block(&self, f: &Fetch) -> Result<Arc<Block>, FsError> {
        let mut b = Block::zeroed();
        self.disk.read_at(&mut b.0, f.block * BLOCK_U64)?;
        self.check_read(f, &b)?;
        Ok(Arc::new(b))
    }

    /// Checks that a block is valid and is the requested one.
    pub(super) fn check_read(&self, f: &Fetch, b: &Block) -> Result<(), FsError> {
        match luna_format::open(b, &Expect { kind: f.kind, volume: self.id, block: f.block, owner: Some(f.owner) }) {
            Ok(_) => {}
            // The inode was freed, and its block has another use now. The caller has an old inode number.
            Err(CheckError::Kind { .. }) if f.kind == Kind::Inode => return Err(FsError::Stale),
            // The same for a quota that was removed.
            Err(CheckError::Kind { .. } | CheckError::Owner { .. }) if matches!(f.kind, Kind::Quota | Kind::Grant) => {
                return Err(FsError::Stale);
            }
            Err(e) => return Err(e.into()),
        }
        if f.kind == Kind::Inode {
            luna_format::inode::check(b)?;
            if let Some(i) = b.view::<Inode>(HEADER_BYTES) {
                self.follow_clock(i.ctime_ns);
            }
        }
        quota::check_block(b, f.kind)?;
        Ok(extent::check_block(b, f.kind, &self.sb())?)
    }

    /// From now on, the first segment of a group is provisioned before its first use, like every other metadata segment, so that write-back
    /// succeeds even if a thin-provisioned LUN is full. Also lets requests wait for space on such a LUN.
    pub fn enable_provisioning(&self) {
        self.meta.lock().provisions_groups = true;
    }

    /// Writes zeroes to a free segment on the LUN and flushes. Otherwise replay could take bytes that a guest wrote
    /// there for a metadata block (rule R7). The caller holds the lock of the group. Meanwhile the segment counts as
    /// pending free, so that this host does not allocate from it.
    pub(super) fn zero_segment(&self, start: u64, len: u64) -> Result<(), FsError> {
        let _one = self.zeroing.take();
        {
            let mut meta = self.meta.lock();
            if !may_zero(&mut meta, &self.sb(), start, len) {
                return Ok(());
            }
            let run = PendingFree { len, sequence: Sequence::MAX, discarding: false };
            add_pending_free(&mut meta, &self.sb(), start, run);
        }
        // This also provisions the segment on a thin LUN. Otherwise all write-back on this host could later stall on it.
        let done = self.disk.allocate(start * BLOCK_U64, len * BLOCK_U64).map_err(FsError::from);
        // Noted like a data write: if this flush fails, data of the guests may be lost, too.
        let done = done.and_then(|()| self.flush_data_to(self.journal.note_data_write()));
        let mut meta = self.meta.lock();
        remove_pending_free(&mut meta, &self.sb(), start);
        if let Some(ag) = self.sb().ag_of(start).filter(|_| done.is_ok()) {
            meta.zeroed.insert(start, ag);
        }
        done
    }
}
