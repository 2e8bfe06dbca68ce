//! Prepares the blocks of a file for new data: allocates holes, copies inherited blocks, moves data out of the inode, zeroes what lies past the end.
//!
//! Invariants: the caller has EX. To change the file size or a part of a block, it also has the exclusive I/O lock. Data past the end of
//! the file counts as zeroes, whatever the blocks on the LUN contain.
//!
//! Data that was durable is copied with FUA. A flush would not do: a target that restarts can lose its write cache without reporting it.

use crate::error::{FsError, Step};
use crate::file::allocation::ahead::PUNCH_STEP;
use crate::file::allocation::ahead::{CHUNK, range_to_allocate};
use crate::file::extent_cache::Coverage;
use crate::file::io::FileIo;
use crate::file::open::open_inode::OpenInode;
use crate::file::open::privileges::Privileges;
use crate::file::pages::InodeAccess;
use crate::metadata::change_time::stamp;
use crate::metadata::extent::{self, Run, RunKind};
use crate::metadata::transaction::{Effect, Tx};
use crate::metadata::version::Version;
use crate::metadata::{alloc, inode};
use crate::volume::{Needs, RunResult, Wait, statfs};
use luna_format::inode::{Extent, Layout};
use luna_format::{BLOCK_U64, Ino};
use luna_lun::{AlignedBuf, Durability};
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl FileIo {
    /// Writes data of file `ino` to byte `at`, and waits for the LUN, but not for space on it.
    pub(in crate::file) fn write_at(&self, ino: Ino, at: u64, data: &[u8], durability: Durability) -> Result<(), FsError> {
        let written = self.volume.disk.write_at_once(data, at, durability);
        self.note_write_of(ino, durability, written.is_ok());
        Ok(written?)
    }

    /// Makes the next fsync of the file flush the LUN, unless this write is durable. Even a failed one may have left data in the cache.
    pub(in crate::file) fn note_write_of(&self, ino: Ino, durability: Durability, has_succeeded: bool) {
        if durability == Durability::Plain || !has_succeeded {
            self.volume.note_data_write_of(ino);
        }
    }

    /// Like [`Self::write_at`], whole blocks to allocated runs.
    pub(in crate::file) fn write_runs(&self, ino: Ino, runs: &[Run], mut data: &[u8], durability: Durability) -> Result<(), FsError> {
        for r in runs {
            let at = r.kind.write_target().ok_or(FsError::Invalid("write to blocks that are not allocated"))?;
            let (chunk, later) = data.split_at((r.len * BLOCK_U64) as usize);
            data = later;
            self.write_at(ino, at * BLOCK_U64, chunk, durability)?;
        }
        Ok(())
    }

    /// Like [`Self::write_runs`], for runs that may be many and short.
    pub(in crate::file) fn write_runs_concurrently(
        &self,
        ino: Ino,
        runs: &[Run],
        mut data: &[u8],
        durability: Durability,
    ) -> Result<(), FsError> {
        // One or two runs are not worth a copy of the data, and a quick LUN is not worth other threads.
        if runs.len() <= 2 || self.volume.disk.is_quick(durability) {
            return self.write_runs(ino, runs, data, durability);
        }
        let mut writes = Vec::with_capacity(runs.len());
        for run in runs {
            let at = run.kind.write_target().ok_or(FsError::Invalid("write to blocks that are not allocated"))?;
            let mut copy = AlignedBuf::new((run.len * BLOCK_U64) as usize);
            let (part, later) = data.split_at(copy.len());
            copy.bytes_mut().copy_from_slice(part);
            writes.push((at * BLOCK_U64, copy));
            data = later;
        }
        let written = self.volume.write_in_parallel(writes, durability);
        self.note_write_of(ino, durability, written.is_ok());
        written
    }

    /// Allocates the holes in `first..last` and returns all runs of the range. `None`: it would have to wait, but `wait` is [`Wait::No`].
    pub(in crate::file) fn allocate_range(
        &self,
        inode: &Arc<OpenInode>,
        access: &InodeAccess,
        size: u64,
        (first, last): (u64, u64),
        wait: Wait,
    ) -> Result<Option<Vec<Run>>, FsError> {
        let mapping = self.map_range(inode, access, first, last)?;
        if mapping.is_allocated() {
            return Ok(Some(mapping.runs()));
        }
        let (from, to) = range_to_allocate(inode, size, (first, last));
        let ino = inode.ino;
        let want = to.max(size.div_ceil(BLOCK_U64));
        let got = match self.allocate_holes(inode, access, (from, to), want, wait) {
            Err(FsError::NoSpace) if (from, to) != (first, last) => self.allocate_holes(inode, access, (first, last), want, wait)?,
            other => other?,
        };
        if !got {
            return Ok(None);
        }
        let mapping = self.map_range(inode, access, first, last)?;
        if mapping.is_allocated() {
            Ok(Some(mapping.runs()))
        } else {
            Err(FsError::Damaged { ino, what: "allocated blocks are not mapped" })
        }
    }

    /// Allocates unwritten blocks for the holes in `from..to`. `want`: number of blocks that the file will probably need. Returns `false`
    /// if it would have to wait, but `wait` is [`Wait::No`].
    pub(in crate::file) fn allocate_holes(
        &self,
        inode: &OpenInode,
        access: &InodeAccess,
        (from, to): (u64, u64),
        want: u64,
        wait: Wait,
    ) -> Result<bool, FsError> {
        self.run_in_steps(inode, access, wait, from, |tx, at| {
            let next = extent::allocate(tx, inode.ino, at, to - at, want)?;
            Ok((next < to).then_some(next))
        })
    }

    /// Copies inherited blocks in `first..last`, so that they can be changed in place. The caller has EX and the exclusive I/O lock.
    /// Returns `false` if it would have to wait, but `wait` is [`Wait::No`].
    pub(crate) fn copy_inherited(
        &self,
        inode: &OpenInode,
        access: &InodeAccess,
        (first, last): (u64, u64),
        wait: Wait,
    ) -> Result<bool, FsError> {
        debug_assert!(inode.io_lock.is_wanted(), "a write to these blocks would be lost without the exclusive I/O lock");
        let ino = inode.ino;
        let held = access.held_locks(&inode.handle);
        let run = |needs: &mut Needs, body: &mut dyn FnMut(&mut Tx<'_>) -> Step<Vec<Run>>| match self
            .volume
            .run_given(&held, needs, wait, body)?
        {
            RunResult::Done(runs, _) => Ok(Some(runs)),
            RunResult::WouldWait => Ok::<_, FsError>(None),
        };
        for from in (first..last).step_by(CHUNK as usize) {
            let mapping = self.map_range(inode, access, from, last.min(from + CHUNK))?;
            if mapping.coverage == Coverage::Unknown {
                return Err(FsError::Damaged { ino, what: "the blocks of a write are not mapped" });
            }
            for inherited in mapping.runs().iter().filter(|r| matches!(r.kind, RunKind::Inherited(_))) {
                if wait == Wait::No {
                    return Ok(false);
                }
                let mut needs = Needs::new();
                let end = inherited.logical + inherited.len;
                // The last close frees the staged blocks that were not used.
                inode.allocated_ahead.store(true, Ordering::Release);
                let is_crowded = statfs(&self.volume).is_crowded();
                let mut is_full = false;
                let targets = loop {
                    let targets = run(&mut needs, &mut |tx| {
                        let runs = extent::write_targets(tx, ino, inherited.logical, end)?;
                        extent::stage(tx, ino, &runs, is_crowded)?;
                        extent::write_targets(tx, ino, inherited.logical, end)
                    });
                    match targets {
                        Ok(Some(targets)) if targets.iter().all(|r| r.kind.write_target().is_some()) => break targets,
                        Ok(_) => {}
                        // Reclaim the spare extent, which may never be used.
                        Err(FsError::NoSpace) if !std::mem::replace(&mut is_full, true) => self.free_all_staged(inode, access)?,
                        Err(e) => return Err(e),
                    }
                };
                let mut data = AlignedBuf::new((inherited.len * BLOCK_U64) as usize);
                self.volume.disk.read_at(data.bytes_mut(), inherited.kind.data().unwrap_or(0) * BLOCK_U64)?;
                self.write_runs(ino, &targets, data.bytes(), Durability::Fua)?;
                run(&mut needs, &mut |tx| convert_runs(tx, ino, &targets).map(|()| Vec::new()))?;
                inode.defrag.note_displaced(inherited.len);
            }
        }
        Ok(true)
    }

    /// Punches out the inherited blocks in `from..to` that were never written. The caller has EX and the exclusive I/O lock.
    pub(crate) fn drop_inherited_zeroes(&self, inode: &OpenInode, access: &InodeAccess, (from, to): (u64, u64)) -> Result<bool, FsError> {
        let step = |tx: &mut Tx<'_>, at| Ok(Some(extent::drop_inherited_zeroes(tx, inode.ino, at, to)?).filter(|next| *next < to));
        self.run_in_steps(inode, access, Wait::Yes, from, step)
    }

    /// Call this before the file grows past block `upto`. Makes the range between the old end and `upto` read as zeroes. Returns `false` if
    /// it would have to wait, but `wait` is [`Wait::No`].
    pub(in crate::file) fn zero_gap(
        &self,
        inode: &Arc<OpenInode>,
        access: &InodeAccess,
        size: u64,
        upto: u64,
        wait: Wait,
    ) -> Result<bool, FsError> {
        let end_block = size.div_ceil(BLOCK_U64);
        if upto < end_block {
            return Ok(true);
        }
        if !size.is_multiple_of(BLOCK_U64) {
            let b = size / BLOCK_U64;
            if !self.copy_inherited(inode, access, (b, b + 1), wait)? {
                return Ok(false);
            }
            let mapping = self.map_range(inode, access, b, b + 1)?;
            if let [Run { kind: RunKind::Written(at), .. }] = mapping.runs()[..] {
                let mut buf = AlignedBuf::new(BLOCK_U64 as usize);
                self.volume.disk.read_at(buf.bytes_mut(), at * BLOCK_U64)?;
                let keep = (size % BLOCK_U64) as usize;
                if buf.bytes()[keep..].iter().any(|x| *x != 0) {
                    buf.bytes_mut()[keep..].fill(0);
                    self.write_runs(inode.ino, &mapping.runs(), buf.bytes(), Durability::Plain)?;
                }
            }
        }
        let ino = inode.ino;
        if upto == end_block {
            return Ok(true);
        }
        // After a crash during a truncation there can be written blocks past the end.
        self.run_in_steps(inode, access, wait, end_block, |tx, from| extent::punch_written(tx, ino, from, upto, PUNCH_STEP))
    }

    /// Moves the data of a small file from the inode to a block. Returns `false` if it would have to wait, but `wait` is [`Wait::No`].
    ///
    /// An inode has no room for an unwritten extent beside its data. So one transaction allocates and maps the block, or else a crash could
    /// leave it without an owner.
    pub(in crate::file) fn inline_to_extents(&self, inode: &Arc<OpenInode>, access: &InodeAccess, wait: Wait) -> Result<bool, FsError> {
        let mapping = self.map_range(inode, access, 0, 1)?;
        let Some(bytes) = mapping.inline else { return Ok(true) };
        if !bytes.is_empty() && wait == Wait::No {
            return Ok(false);
        }
        let ino = inode.ino;
        let ran = self.transact(inode, access, wait, |tx| {
            if inode::get(tx, ino)?.layout != Layout::Inline as u8 {
                return Ok(());
            }
            inode::body_mut(tx, ino)?.fill(0);
            inode::update(tx, ino, |i| {
                i.layout = Layout::Empty as u8;
                i.inline_len = 0;
                i.count = 0;
            })?;
            if !bytes.is_empty() {
                let physical = alloc::filled_block(tx, &bytes)?;
                extent::insert(tx, ino, Extent { logical: 0, physical, len: 1, flags: 0 })?;
            }
            tx.effect(Effect::Inode(ino));
            Ok(())
        })?;
        Ok(ran.is_some())
    }
}

/// Marks runs as written whose data is on the LUN.
pub(in crate::file) fn convert_runs(tx: &mut Tx<'_>, ino: Ino, runs: &[Run]) -> Step<()> {
    let mut adoption = extent::Adoption::new(ino);
    convert_runs_of_batch(tx, ino, runs, &mut adoption)?;
    adoption.finish(tx)
}

/// Like [`convert_runs`], for one of several writes. The caller must finish `adoption`.
pub(in crate::file) fn convert_runs_of_batch(tx: &mut Tx<'_>, ino: Ino, runs: &[Run], adoption: &mut extent::Adoption) -> Step<()> {
    for r in runs {
        match r.kind {
            RunKind::Unwritten(_) => adoption.finish(tx).and_then(|()| extent::convert(tx, ino, r.logical, r.len))?,
            RunKind::Staged(_) => adoption.finish(tx).and_then(|()| extent::adopt(tx, ino, r.logical, r.len))?,
            RunKind::Spare { at, slot } => adoption.add(tx, r.logical..r.logical + r.len, slot, at)?,
            RunKind::Hole | RunKind::Written(_) | RunKind::Inherited(_) => {}
        }
    }
    Ok(())
}

/// Updates the inode after a write: times, the file size if it grew, and the privileges that the write removes.
pub(in crate::file) fn update_inode_after_write(tx: &mut Tx<'_>, ino: Ino, grown: Option<u64>, lost: Privileges) -> Step<()> {
    lost.remove(tx, ino)?;
    let now = tx.now_ns;
    inode::update(tx, ino, |i| i.mtime_ns = stamp(i, now))?;
    grow_inode(tx, ino, grown)
}

/// Sets the file size after a write, if it grew.
pub(in crate::file) fn grow_inode(tx: &mut Tx<'_>, ino: Ino, grown: Option<u64>) -> Step<()> {
    Version::of(ino, &inode::get(tx, ino)?).check_writable()?;
    let (size, is_small) = inode::update(tx, ino, |i| {
        i.size = i.size.max(grown.unwrap_or(0));
        (i.size, matches!(Layout::from_u8(i.layout), Some(Layout::Empty | Layout::Inline)))
    })?;
    tx.effect(if is_small { Effect::Inode(ino) } else { Effect::Size { ino, size } });
    Ok(())
}
