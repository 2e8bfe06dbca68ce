//! The open files of a mount, as its daemon passes them to a successor (`luna restart`).
//!
//! Invariant: restoring them needs neither the LUN nor another host, because nobody answers the kernel meanwhile.

use crate::error::FsError;
use crate::file::io::FileIo;
use crate::file::open::losses::{Files, HandleCache};
use crate::file::open::open_inode::{OpenInode, OpenInodes};
use crate::file::open::written_by::WrittenBy;
use crate::file::{HandleTable, OpenFile, OpenMode};
use crate::metadata::lock_names;
use crate::metadata::name_hints::Hint;
use crate::volume::Wait;
use luna_dlm::Mode;
use luna_format::Ino;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

/// All open files.
#[derive(Deserialize, Serialize)]
pub(crate) struct SavedFiles {
    inodes: BTreeMap<Ino, SavedInode>,
    losses: Files,
    failure_before_cache_loss: u64,
}

/// The fields of [`OpenInode`] that are no cache.
#[derive(Deserialize, Serialize)]
struct SavedInode {
    handles: Vec<SavedHandle>,
    generation: u64,
    pending_mtime: i64,
    first_write_ms: u64,
    has_pages: bool,
    has_posix_locks: bool,
    allocated_ahead: bool,
    must_sweep: bool,
    is_orphan: bool,
    is_partial_clone: bool,
    is_snapshot: bool,
    is_unnamed: bool,
}

#[derive(Deserialize, Serialize)]
struct SavedHandle {
    number: u64,
    mode: OpenMode,
    is_append_only: bool,
    known_lost: u64,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_lost_writes: bool,
    has_unchecked_cache_loss: bool,
    failure_at_open: u64,
    name: Option<Hint>,
}

impl SavedInode {
    fn of(inode: &OpenInode) -> Self {
        let is_orphan = inode.opens.lock().orphan;
        Self {
            handles: Vec::new(),
            generation: inode.generation.load(SeqCst),
            pending_mtime: inode.pending_mtime.load(SeqCst),
            first_write_ms: inode.usage.first_write_ms.load(SeqCst),
            has_pages: inode.pages.is_present(),
            has_posix_locks: inode.has_posix_locks.load(SeqCst),
            allocated_ahead: inode.allocated_ahead.load(SeqCst),
            must_sweep: inode.must_sweep.load(SeqCst),
            is_orphan,
            is_partial_clone: inode.is_partial_clone.load(SeqCst),
            is_snapshot: inode.is_snapshot.load(SeqCst),
            is_unnamed: inode.is_unnamed.load(SeqCst),
        }
    }

    fn restore(&self, io: &FileIo, inode: &OpenInode) -> Result<(), FsError> {
        let locks = &io.volume.locks;
        let hold = locks.try_hold(&lock_names::open(inode.ino), Mode::Pr).ok_or(FsError::Invalid("an open file has lost its lock"))?;
        let count = |counts: fn(OpenMode) -> bool| self.handles.iter().filter(|handle| counts(handle.mode)).count() as u32;
        let mut opens = inode.opens.lock();
        opens.total = count(|_| true);
        opens.hold = Some(hold);
        opens.orphan = self.is_orphan;
        drop(opens);
        inode.writers.store(count(|mode| mode.write), SeqCst);
        inode.pages.inherit(count(OpenMode::can_map_writable), self.has_pages, locks.mode(inode.handle.name()));
        inode.generation.store(self.generation, SeqCst);
        io.volume.follow_clock(self.pending_mtime);
        inode.pending_mtime.store(self.pending_mtime, SeqCst);
        inode.usage.first_write_ms.store(self.first_write_ms, SeqCst);
        inode.has_posix_locks.store(self.has_posix_locks, SeqCst);
        inode.allocated_ahead.store(self.allocated_ahead, SeqCst);
        inode.must_sweep.store(self.must_sweep, SeqCst);
        inode.is_partial_clone.store(self.is_partial_clone, SeqCst);
        inode.is_snapshot.store(self.is_snapshot, SeqCst);
        inode.is_unnamed.store(self.is_unnamed, SeqCst);
        Ok(())
    }
}

impl FileIo {
    /// Stores the pending modification times that no handle will carry. May wait for other hosts.
    pub(crate) fn write_mtimes_of_closed(&self, inodes: &OpenInodes, handles: &HandleTable) -> Result<(), FsError> {
        let open: BTreeSet<Ino> = handles.all().iter().map(|(_, file)| file.ino()).collect();
        inodes.all().iter().filter(|inode| !open.contains(&inode.ino)).try_for_each(|inode| self.write_mtime(inode, Wait::Yes).map(drop))
    }

    pub(crate) fn save_files(&self, handles: &HandleTable) -> SavedFiles {
        let cache_losses = self.follow_losses();
        let mut inodes = BTreeMap::new();
        for (number, file) in handles.all() {
            inodes.entry(file.ino()).or_insert_with(|| SavedInode::of(&file.inode)).handles.push(SavedHandle {
                number,
                mode: file.how,
                is_append_only: file.is_append_only.load(SeqCst),
                known_lost: file.known_lost.load(SeqCst),
                has_lost_writes: file.check_no_lost_writes().is_err(),
                has_unchecked_cache_loss: file.cache.losses.load(SeqCst) != cache_losses.count,
                failure_at_open: file.cache.failure,
                name: file.name.lock().clone(),
            });
        }
        SavedFiles { inodes, losses: self.losses.0.lock().clone(), failure_before_cache_loss: cache_losses.failure_before }
    }

    /// The lock cache must already have the carried locks.
    pub(crate) fn restore_files(&self, saved: &SavedFiles, inodes: &Arc<OpenInodes>, handles: &HandleTable) -> Result<(), FsError> {
        let cache_losses = self.follow_losses().count;
        self.cache_losses.0.lock().failure_before = saved.failure_before_cache_loss;
        self.losses.0.lock().clone_from(&saved.losses);
        for (ino, saved_inode) in &saved.inodes {
            let reference = || inodes.get_or_insert(*ino, &self.volume.locks);
            let inode = reference();
            saved_inode.restore(self, &inode)?;
            let before_loss = inode.write_losses.known();
            inode.write_losses.add();
            for handle in &saved_inode.handles {
                let losses = if handle.has_unchecked_cache_loss { u64::MAX } else { cache_losses };
                let file = OpenFile {
                    inode: reference(),
                    how: handle.mode,
                    is_append_only: handle.is_append_only.into(),
                    known_lost: handle.known_lost.into(),
                    write_losses: if handle.has_lost_writes { before_loss } else { inode.write_losses.known() },
                    cache: HandleCache { losses: losses.into(), failure: handle.failure_at_open },
                    name: handle.name.clone().into(),
                    is_disk: (handle.mode.write && handle.mode.direct && handle.name.is_some()).into(),
                    qemu_pid: 0.into(),
                    was_standing_by: false.into(),
                    has_flushed: false.into(),
                    written_by: WrittenBy::default(),
                    was_opened_damaged: false.into(),
                    is_unused: false.into(),
                };
                handles.insert_as(handle.number, Arc::new(file));
            }
        }
        Ok(())
    }
}
