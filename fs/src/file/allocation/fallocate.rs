//! fallocate(2): preallocate blocks, punch holes, zero ranges.
//!
//! Invariant: all changes of the block mapping run with an EX lock and the exclusive I/O lock. A guest's sectors in the partial blocks at
//! both ends are zeroed afterwards, by ordinary writes, so that the other I/O of the disk does not wait for them.

use crate::error::{FsError, Step};
use crate::file::allocation::ahead::PUNCH_STEP;
use crate::file::extent_cache::clip;
use crate::file::io::FileIo;
use crate::file::open::open_inode::OpenInode;
use crate::file::pages::InodeAccess;
use crate::file::{OpenFile, SECTOR, blocks_of};
use crate::metadata::change_time::stamp;
use crate::metadata::extent::{self, Run, RunKind};
use crate::metadata::inode;
use crate::metadata::retained::MIN_IMAGE_BYTES;
use crate::metadata::transaction::{Effect, Tx};
use crate::metadata::version::Version;
use crate::volume::{Purpose, SPACE_RETRY_INTERVAL, Ticket, Wait};
use luna_dlm::Mode;
use luna_format::inode::{BODY_BYTES, FLAG_PREALLOCATED, Layout, MAX_SIZE};
use luna_format::{BLOCK_U64, Ino};
use luna_lun::AlignedBuf;
use std::cell::RefCell;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Do not change the file size.
pub const FALLOC_KEEP_SIZE: i32 = 1;
/// Make a hole. Needs [`FALLOC_KEEP_SIZE`].
pub const FALLOC_PUNCH_HOLE: i32 = 2;
/// Zero the range and keep or allocate its blocks.
pub const FALLOC_ZERO_RANGE: i32 = 16;

/// A request that fails undoes its allocations in at most this many holes.
const MAX_UNDONE_HOLES: usize = 1 << 16;

/// With fewer free blocks, a hole is punched only after its partial blocks have been copied, so that a lack of space changes nothing.
const MIN_FREE_BLOCKS_TO_DEFER: u64 = 4096;

const MAX_ZEROED_BLOCKS_PER_WRITE: u64 = 256;

/// Receives the parts of blocks that the caller must zero after it has released its locks.
type DeferredParts = RefCell<Vec<Range<u64>>>;

/// How to zero a range.
#[derive(Clone, Copy)]
pub(in crate::file) struct Zeroing<'a> {
    /// Whole blocks become unwritten instead of holes.
    pub(in crate::file) keeps_space: bool,
    pub(in crate::file) deferred: Option<&'a DeferredParts>,
}

/// The blocks that a range of a file lacks to be fully allocated.
#[derive(Default)]
struct Holes {
    /// Not more than [`MAX_UNDONE_HOLES`].
    holes: Vec<Run>,
    /// Blocks in all holes.
    blocks: u64,
    /// Blocks with inherited data.
    inherited: u64,
}

impl FileIo {
    /// [`Self::fallocate_for`] without a handle.
    #[cfg(test)]
    pub(crate) fn fallocate(&self, inode: &Arc<OpenInode>, mode: i32, offset: u64, len: u64, wait: Wait) -> Result<Option<()>, FsError> {
        self.change_blocks(&Ticket::default(), inode, mode, (offset, len), None, wait)
    }

    /// fallocate(2), which can be abandoned until it has its locks. `None`: it would have to wait, but `wait` is [`Wait::No`].
    pub(crate) fn fallocate_for(
        self: &Arc<Self>,
        ticket: &Ticket,
        file: &OpenFile,
        mode: i32,
        offset: u64,
        len: u64,
        wait: Wait,
    ) -> Result<Option<()>, FsError> {
        file.check_no_lost_writes()?;
        let parts = DeferredParts::default();
        let may_defer = wait == Wait::Yes && file.how.direct && (offset | len).is_multiple_of(SECTOR);
        let done = self.change_blocks(ticket, &file.inode, mode, (offset, len), may_defer.then_some(&parts), wait)?;
        self.zero_deferred_parts(&file.inode, &parts.take())?;
        // The change has written the buffer first, which may have failed.
        file.check_no_lost_writes()?;
        // Guests use fallocate(2) to write zeroes, so it needs the same durability as their writes.
        done.and(self.awaited_for_guest(&file.inode)).map_or(Ok(()), |seq| self.volume.sync_records_to(seq))?;
        Ok(done)
    }

    fn zero_deferred_parts(self: &Arc<Self>, inode: &Arc<OpenInode>, parts: &[Range<u64>]) -> Result<(), FsError> {
        if parts.is_empty() {
            return Ok(());
        }
        self.write_zeroes_and_wait(inode, parts)?;
        // This transaction keeps later changes from surviving a crash without these zeroes.
        self.volume.until_space(|| {
            let hold = self.volume.locks.hold(inode.handle.name(), Mode::Ex).map_err(|e| FsError::Withdrawn(e.to_string()))?;
            self.update_times(inode, &InodeAccess::Held(hold), 0, Wait::Yes).map(drop)
        })
    }

    fn change_blocks(
        &self,
        ticket: &Ticket,
        inode: &Arc<OpenInode>,
        mode: i32,
        (offset, len): (u64, u64),
        deferred: Option<&DeferredParts>,
        wait: Wait,
    ) -> Result<Option<()>, FsError> {
        let end = offset.checked_add(len).filter(|e| *e <= MAX_SIZE).ok_or(FsError::TooBig)?;
        if len == 0 {
            return Err(FsError::Invalid("length of fallocate"));
        }
        if wait == Wait::Yes {
            self.wait_at_gate();
        }
        // The wait of `with_ex` would keep its thread after the request was abandoned.
        if wait == Wait::Yes && ticket.may_be_abandoned() && inode.handle.available_mode() != Mode::Ex {
            drop(self.volume.hold_for(ticket, inode.handle.name(), Mode::Ex)?);
        }
        let keep = mode & FALLOC_KEEP_SIZE != 0;
        let bypass = &inode.bypass;
        (if mode & FALLOC_PUNCH_HOLE != 0 { &bypass.discards } else { &bypass.changes }).fetch_add(1, Ordering::Relaxed);
        let begin = |access: &InodeAccess| {
            ticket.pin()?;
            Ok::<_, FsError>(self.is_marked_for_write(inode) || self.mark_for_resize(inode, access, wait)?)
        };
        let record = |zeroed: Option<()>| zeroed.map(|()| self.record_zeroes(inode, offset..end, mode)).transpose();
        match mode & !FALLOC_KEEP_SIZE {
            0 => loop {
                let preallocate = |access: &InodeAccess| {
                    if !begin(access)? {
                        return Ok(None);
                    }
                    self.preallocate(inode, access, offset, end, keep, wait)?.map(|()| self.empty_ring()).transpose()
                };
                match self.with_ex(inode, wait, preallocate) {
                    Err(FsError::SpaceComing) => self.volume.sleep(SPACE_RETRY_INTERVAL),
                    result => break result,
                }
            },
            FALLOC_PUNCH_HOLE if keep => self.change_with_ex(inode, wait, |access| {
                let size = self.map_range(inode, access, 0, 1)?.size;
                if !begin(access)? {
                    return Ok(None);
                }
                let range = offset..end.min(size.next_multiple_of(BLOCK_U64).max(offset));
                record(self.zero_range(inode, access, range, Zeroing { keeps_space: false, deferred }, wait)?)
            }),
            FALLOC_ZERO_RANGE => self.change_with_ex(inode, wait, |access| {
                if !begin(access)? || self.zero_range(inode, access, offset..end, Zeroing { keeps_space: true, deferred }, wait)?.is_none()
                {
                    return Ok(None);
                }
                record(if keep { self.update_times(inode, access, end, wait) } else { self.grow(inode, access, end, wait) }?)
            }),
            _ => Err(FsError::NotSupported("this kind of fallocate")),
        }
    }

    fn preallocate(
        &self,
        inode: &Arc<OpenInode>,
        access: &InodeAccess,
        offset: u64,
        end: u64,
        keep: bool,
        wait: Wait,
    ) -> Result<Option<()>, FsError> {
        if self.map_range(inode, access, 0, 1)?.is_inline && !self.inline_to_extents(inode, access, wait)? {
            return Ok(None);
        }
        if !self.allocate_all(inode, access, (offset / BLOCK_U64, end.div_ceil(BLOCK_U64)), false, wait)? {
            return Ok(None);
        }
        let grows = !keep && end > self.map_range(inode, access, 0, 1)?.size;
        if grows { self.grow(inode, access, end, wait) } else { self.update_times(inode, access, end, wait) }
    }

    /// Allocates all holes in `from..to`, or none if there is too little space: a request for too much must not take what other files need.
    /// With `replaces_inherited`, it also stages copy-on-write destinations for inherited data, without changing that data. Returns `false`
    /// if it would have to wait, but `wait` is [`Wait::No`].
    fn allocate_all(
        &self,
        inode: &Arc<OpenInode>,
        access: &InodeAccess,
        (from, to): (u64, u64),
        replaces_inherited: bool,
        wait: Wait,
    ) -> Result<bool, FsError> {
        if wait == Wait::No {
            return Ok(false);
        }
        self.free_all_ahead(inode, access)?;
        let found = self.find_holes(inode, access, (from, to))?;
        let inherited = if replaces_inherited { found.inherited } else { 0 };
        let purpose = if replaces_inherited { Purpose::GuestWrite } else { Purpose::Request };
        if self.exceeds_quota_anyway(inode, access, found.blocks + inherited, purpose)? {
            return Err(FsError::NoSpace);
        }
        if !self.volume.has_room(found.blocks + inherited, purpose)? {
            return Err(self.volume.refuse());
        }
        let mut got = self.allocate_holes(inode, access, (from, to), to, wait);
        if inherited > 0 && matches!(got, Ok(true)) {
            // The last close frees what an error leaves behind.
            inode.allocated_ahead.store(true, Ordering::Release);
            got = self.run_in_steps(inode, access, wait, from, |tx, at| extent::stage_all(tx, inode.ino, at, to));
        }
        if matches!(&got, Err(e) if matches!(e, FsError::NoSpace | FsError::SpaceComing) || e.is_lun_full()) {
            // A quota was exceeded, another host took the space first, or the LUN has no space for metadata.
            if inherited > 0 {
                self.free_all_staged(inode, access)?;
            }
            for Run { logical, len, .. } in found.holes {
                self.run_in_steps(inode, access, wait, logical, |tx, at| extent::punch(tx, inode.ino, at, logical + len, PUNCH_STEP))?;
            }
        }
        got
    }

    /// Whether a request would exceed its quota even after it has cost all retained images there. A small one is checked only if this host
    /// knows of such images, because the check disturbs the other hosts.
    fn exceeds_quota_anyway(&self, inode: &OpenInode, access: &InodeAccess, blocks: u64, purpose: Purpose) -> Result<bool, FsError> {
        if blocks == 0 || !self.volume.retention().may_have_images() {
            return Ok(false);
        }
        let quota = self.quota_of(inode, access)?.unwrap_or(0);
        if blocks < MIN_IMAGE_BYTES / BLOCK_U64 && self.volume.retention().retained_in_quota(quota).files == 0 {
            return Ok(false);
        }
        self.volume.retention().exceeds_quota_anyway(quota, blocks, purpose)
    }

    fn quota_of(&self, inode: &OpenInode, access: &InodeAccess) -> Result<Option<u64>, FsError> {
        let read = self.transact(inode, access, Wait::Yes, |tx| Ok(inode::get(tx, inode.ino)?.quota))?;
        Ok(read.map(|(quota, _)| quota))
    }

    fn find_holes(&self, inode: &OpenInode, access: &InodeAccess, (from, to): (u64, u64)) -> Result<Holes, FsError> {
        let mut found = Holes::default();
        let mut at = from;
        while at < to {
            let runs = self.map_from(inode, access, at)?.runs();
            at = runs.last().map_or(to, |r| r.logical + r.len);
            for run in runs.iter().filter_map(|r| clip(r, from, to)) {
                match run.kind {
                    RunKind::Hole => {
                        found.blocks += run.len;
                        if found.holes.len() < MAX_UNDONE_HOLES {
                            found.holes.push(run);
                        }
                    }
                    RunKind::Inherited(_) => found.inherited += run.len,
                    RunKind::Written(_) | RunKind::Unwritten(_) | RunKind::Staged(_) | RunKind::Spare { .. } => {}
                }
            }
        }
        Ok(found)
    }

    /// Zeroes a range. Whole blocks become holes, or unwritten blocks if `keeps_space`; partial blocks at both ends are overwritten.
    ///
    /// Invariant: the data changes only when the file has all the blocks that this needs. So a request for which there is too little space
    /// changes no data. With `keeps_space`, the file keeps its blocks, so a preallocated image does not lose its space on a full volume.
    pub(in crate::file) fn zero_range(
        &self,
        inode: &Arc<OpenInode>,
        access: &InodeAccess,
        Range { start: offset, end }: Range<u64>,
        Zeroing { keeps_space, deferred }: Zeroing<'_>,
        wait: Wait,
    ) -> Result<Option<()>, FsError> {
        debug_assert!(inode.io_lock.is_wanted(), "no write may be in flight to blocks that are freed");
        if self.map_range(inode, access, 0, 1)?.is_inline {
            // Space beyond the body of the inode requires extents.
            if !keeps_space || end <= BODY_BYTES as u64 {
                return self.zero_inline(inode, access, offset, end, wait);
            }
            if !self.inline_to_extents(inode, access, wait)? {
                return Ok(None);
            }
        }
        if keeps_space && !self.allocate_all(inode, access, blocks_of(offset, end - offset), true, wait)? {
            return Ok(None);
        }
        let from = offset.div_ceil(BLOCK_U64);
        let to = end / BLOCK_U64;
        let parts = if from > to { [(offset, end), (0, 0)] } else { [(offset, from * BLOCK_U64), (to * BLOCK_U64, end)] };
        let parts: Vec<Range<u64>> = parts.into_iter().filter(|(start, end)| start < end).map(|(start, end)| start..end).collect();
        // With `keeps_space`, inherited blocks have their new locations by now.
        let needs_no_space = keeps_space || parts.is_empty();
        let copies_first = match deferred {
            None => true,
            Some(_) => !needs_no_space && !self.has_ample_space(inode, access)?,
        };
        if copies_first {
            for part in &parts {
                if !self.copy_inherited(inode, access, blocks_of(part.start, part.end - part.start), wait)? {
                    return Ok(None);
                }
            }
        }
        match deferred {
            Some(deferred) => *deferred.borrow_mut() = self.parts_with_data(inode, access, parts)?,
            None => parts.iter().try_for_each(|part| self.zero_part_of_block(inode, access, (part.start, part.end)))?,
        }
        let ino = inode.ino;
        let run = |step: fn(&mut Tx<'_>, Ino, u64, u64, usize) -> Step<Option<u64>>| {
            self.run_in_steps(inode, access, wait, from, |tx, at| step(tx, ino, at, to, PUNCH_STEP))
        };
        let is_zeroed = match (from < to, keeps_space) {
            (false, _) => true,
            (true, false) => match run(extent::punch) {
                Err(FsError::NoSpace) => self.zero_in_place(inode, access, from..to).map(|()| true)?,
                punched => punched?,
            },
            (true, true) => run(extent::blank)? && run(extent::blank_inherited)?,
        };
        if !is_zeroed {
            return Ok(None);
        }
        self.update_times(inode, access, 0, wait)
    }

    /// Stands in for a hole that cannot be recorded, because the volume has no block left to split a leaf. The blocks stay allocated.
    /// Fails if some of them are shared, since only new metadata could hide those.
    fn zero_in_place(&self, inode: &OpenInode, access: &InodeAccess, blocks: Range<u64>) -> Result<(), FsError> {
        let mut at = blocks.start;
        while at < blocks.end {
            let runs = self.map_from(inode, access, at)?.runs();
            at = runs.last().map_or(blocks.end, |run| run.logical + run.len);
            for run in runs.iter().filter_map(|run| clip(run, blocks.start, blocks.end)) {
                match run.kind {
                    RunKind::Written(start) => self.overwrite_with_zeroes(inode.ino, start..start + run.len)?,
                    kind if kind.data().is_some() => return Err(FsError::NoSpace),
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// Unlike the LUN's own command for that, this fails on a full LUN instead of waiting with the locks of the file.
    fn overwrite_with_zeroes(&self, ino: Ino, addresses: Range<u64>) -> Result<(), FsError> {
        for start in addresses.clone().step_by(MAX_ZEROED_BLOCKS_PER_WRITE as usize) {
            let zeroes = AlignedBuf::new(((addresses.end - start).min(MAX_ZEROED_BLOCKS_PER_WRITE) * BLOCK_U64) as usize);
            self.write_at(ino, start * BLOCK_U64, zeroes.bytes(), luna_lun::Durability::Plain)?;
        }
        Ok(())
    }

    /// Whether a few copy-on-writes will find space. Only the transaction that allocates them could tell that for a quota.
    fn has_ample_space(&self, inode: &OpenInode, access: &InodeAccess) -> Result<bool, FsError> {
        Ok(self.quota_of(inode, access)? == Some(0) && self.volume.free_data_blocks() >= MIN_FREE_BLOCKS_TO_DEFER)
    }

    /// Those parts of blocks that may not read as zeroes yet.
    fn parts_with_data(&self, inode: &OpenInode, access: &InodeAccess, parts: Vec<Range<u64>>) -> Result<Vec<Range<u64>>, FsError> {
        let mut with_data = Vec::new();
        for part in parts {
            let block = part.start / BLOCK_U64;
            let mapping = self.map_range(inode, access, block, block + 1)?;
            if part.start < mapping.size && mapping.runs().iter().any(|run| run.kind.data().is_some()) {
                with_data.push(part.start..part.end.min(mapping.size));
            }
        }
        Ok(with_data)
    }

    /// Updates the times of a file. If `upto` is past its end, an application has requested blocks there, and the last close keeps them.
    fn update_times(&self, inode: &OpenInode, access: &InodeAccess, upto: u64, wait: Wait) -> Result<Option<()>, FsError> {
        let ran = self.transact(inode, access, wait, |tx| {
            let now = tx.now_ns;
            // The zeroes in the blocks at both ends of a hole must survive if any later change survives.
            tx.reveal_data();
            inode::update(tx, inode.ino, |i| {
                i.mtime_ns = stamp(i, now);
                i.flags |= if upto > i.size { FLAG_PREALLOCATED } else { 0 };
            })
        })?;
        Ok(ran.map(drop))
    }

    /// Zeroes `from..to`, which lies inside one block. Its data is not inherited.
    fn zero_part_of_block(&self, inode: &OpenInode, access: &InodeAccess, (from, to): (u64, u64)) -> Result<(), FsError> {
        let b = from / BLOCK_U64;
        let runs = self.map_range(inode, access, b, b + 1)?.runs();
        let [Run { kind: RunKind::Written(at), .. }] = runs[..] else { return Ok(()) };
        let mut buf = AlignedBuf::new(BLOCK_U64 as usize);
        self.volume.disk.read_at(buf.bytes_mut(), at * BLOCK_U64)?;
        buf.bytes_mut()[(from - b * BLOCK_U64) as usize..(to - b * BLOCK_U64) as usize].fill(0);
        self.write_runs(inode.ino, &runs, buf.bytes(), luna_lun::Durability::Plain)
    }

    fn zero_inline(&self, inode: &OpenInode, access: &InodeAccess, offset: u64, end: u64, wait: Wait) -> Result<Option<()>, FsError> {
        let ino = inode.ino;
        let ran = self.transact(inode, access, wait, |tx| {
            let i = inode::get(tx, ino)?;
            Version::of(ino, &i).check_writable()?;
            let have = if i.layout == Layout::Inline as u8 { u64::from(i.inline_len) } else { 0 };
            let from = offset.min(have) as usize;
            let to = end.min(have) as usize;
            if from < to {
                inode::body_mut(tx, ino)?[from..to].fill(0);
                tx.effect(Effect::Inode(ino));
            }
            let now = tx.now_ns;
            inode::update(tx, ino, |i| i.mtime_ns = stamp(i, now))
        })?;
        Ok(ran.map(drop))
    }
}
