//! Open file handles: the flags of each, and the table that maps FUSE handle numbers to files.

use crate::error::FsError;
use crate::file::open::losses::{HandleCache, KnownWriteLosses};
use crate::file::open::open_inode::OpenInodeRef;
use crate::file::open::written_by::WrittenBy;
use crate::metadata::name_hints::Hint;
use luna_dlm::Mode;
use luna_format::Ino;
use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

/// Access mode and flags of a handle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize, serde::Serialize)]
pub struct OpenMode {
    /// Reading is allowed.
    pub read: bool,
    /// Writing is allowed.
    pub write: bool,
    /// `read(2)` uses the kernel's page cache. Cleared at open if an application may be writing the file.
    pub cached: bool,
    /// O_APPEND.
    pub append: bool,
    /// O_SYNC or O_DSYNC: a write is durable when it returns.
    pub sync: bool,
    /// O_DIRECT.
    pub direct: bool,
}

impl OpenMode {
    /// Whether applications can map pages writable through this handle. Such pages become dirty without a request to the daemon.
    pub(crate) fn can_map_writable(self) -> bool {
        self.read && self.write
    }

    /// The inverse of [`Self::from_flags`].
    pub(crate) fn flags(self) -> i32 {
        let access = match (self.read, self.write) {
            (true, true) => libc::O_RDWR,
            (false, true) => libc::O_WRONLY,
            (_, false) => libc::O_RDONLY,
        };
        let options = [(self.append, libc::O_APPEND), (self.sync, libc::O_DSYNC), (self.direct, libc::O_DIRECT)];
        options.into_iter().fold(access, |flags, (is_set, flag)| if is_set { flags | flag } else { flags })
    }

    /// From the flags of open(2). A handle that may write is never `cached`: the kernel would show its data to readers of this host before
    /// the write is ordered among the hosts.
    pub fn from_flags(flags: i32) -> Self {
        let access = flags & libc::O_ACCMODE;
        let read = access != libc::O_WRONLY;
        let write = access != libc::O_RDONLY;
        let direct = flags & libc::O_DIRECT != 0;
        Self {
            read,
            write,
            cached: read && !write && !direct,
            append: flags & libc::O_APPEND != 0,
            sync: flags & (libc::O_DSYNC | libc::O_SYNC) != 0,
            direct,
        }
    }
}

/// One open file handle.
#[derive(Debug)]
pub struct OpenFile {
    pub(crate) inode: OpenInodeRef,
    /// Access mode and flags.
    pub how: OpenMode,
    /// The file had the append-only flag when it was opened. fcntl(2) and mmap(2) do not know that, so each write is checked.
    pub(crate) is_append_only: AtomicBool,
    /// See [`crate::file::open::losses`].
    pub(crate) known_lost: AtomicU64,
    /// Once the inode has lost more, no write through this handle succeeds.
    pub(crate) write_losses: KnownWriteLosses,
    /// See [`crate::file::fsync`].
    pub(crate) cache: HandleCache,
    /// The name under which an image or a lock file was opened, or a file was created. It may have been renamed since.
    pub(crate) name: Mutex<Option<Hint>>,
    /// The handle looks like that of a VM on its disk (`mount::open_disks`).
    pub(crate) is_disk: AtomicBool,
    /// The process that has taken QEMU's image locks through this handle, or 0.
    pub(crate) qemu_pid: AtomicU32,
    /// The mirror says that nothing was written or cached through this handle.
    pub(crate) is_unused: AtomicBool,
    /// It was resumed without its name, which was that of a lock file of services.
    pub(crate) was_standing_by: AtomicBool,
    /// fsync(2) was called on this handle.
    pub(crate) has_flushed: AtomicBool,
    pub(crate) written_by: WrittenBy,
    /// The file was marked as damaged when this handle was opened (`mount/lost_writes.rs`).
    pub(crate) was_opened_damaged: AtomicBool,
}

impl OpenFile {
    /// The number of its inode.
    pub fn ino(&self) -> Ino {
        self.inode.ino
    }

    /// Fails if the file has lost buffered data since this handle was opened, or was damaged then and has not been repaired.
    pub(crate) fn check_no_lost_writes(&self) -> Result<(), FsError> {
        if self.was_opened_damaged.load(Ordering::Acquire) && self.inode.is_damaged.load(Ordering::Acquire) {
            return Err(FsError::Incomplete);
        }
        self.inode.write_losses.check(Some(self.write_losses))
    }

    /// The lock mode for direct reads through this handle. A writer reads under CW, so that its reads and overwrites share one lock.
    pub(crate) fn read_mode(&self) -> Mode {
        if self.how.write { Mode::Cw } else { Mode::Cr }
    }
}

/// The open files by number, and the numbers that may be reused.
#[derive(Debug, Default)]
struct Slots {
    files: BTreeMap<u64, Arc<OpenFile>>,
    free: Vec<u64>,
}

/// Open files by FUSE handle number.
#[derive(Debug, Default)]
pub(crate) struct HandleTable {
    slots: RwLock<Slots>,
}

impl HandleTable {
    /// Adds a file and returns its handle number, which is never 0.
    pub(crate) fn insert(&self, f: Arc<OpenFile>) -> u64 {
        let mut guard = self.slots.write();
        let Slots { files, free } = &mut *guard;
        let number = free.pop().unwrap_or_else(|| files.keys().next_back().map_or(1, |last| last + 1));
        files.insert(number, f);
        number
    }

    /// Adds a file whose number is given. No number is reused after that.
    pub(crate) fn insert_as(&self, number: u64, file: Arc<OpenFile>) {
        let mut slots = self.slots.write();
        slots.free.clear();
        slots.files.insert(number, file);
    }

    pub(crate) fn get(&self, fh: u64) -> Option<Arc<OpenFile>> {
        self.slots.read().files.get(&fh).cloned()
    }

    pub(crate) fn remove(&self, fh: u64) -> Option<Arc<OpenFile>> {
        let mut slots = self.slots.write();
        let file = slots.files.remove(&fh)?;
        slots.free.push(fh);
        Some(file)
    }

    /// The names under which these files are open.
    pub(crate) fn names_of(&self, wanted: &BTreeSet<Ino>) -> BTreeMap<Ino, Hint> {
        let slots = self.slots.read();
        let files = slots.files.values().filter(|file| wanted.contains(&file.ino()));
        files.filter_map(|file| Some((file.ino(), file.name.lock().clone()?))).collect()
    }

    /// Examines the open files without keeping a reference, which would delay their close.
    pub(crate) fn filter_map<T>(&self, examine: impl Fn(&OpenFile) -> Option<T>) -> Vec<T> {
        self.slots.read().files.values().filter_map(|file| examine(file)).collect()
    }

    /// Takes all handles of these files for those of VMs.
    pub(crate) fn mark_disks(&self, disks: &BTreeSet<Ino>) {
        for file in self.slots.read().files.values().filter(|file| disks.contains(&file.ino())) {
            file.is_disk.store(true, Ordering::Relaxed);
        }
    }

    /// All open files, with their handle numbers.
    pub(crate) fn all(&self) -> Vec<(u64, Arc<OpenFile>)> {
        self.slots.read().files.clone().into_iter().collect()
    }

    pub(crate) fn remove_all(&self) -> Vec<Arc<OpenFile>> {
        let mut guard = self.slots.write();
        guard.free.clear();
        std::mem::take(&mut guard.files).into_values().collect()
    }
}
