//! copy_file_range(2). A copy of a whole image that no process writes becomes a clone of it, so `cp` moves no data and needs no space.
//!
//! A copy arrives in several calls: the kernel asks for at most 4 GiB at a time, and `cp` makes one call for each range of data in a sparse image.
//! The first call makes the new file a clone that ends where the call ends; the rest of the image is hidden past the end of the file. Each later
//! call finds that the two files share the next blocks too, and moves the end. Blocks that have changed in the source by then are copied.
//!
//! A process that copies only a part of an image gets a copy, as far as the first call reveals that. A clone would use the space of the whole
//! image, until the last close frees what lies past the end.
//!
//! Invariant: the target never shows more than what was copied. Hidden data reads as zeroes if a call skips it or the file grows in another way.

use super::Fs;
use super::file_identity::File;
use crate::error::{FsError, Step};
use crate::file::defrag::fragmentation::survey;
use crate::file::{OpenFile, Search};
use crate::metadata::change_time::stamp;
use crate::metadata::extent;
use crate::metadata::transaction::{Effect, Tx};
use crate::metadata::{inode, lock_names};
use crate::volume::{Needs, Purpose, RunResult, Wait};
use luna_dlm::{LockError, Mode};
use luna_format::inode::{FLAG_SNAPSHOT, Inode, Layout};
use luna_format::{BLOCK_U64, Ino};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Files with fewer blocks are copied, because a clone would cost more than it saves.
const MIN_CLONE_BLOCKS: u64 = 64;
/// A writable file becomes copy-on-write when it is cloned, which only pays for disk images. The randomized unit tests use small files.
const MIN_LIVE_SOURCE_BYTES: u64 = if cfg!(test) { 1 } else { super::MIN_IMAGE_BYTES };
/// Attempts to get the locks of both files at once.
const MAX_ATTEMPTS: u32 = 3;

/// A range of two files, at the same offset in both.
#[derive(Clone, Copy)]
struct Part {
    source: Ino,
    target: Ino,
    at: u64,
    end: u64,
    /// The kernel has capped the length of the request.
    may_want_more: bool,
}

impl Fs {
    /// Copies up to `len` bytes and returns how many were copied. `may_want_more`: the kernel has capped the length. Waits for locks.
    ///
    /// # Errors
    /// Those of reading and writing.
    pub fn copy_range(
        self: &Arc<Self>,
        (from, at): (&OpenFile, u64),
        (to, target): (&OpenFile, u64),
        len: u64,
        may_want_more: bool,
    ) -> Result<u64, FsError> {
        from.check_no_lost_writes()?;
        to.check_no_lost_writes()?;
        let copied = self.share_or_copy((from, at), (to, target), len, may_want_more)?;
        // The copy has written the buffers of both files first, which may have failed.
        from.check_no_lost_writes()?;
        to.check_no_lost_writes().map(|()| copied)
    }

    fn share_or_copy(
        self: &Arc<Self>,
        (from, at): (&OpenFile, u64),
        (to, target): (&OpenFile, u64),
        len: u64,
        may_want_more: bool,
    ) -> Result<u64, FsError> {
        if at == target && at.is_multiple_of(BLOCK_U64) && from.inode.ino != to.inode.ino && len > 0 {
            let end = at.saturating_add(len);
            let part = Part { source: from.inode.ino, target: to.inode.ino, at, end, may_want_more };
            // Wait for space instead of falling back, because a copy of the data would need far more of it.
            match self.volume.until_space(|| self.share(from, to, part)) {
                Ok(0) => {}
                Ok(n) => return Ok(n),
                Err(e @ (FsError::Withdrawn(_) | FsError::Incomplete)) => return Err(e),
                // For example, the source is attached, or the feature level does not allow snapshots.
                Err(error) => tracing::debug!(ino = part.source, %error, "copying the data: the files cannot share it"),
            }
            self.volume.until_space(|| self.refuse_hopeless_copy(from, part))?;
        }
        self.io.copy_range((from, at), (to, target), len)
    }

    /// A copy of a whole image that cannot fit would purge all retained images and pause thin-provisioned VMs before it failed.
    fn refuse_hopeless_copy(&self, from: &OpenFile, part: Part) -> Result<(), FsError> {
        let source = self.run_reading([part.source], |tx| inode::get(tx, part.source))?;
        let target = self.run_reading([part.target], |tx| inode::get(tx, part.target))?;
        let is_new_image = source.size >= MIN_LIVE_SOURCE_BYTES && part.at < source.size && target.size == 0 && !target.has_extents();
        // The first data of a sparse image may be all that is wanted, so that guess is worth a refusal only to save retained images.
        let may_refuse = part.at == 0 && (part.may_want_more || part.end >= source.size) || self.volume.retention().may_have_images();
        if !is_new_image
            || !may_refuse
            || source.blocks <= self.free_below(part.target)?
            || !self.begins_whole_copy(from, source.size, part)?
        {
            return Ok(());
        }
        let mut data_blocks = 0;
        let mut next = Some(0);
        while let Some(window) = next {
            let step = self.run_reading([part.source], |tx| survey(tx, part.source, window))?;
            data_blocks += step.found.data_bytes / BLOCK_U64;
            next = step.next;
        }
        let exceeds_quota = self.volume.retention().may_have_images()
            && self.volume.retention().exceeds_quota_anyway(target.quota, data_blocks, Purpose::Request)?;
        if !exceeds_quota && self.volume.has_room(data_blocks, Purpose::Request)? { Ok(()) } else { Err(FsError::NoSpace) }
    }

    /// Returns how many bytes of `part` the target shares now; 0: the data must be copied.
    fn share(self: &Arc<Self>, from: &OpenFile, to: &OpenFile, part: Part) -> Result<u64, FsError> {
        let Part { source, target, at, end, .. } = part;
        let (s, t) = self.run_reading([source, target], |tx| Ok((inode::get(tx, source)?, inode::get(tx, target)?)))?;
        if at >= s.size {
            return Ok(0);
        }
        if t.origin != 0 && t.family == s.family(source) && at >= t.size {
            return self.extend_clone(from, to, part);
        }
        let is_new = t.size == 0 && t.layout == Layout::Empty as u8 && t.birth == 0 && t.family == 0 && t.mode & 0o6000 == 0;
        if !is_new
            || !s.has_extents()
            || s.blocks < MIN_CLONE_BLOCKS
            || !self.may_clone(from, &s, &t)?
            || !self.begins_whole_copy(from, s.size, part)?
        {
            return Ok(0);
        }
        // The source may get data in its leading hole before it is cloned. So such a clone starts with all of its content hidden.
        let visible_end = if at == 0 { end } else { 0 };
        let mut size = 0;
        self.snapshots().clone_file(File::new(source, s.generation), File::new(target, t.generation), |tx| {
            let now = tx.now_ns;
            size = inode::update(tx, target, |i| {
                i.mtime_ns = stamp(i, now);
                i.size = i.size.min(visible_end);
                i.size
            })?;
            Ok(())
        })?;
        to.inode.is_partial_clone.store(size < s.size, Ordering::Release);
        to.inode.allocated_ahead.fetch_or(size < s.size, Ordering::AcqRel);
        if at == 0 { Ok(size) } else { self.extend_clone(from, to, part) }
    }

    /// Whether `part` looks like the first call of a process that copies the whole file: only holes precede it, and it ends where the file or a
    /// range of data ends. A wrong guess never affects the content of the copy.
    fn begins_whole_copy(&self, file: &OpenFile, size: u64, part: Part) -> Result<bool, FsError> {
        let next_data = |offset| match self.io.seek(&file.inode, Search { offset, data: true }, Wait::Yes, &|| true) {
            Err(FsError::NoSuchOffset) => Ok(size),
            found => found?.ok_or(FsError::WouldBlock),
        };
        if part.at > 0 && next_data(0)? < part.at {
            return Ok(false);
        }
        Ok(part.may_want_more || part.end >= size || next_data(part.end)? > part.end && next_data(part.end - 1)? < part.end)
    }

    /// Whether the side effects of a clone on its source are acceptable for a mere copy. A snapshot does not change when it is cloned.
    fn may_clone(&self, file: &OpenFile, source: &Inode, target: &Inode) -> Result<bool, FsError> {
        if source.flags & FLAG_SNAPSHOT != 0 {
            return Ok(true);
        }
        // The shared blocks stay charged to the quota of the source, even after it is deleted. Anyone who can read a file could use up that quota.
        Ok(source.size >= MIN_LIVE_SOURCE_BYTES
            && source.quota == target.quota
            && !self.is_written(file)?
            && self.has_room_to_unshare(file.inode.ino, source)?)
    }

    /// Whether the source could still overwrite all the blocks that it has to itself now. If not, the copy should fail rather than its guest.
    fn has_room_to_unshare(&self, ino: Ino, source: &Inode) -> Result<bool, FsError> {
        let exclusive_blocks = source.blocks.saturating_add_signed(-source.inherited.max(0));
        if self.free_below(ino)? >= exclusive_blocks {
            return Ok(true);
        }
        self.volume.refresh_free_space()?;
        Ok(self.free_below(ino)? >= exclusive_blocks)
    }

    /// Whether a process has the file open for writing. Its writes would wait for the clone, and would be copy-on-write from then on.
    ///
    /// Another host pins the inode lock while it writes. The open lock cannot tell, because the copying process holds it too. An idle writer
    /// is known from the reports of its host, which are up to two seconds old.
    fn is_written(&self, file: &OpenFile) -> Result<bool, FsError> {
        if file.inode.writers.load(Ordering::Acquire) > 0 || self.volume.cluster.has_remote_writer(file.inode.ino) {
            return Ok(true);
        }
        // `try_want` would also fail for a hold on this host, such as that of a second copy of the same file.
        if file.inode.handle.available_mode().covers(Mode::Pr) {
            return Ok(false);
        }
        match self.volume.locks.try_want(file.inode.handle.name(), Mode::Pr) {
            Ok(_) => Ok(false),
            Err(LockError::WouldBlock) => Ok(true),
            Err(e @ LockError::Withdrawn) => Err(FsError::Withdrawn(e.to_string())),
        }
    }

    /// Moves the end of a clone to the end of what it shares with the source.
    fn extend_clone(&self, from: &OpenFile, to: &OpenFile, part: Part) -> Result<u64, FsError> {
        // Taking the lock makes other hosts write back their mapped pages. It is released again, because two copies in opposite directions
        // would otherwise deadlock.
        let seen = self.volume.locks.hold(from.inode.handle.name(), from.read_mode());
        drop(seen.map_err(|e| FsError::Withdrawn(e.to_string()))?);
        // Buffered data may lie in what both files still map as holes.
        self.io.flush_appends(&from.inode, Wait::Yes);
        let mut needs = Needs::from([(lock_names::inode(part.source), Mode::Cr)]);
        for _ in 0..MAX_ATTEMPTS {
            let done = self.io.with_ex(&to.inode, Wait::Yes, |access| {
                self.io.mark_under(&to.inode, access, Wait::Yes)?;
                self.io.clear_up_to(&to.inode, access, part.at / BLOCK_U64)?;
                let ran = self.volume.run_given(&access.held_locks(&to.inode.handle), &mut needs, Wait::ForLun, |tx| extend(tx, part))?;
                Ok(if let RunResult::Done(n, _) = ran { Some(n) } else { None })
            })?;
            if let Some(n) = done {
                return Ok(n);
            }
            let mut both = needs.clone();
            both.insert(*to.inode.handle.name(), Mode::Ex);
            self.volume.prepare(&mut both, |tx| extend(tx, part))?;
        }
        Ok(0)
    }
}

/// The caller has cleared the range between the end of the target and `at`, and has held the locks of the target since.
fn extend(tx: &mut Tx<'_>, Part { source, target, at, end, .. }: Part) -> Step<u64> {
    let s = inode::get(tx, source)?;
    let t = inode::get(tx, target)?;
    let end = end.min(s.size);
    if t.family != s.family(source) || t.size > at || at >= end {
        return Ok(0);
    }
    let Some(same) = extent::same_until(tx, [source, target], at / BLOCK_U64, end.div_ceil(BLOCK_U64))? else { return Ok(0) };
    let size = (same * BLOCK_U64).min(end);
    let now = tx.now_ns;
    inode::update(tx, target, |i| {
        i.mtime_ns = stamp(i, now);
        i.size = size;
    })?;
    tx.reveal_data();
    tx.effect(Effect::Size { ino: target, size });
    Ok(size - at)
}
