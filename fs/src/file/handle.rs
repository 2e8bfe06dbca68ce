//! Open file handles: the flags of each, and the table that maps FUSE handle numbers to files.

use super::losses::HandleCache;
use super::open_inode::OpenInodeRef;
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
    /// See [`super::losses`].
    pub(crate) known_lost: AtomicU64,
    /// See [`super::fsync`].
    pub(crate) cache: HandleCache,
    /// The name under which an image was opened or a file was created. It may have been renamed since.
    pub(crate) name: Mutex<Option<Hint>>,
    /// The handle looks like that of a VM on its disk (`mount::open_disks`).
    pub(crate) is_disk: AtomicBool,
    /// The process that has taken QEMU's image locks through this handle, or 0.
    pub(crate) qemu_pid: AtomicU32,
}

impl OpenFile {
    /// The number of its inode.
    pub fn ino(&self) -> Ino {
        self.inode.ino
    }

    /// The lock mode for direct reads through this handle. A writer reads under CW, so that its reads and overwrites share one lock.
    pub(crate) fn read_mode(&self) -> Mode {
        if self.how.write { Mode::Cw } else { Mode::Cr }
    }
}

/// The open files by index, and the indexes that are free.
#[derive(Debug, Default)]
struct Slots {
    files: Vec<Option<Arc<OpenFile>>>,
    free: Vec<usize>,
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
        let at = free.pop().unwrap_or_else(|| {
            files.push(None);
            files.len() - 1
        });
        files[at] = Some(f);
        at as u64 + 1
    }

    pub(crate) fn get(&self, fh: u64) -> Option<Arc<OpenFile>> {
        let at = usize::try_from(fh.checked_sub(1)?).ok()?;
        self.slots.read().files.get(at)?.clone()
    }

    pub(crate) fn remove(&self, fh: u64) -> Option<Arc<OpenFile>> {
        let at = usize::try_from(fh.checked_sub(1)?).ok()?;
        let mut guard = self.slots.write();
        let f = guard.files.get_mut(at)?.take()?;
        guard.free.push(at);
        Some(f)
    }

    /// The names under which these files are open.
    pub(crate) fn names_of(&self, wanted: &BTreeSet<Ino>) -> BTreeMap<Ino, Hint> {
        let slots = self.slots.read();
        let files = slots.files.iter().flatten().filter(|file| wanted.contains(&file.ino()));
        files.filter_map(|file| Some((file.ino(), file.name.lock().clone()?))).collect()
    }

    /// Examines the open files without keeping a reference, which would delay their close.
    pub(crate) fn filter_map<T>(&self, examine: impl Fn(&OpenFile) -> Option<T>) -> Vec<T> {
        self.slots.read().files.iter().flatten().filter_map(|file| examine(file)).collect()
    }

    /// Takes all handles of these files for those of VMs.
    pub(crate) fn mark_disks(&self, disks: &BTreeSet<Ino>) {
        for file in self.slots.read().files.iter().flatten().filter(|file| disks.contains(&file.ino())) {
            file.is_disk.store(true, Ordering::Relaxed);
        }
    }

    /// All open files, with their handle numbers.
    pub(super) fn all(&self) -> Vec<(u64, Arc<OpenFile>)> {
        (1..).zip(&self.slots.read().files).filter_map(|(number, file)| Some((number, file.clone()?))).collect()
    }

    /// Fills an empty table with handles whose numbers the kernel already has.
    pub(super) fn restore(&self, mut handles: BTreeMap<u64, Arc<OpenFile>>) {
        let last = handles.keys().next_back().copied().unwrap_or(0);
        let files: Vec<_> = (1..=last).map(|number| handles.remove(&number)).collect();
        let free = (0..files.len()).filter(|at| files[*at].is_none()).collect();
        *self.slots.write() = Slots { files, free };
    }

    pub(crate) fn remove_all(&self) -> Vec<Arc<OpenFile>> {
        let mut guard = self.slots.write();
        guard.free.clear();
        std::mem::take(&mut guard.files).into_iter().flatten().collect()
    }
}
