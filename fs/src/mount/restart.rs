//! The file system's part of `luna restart`.
//!
//! Once all requests have their replies, the order is [`Fs::hold_writes`], [`Fs::write_buffers`], `HeldWrites::stop_metadata`,
//! [`Fs::empty_journal`], the caller's write barrier, and [`Fs::save`]. As in a freeze, each step can be undone. Background work is simply cut
//! off, because it must survive a power failure at any point.
//!
//! Invariant: every acknowledged change is either durable or part of the saved state.

use super::Fs;
use super::qemu_locks::is_qemu_lock;
use super::snapshots::state::TokenKey;
use crate::error::FsError;
use crate::file::open::saved::SavedFiles;
use crate::file::{AttachedFile, OpenFile, OpenMode};
use crate::metadata::lock_names;
use crate::volume::{Ticket, Wait, apply_news};
use luna_dlm::CarriedLocks;
use luna_format::Ino;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// What the file system of a successor takes over.
#[derive(Deserialize, Serialize)]
pub struct SavedFs {
    files: SavedFiles,
    token_key: TokenKey,
    /// Without this, `df` and the decisions about free space would be wrong until all groups have been read.
    space: Vec<u8>,
    /// For `Journal::take_over`.
    pub journal_position: u64,
}

impl Fs {
    /// Writes the appended data and the modification times that cannot be carried.
    ///
    /// # Errors
    /// The LUN is full or has failed, or this host has withdrawn.
    pub fn write_buffers(&self) -> Result<(), FsError> {
        for inode in self.inodes.all().iter().filter_map(|inode| self.inodes.get_used(inode.ino)) {
            self.write_buffered_appends(&inode)?;
            self.io.close_appends(&inode);
        }
        self.io.write_mtimes_of_closed(&self.inodes, &self.files)
    }

    /// Makes all data durable, and leaves nothing to replay.
    ///
    /// # Errors
    /// The LUN has failed, or this host has withdrawn.
    pub fn empty_journal(&self) -> Result<(), FsError> {
        self.write_back_metadata()?;
        let journal = &self.volume.journal;
        journal.store_damage().and_then(|()| journal.persist_tail()).map_err(|e| self.volume.journal_failed(&e))?;
        self.io.trim_ring();
        self.flush_lun()
    }

    /// `None` if something has changed since [`Self::empty_journal`].
    pub fn save(self: &Arc<Self>) -> Option<SavedFs> {
        // The files come first: a modification time stops being pending only after it has entered the journal.
        let files = self.io.save_files(&self.files);
        let journal_position = self.volume.journal.empty_at().filter(|_| !self.io.has_appended() && self.volume.check_active().is_ok())?;
        Some(SavedFs { files, space: self.volume.known_space(), token_key: self.snapshots().save_token_key(), journal_position })
    }

    /// Takes over from a predecessor. Call it after the lock cache has its hooks, and before the reaper starts.
    ///
    /// # Errors
    /// The locks do not belong to this state.
    pub fn restore(self: &Arc<Self>, saved: &SavedFs, carried: &CarriedLocks) -> Result<(), FsError> {
        for lock in &carried.locks {
            self.volume.locks.granted(&lock.name, lock.mode, lock.value);
        }
        for (name, range) in &carried.ranges {
            self.posix.inherit(name, range);
        }
        apply_news(&self.volume, &saved.space);
        self.snapshots().restore_token_key(saved.token_key);
        self.io.restore_files(&saved.files, &self.inodes, &self.files)?;
        let qemu_locks = carried.ranges.iter().filter(|(_, range)| is_qemu_lock(range.start, range.end));
        self.files.mark_disks(&qemu_locks.filter_map(|(name, _)| lock_names::split(name)).map(|(_, ino)| ino).collect());
        Ok(())
    }

    /// Opens an image that a predecessor has attached. Never waits.
    ///
    /// # Errors
    /// Its loop device no longer has it open.
    pub fn restore_attachment(self: &Arc<Self>, ino: Ino) -> Result<(Arc<OpenFile>, AttachedFile), FsError> {
        let file = self
            .open_unmarked(&Ticket::default(), ino, OpenMode::from_flags(libc::O_WRONLY | libc::O_DIRECT), Wait::No)?
            .ok_or(FsError::WouldBlock)?;
        let attached = AttachedFile::without_limit(&self.io, &file);
        Ok((file, attached))
    }
}
