//! Blocking writes, in which one thread allocates the blocks, writes the data and marks the blocks as written. This path also handles inline
//! files and partial blocks. A function returns `None` or `false` if it would have to block under [`Wait::No`]; the write can then be retried.
//!
//! Invariant: the caller holds EX.

use super::request::WriteRequest;
use crate::error::FsError;
use crate::file::allocation::allocate::{convert_runs, update_inode_after_write};
use crate::file::blocks_of;
use crate::file::io::FileIo;
use crate::file::open::open_inode::OpenInode;
use crate::file::open::privileges::Privileges;
use crate::file::pages::InodeAccess;
use crate::metadata::extent::Run;
use crate::metadata::inode;
use crate::metadata::version::Version;
use crate::volume::{Ticket, Wait};
use luna_dlm::Mode;
use luna_format::BLOCK_U64;
use luna_format::inode::{BODY_BYTES, Layout, MAX_SIZE};
use luna_journal::Sequence;
use luna_lun::{AlignedBuf, Durability};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The context of one attempt at a blocking write.
pub(super) struct Steps<'a> {
    pub(super) io: &'a FileIo,
    pub(super) inode: &'a Arc<OpenInode>,
    pub(super) access: &'a InodeAccess,
    pub(super) request: &'a WriteRequest,
    pub(super) wait: Wait,
}

impl Steps<'_> {
    /// Writes whole blocks inside a file of `size` bytes, of which some are holes or unwritten. The caller holds the shared I/O lock.
    pub(super) fn fill_holes(&self, size: u64, data: &[u8]) -> Result<Option<u32>, FsError> {
        Ok(self.write_blocks(size, self.request.offset, data)?.then_some(self.request.len))
    }

    /// A write of any offset and length. Takes the exclusive I/O lock, and then pins the request.
    pub(super) fn write_exclusive(&self, data: &[u8], ticket: &Ticket) -> Result<Option<u32>, FsError> {
        let Self { io, inode, access, request, wait } = *self;
        let Some(_io_guard) = io.lock_exclusive_with(inode, wait) else { return Ok(None) };
        inode.write_losses.check(request.origin.known_losses())?;
        let probe = io.map_range(inode, access, request.offset / BLOCK_U64, request.offset / BLOCK_U64 + 1)?;
        ticket.pin()?;
        let size = probe.size;
        let pos = if request.is_append() { size } else { request.offset };
        let limit = if request.origin.keeps_size() { size } else { MAX_SIZE };
        if pos >= limit {
            // The kernel may write back mapped pages past the end of the file; that data is discarded.
            return if request.origin.keeps_size() { Ok(Some(request.len)) } else { Err(FsError::TooBig) };
        }
        let data = &data[..data.len().min((limit - pos) as usize)];
        let end = pos + data.len() as u64;
        let (first, last) = blocks_of(pos, data.len() as u64);
        let is_done = if probe.is_inline && end.max(size) <= BODY_BYTES as u64 {
            self.write_inline(pos, data)?
        } else {
            (!probe.is_inline || io.inline_to_extents(inode, access, wait)?)
                && (end <= size || io.zero_gap(inode, access, size, first, wait)?)
                && io.copy_inherited(inode, access, (first, last), wait)?
                && self.write_blocks(size, pos, data)?
        };
        if is_done && request.is_append() {
            io.record_append(inode, pos, data, request.keeps(probe.privileges))?;
        }
        Ok(is_done.then_some(if request.origin.keeps_size() { request.len } else { data.len() as u32 }))
    }

    /// Writes `data` at `pos` of a file of `size` bytes. None of its blocks is inherited.
    fn write_blocks(&self, size: u64, pos: u64, data: &[u8]) -> Result<bool, FsError> {
        let Self { io, inode, access, request, wait } = *self;
        let ino = inode.ino;
        let end = pos + data.len() as u64;
        let is_whole_and_inside = (pos | end).is_multiple_of(BLOCK_U64) && end <= size;
        debug_assert_eq!(access.mode(), Mode::Ex, "a blocking allocating write needs EX");
        debug_assert!(is_whole_and_inside || inode.io_lock.is_wanted(), "a partial or extending write needs the exclusive I/O lock");
        debug_assert!(end <= size || !request.origin.is_mapped_pages(), "a write-back of mapped pages must not extend a file");
        let Some(runs) = io.allocate_range(inode, access, size, blocks_of(pos, data.len() as u64), wait)? else { return Ok(false) };
        let merged = if (pos | end).is_multiple_of(BLOCK_U64) { None } else { Some(self.merge_partial_blocks(&runs, size, pos, data)?) };
        io.write_runs(ino, &runs, merged.as_ref().map_or(data, AlignedBuf::bytes), Durability::Plain)?;
        let lost = request.removes(inode.cache.read().privileges);
        let ran = io.transact(inode, access, wait, |tx| {
            convert_runs(tx, ino, &runs)?;
            update_inode_after_write(tx, ino, (end > size).then_some(end), lost)
        })?;
        inode.await_last_change();
        inode.recently_written.fetch_or(ran.is_some(), Ordering::Relaxed);
        self.sync_if_requested(ran.map(|((), seq)| seq))
    }

    /// Makes journal batch `seq`, which holds the write's last transaction, durable if the write is synchronous. Returns `false` if `seq` is
    /// `None`, which means that the transaction did not run.
    fn sync_if_requested(&self, seq: Option<Sequence>) -> Result<bool, FsError> {
        seq.filter(|_| self.request.is_sync()).map_or(Ok(()), |seq| self.io.volume.sync_to(seq))?;
        Ok(seq.is_some())
    }

    /// Reads the partly overwritten blocks at both ends and returns whole blocks with `data` in place.
    fn merge_partial_blocks(&self, runs: &[Run], size: u64, pos: u64, data: &[u8]) -> Result<AlignedBuf, FsError> {
        let end = pos + data.len() as u64;
        let (first, last) = blocks_of(pos, data.len() as u64);
        let mut buf = AlignedBuf::new(((last - first) * BLOCK_U64) as usize);
        let head = (!pos.is_multiple_of(BLOCK_U64)).then_some(first);
        let tail = (!end.is_multiple_of(BLOCK_U64) && end < size).then_some(last - 1);
        let mut edges: Vec<u64> = head.into_iter().chain(tail).collect();
        edges.dedup();
        for b in edges {
            let Some(r) = runs.iter().find(|r| (r.logical..r.logical + r.len).contains(&b)) else { continue };
            let Some(at) = r.kind.data() else { continue };
            let to = ((b - first) * BLOCK_U64) as usize;
            let block = &mut buf.bytes_mut()[to..to + BLOCK_U64 as usize];
            self.io.volume.disk.read_at(block, (at + b - r.logical) * BLOCK_U64)?;
            let valid = size.saturating_sub(b * BLOCK_U64).min(BLOCK_U64) as usize;
            block[valid..].fill(0);
        }
        let at = (pos - first * BLOCK_U64) as usize;
        buf.bytes_mut()[at..at + data.len()].copy_from_slice(data);
        Ok(buf)
    }

    /// Writes to a file whose data stays inline in its inode.
    fn write_inline(&self, pos: u64, data: &[u8]) -> Result<bool, FsError> {
        let Self { io, inode, access, request, wait } = *self;
        let ino = inode.ino;
        let from = pos as usize;
        let to = pos as usize + data.len();
        let ran = io.transact(inode, access, wait, |tx| {
            let i = inode::get(tx, ino)?;
            Version::of(ino, &i).check_writable()?;
            if !matches!(Layout::from_u8(i.layout), Some(Layout::Empty | Layout::Inline)) {
                // The file has become a clone of another file in the meantime.
                return Ok(false);
            }
            let old_len = if i.layout == Layout::Inline as u8 { i.inline_len as usize } else { 0 };
            let body = inode::body_mut(tx, ino)?;
            if from > old_len {
                body[old_len..from].fill(0);
            }
            body[from..to].copy_from_slice(data);
            inode::update(tx, ino, |i| {
                i.layout = Layout::Inline as u8;
                i.inline_len = old_len.max(to) as u32;
            })?;
            let lost = request.removes(Privileges::of(tx, ino, &i)?);
            update_inode_after_write(tx, ino, Some((to as u64).max(i.size)), lost).map(|()| true)
        })?;
        self.sync_if_requested(ran.filter(|(is_inline, _)| *is_inline).map(|(_, seq)| seq))
    }
}
