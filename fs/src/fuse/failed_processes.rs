//! Finds the processes that rely on a file lock that was not resumed. A lock usually protects other files, so these processes must not use the
//! volume beside its new holder.
//!
//! A request names only a thread. The process that took a lock may have exited, as flock(1) does in a shell script, or may leave the work to its
//! children. So a process fails if it has the handle of the lock, or descends from one that has failed. That lasts until the handle is closed.
//!
//! Invariants:
//! - While no lock is lost, a request pays one load of a flag.
//! - The thread of a request reads only the `status` files in `/proc`. Others can block while their process waits for this mount in execve(2).
//! - The mirror has every failed process, because a later daemon could not tell its handle from a new one of the same file.

use super::dying::can_identify_senders;
use super::signals::Thread;
use crate::file::mirror::table::{Entry, LostLock};
use crate::file::{Mirror, OpenMode};
use luna_format::Ino;
use luna_lun::boottime_ms;
use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, statx};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The kernel does not reuse the ID of a thread this quickly.
const VERDICT_LIFETIME_MS: u64 = 1000;
const MAX_LISTING_TIME: Duration = Duration::from_secs(2);
const MAX_ANCESTORS: usize = 256;
const MAX_EXAMINED: usize = 1 << 16;

/// The failed processes of one mount.
#[derive(Default)]
pub(super) struct FailedProcesses {
    has_lost_locks: AtomicBool,
    tracker: Mutex<Option<Tracker>>,
}

struct FailedProcess {
    /// It can be read only as long as the ID belongs to this process.
    status: File,
    /// The handles of the lost locks on which it relies.
    handles: BTreeSet<(Ino, u64)>,
}

struct Tracker {
    mirror: Arc<Mirror>,
    /// `MAJOR:MINOR` of the mount.
    device: String,
    can_identify_senders: bool,
    locks: Vec<(Ino, LostLock)>,
    failed: BTreeMap<u32, FailedProcess>,
    /// The handles through which a failed process may have mapped a file for writing. Its dirty pages outlast the lock, and the kernel does not
    /// say whose pages it writes back.
    mappable_handles: BTreeMap<u64, Ino>,
    /// The processes whose open files were listed. Whatever they open afterwards is a new handle.
    examined: BTreeSet<u32>,
    verdicts: BTreeMap<u32, bool>,
    verdicts_since_ms: u64,
}

impl FailedProcesses {
    /// Call it before the first request.
    pub(super) fn follow_mirror(&self, mirror: &Arc<Mirror>, device: &str) {
        let locks = mirror.table.lock().lost_locks();
        if locks.is_empty() {
            return;
        }
        let mut tracker = Tracker {
            mirror: Arc::clone(mirror),
            device: device.to_owned(),
            can_identify_senders: can_identify_senders(),
            locks,
            failed: BTreeMap::new(),
            mappable_handles: BTreeMap::new(),
            examined: BTreeSet::new(),
            verdicts: BTreeMap::new(),
            verdicts_since_ms: 0,
        };
        tracker.examine_all();
        *self.tracker.lock() = Some(tracker);
        self.has_lost_locks.store(true, Ordering::Release);
    }

    fn ask(&self, question: impl FnOnce(&mut Tracker) -> bool) -> bool {
        self.has_lost_locks.load(Ordering::Acquire) && self.tracker.lock().as_mut().is_some_and(question)
    }

    /// Whether the requests of this thread must fail.
    pub(super) fn has_thread(&self, tid: u32) -> bool {
        self.ask(|tracker| tracker.verdict(tid))
    }

    /// Whether a failed process may have changed the cached pages of this file.
    pub(super) fn may_have_mapped(&self, ino: Ino) -> bool {
        self.ask(|tracker| !tracker.can_identify_senders || tracker.mappable_handles.values().any(|file| *file == ino))
    }

    /// Call it when a handle is closed.
    pub(super) fn release(&self, number: u64) {
        if !self.has_lost_locks.load(Ordering::Acquire) {
            return;
        }
        let mut guard = self.tracker.lock();
        let Some(tracker) = guard.as_mut() else { return };
        tracker.locks.retain(|(_, lock)| lock.handle != number);
        tracker.failed.values_mut().for_each(|process| process.handles.retain(|(_, handle)| *handle != number));
        tracker.failed.retain(|_, process| !process.handles.is_empty());
        tracker.mappable_handles.remove(&number);
        tracker.verdicts.retain(|_, has_failed| !*has_failed);
        if tracker.locks.is_empty() && tracker.mappable_handles.is_empty() {
            *guard = None;
            self.has_lost_locks.store(false, Ordering::Release);
        }
    }
}

impl Tracker {
    fn examine_all(&mut self) {
        let entries = self.mirror.table.lock().entries();
        for (ino, entry) in entries {
            match entry {
                Entry::FailedProcess { handle, pid } if self.locks.iter().any(|(_, lock)| lock.handle == handle) => {
                    self.fail(pid, ino, handle)
                }
                _ => {}
            }
        }
        let names = std::fs::read_dir("/proc").into_iter().flatten().flatten().map(|entry| entry.file_name());
        names.filter_map(|name| name.to_str()?.parse().ok()).for_each(|pid| _ = self.examine_with_ancestors(pid));
    }

    fn verdict(&mut self, tid: u32) -> bool {
        if !self.can_identify_senders {
            return true;
        }
        if tid == 0 {
            return self.locks.iter().any(|(_, lock)| lock.pid == 0);
        }
        if boottime_ms() >= self.verdicts_since_ms + VERDICT_LIFETIME_MS {
            self.forget_exited();
        }
        let verdict = self.verdicts.get(&tid).copied().unwrap_or_else(|| self.examine_with_ancestors(tid));
        self.verdicts.insert(tid, verdict);
        verdict
    }

    fn forget_exited(&mut self) {
        self.verdicts.clear();
        self.verdicts_since_ms = boottime_ms();
        if self.examined.len() > MAX_EXAMINED {
            self.examined.retain(|pid| Path::new(&format!("/proc/{pid}")).exists());
        }
        let has_exited =
            |process: &FailedProcess| process.status.read_at(&mut [0], 0).is_err_and(|error| error.raw_os_error() == Some(libc::ESRCH));
        self.failed.retain(|_, process| !has_exited(process));
        for (ino, _) in &self.locks {
            self.mirror
                .table
                .lock()
                .remove(*ino, |entry| matches!(entry, Entry::FailedProcess { pid, .. } if !self.failed.contains_key(&pid)));
        }
    }

    /// Returns whether the process of this thread has failed. The daemon and init do not work under the locks of others.
    fn examine_with_ancestors(&mut self, tid: u32) -> bool {
        let lineage = std::iter::successors(Thread::read(tid), |thread| Thread::read(thread.parent()));
        let lineage: Vec<u32> =
            lineage.map(|thread| thread.process()).take_while(|pid| *pid != std::process::id()).take(MAX_ANCESTORS).collect();
        let mut inherited = BTreeSet::new();
        for pid in lineage.iter().rev().copied() {
            for (ino, handle) in self.lost_handles_of(pid).into_iter().chain(inherited.clone()) {
                self.fail(pid, ino, handle);
            }
            inherited.extend(self.failed.get(&pid).filter(|_| pid != 1).into_iter().flat_map(|process| process.handles.clone()));
        }
        !inherited.is_empty() || lineage.first().is_some_and(|pid| self.failed.contains_key(pid))
    }

    /// `/proc` shows only the file of a descriptor. So it is certain to be the failed handle only while that file has no other one.
    fn lost_handles_of(&mut self, pid: u32) -> Vec<(Ino, u64)> {
        if !self.examined.insert(pid) {
            return Vec::new();
        }
        let has_new_handle = |ino| self.mirror.table.lock().entries_of(ino).any(|entry| matches!(entry, Entry::Handle(_)));
        let may_have = |(ino, lock): &&(Ino, LostLock)| {
            let may_have_inherited = !lock.is_of_qemu && !has_new_handle(*ino);
            lock.pid == pid || may_have_inherited
        };
        let mut candidates: Vec<_> = self.locks.iter().filter(may_have).collect();
        if !candidates.is_empty() {
            let open_files = self.list_files(pid, "fd");
            candidates.retain(|(ino, lock)| open_files.as_ref().map_or(lock.pid == pid, |files| files.iter().any(|file| file.ino == *ino)));
        }
        candidates.into_iter().map(|(ino, lock)| (*ino, lock.handle)).collect()
    }

    fn fail(&mut self, pid: u32, ino: Ino, handle: u64) {
        if !self.failed.contains_key(&pid) {
            let Ok(status) = File::open(format!("/proc/{pid}/status")) else { return };
            tracing::warn!(pid, ino, "a process has lost a file lock, and gets I/O errors until the locked file is closed");
            self.note_mappable_handles(pid);
            self.failed.insert(pid, FailedProcess { status, handles: BTreeSet::new() });
        }
        let is_new = self.failed.get_mut(&pid).is_some_and(|process| process.handles.insert((ino, handle)));
        let entry = Entry::FailedProcess { handle, pid };
        let mut table = self.mirror.table.lock();
        if is_new && table.entries_of(ino).all(|known| known != entry) {
            table.add(ino, entry);
        }
    }

    fn note_mappable_handles(&mut self, pid: u32) {
        let files = ["fd", "map_files"].map(|links| self.list_files(pid, links));
        for file in files.iter().flatten().flatten().filter(|file| file.is_read_write) {
            for entry in self.mirror.table.lock().entries_of(file.ino) {
                if let Entry::Handle(handle) = entry
                    && OpenMode::from_flags(handle.flags).can_map_writable()
                {
                    self.mappable_handles.insert(handle.number, file.ino);
                }
            }
        }
    }

    /// The files of this mount behind the links in a directory of the process. `None` if they cannot be listed in time.
    fn list_files(&self, pid: u32, links: &str) -> Option<Vec<UsedFile>> {
        let directory = format!("/proc/{pid}/{links}");
        let device = self.device.clone();
        let list =
            move || Some(std::fs::read_dir(directory).ok()?.flatten().filter_map(|link| open_file_behind(&link.path(), &device)).collect());
        luna_sys::threads::finish_within("luna-processes", MAX_LISTING_TIME, list).ok()??
    }
}

struct UsedFile {
    ino: Ino,
    is_read_write: bool,
}

/// Sends no request to any file system.
fn open_file_behind(link: &Path, device: &str) -> Option<UsedFile> {
    const READ_WRITE: u32 = libc::S_IRUSR | libc::S_IWUSR;
    let file = statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::INO | StatxFlags::TYPE).ok()?;
    let is_on_mount = format!("{}:{}", file.stx_dev_major, file.stx_dev_minor) == device;
    // The permissions of the link are the access mode, which an `O_PATH` descriptor lacks.
    let access = link.symlink_metadata().ok()?.mode() & READ_WRITE;
    let is_handle = FileType::from_raw_mode(file.stx_mode.into()).is_file() && access != 0;
    (is_on_mount && is_handle).then_some(UsedFile { ino: file.stx_ino, is_read_write: access == READ_WRITE })
}
