//! Byte-range and whole-file locks of applications, passed on to the lock manager.
//!
//! A waiting request blocks no thread: the lock client keeps its reply. One watcher thread checks every 200 ms whether a waiting process
//! has a pending signal or has exited (`signals`), and cancels its request.
//!
//! **flock(2).** Its locks share one space of ranges with those of fcntl(2), as in NFS. But the two differ
//! when an upgrade is refused or waits: flock(2) loses the old lock, fcntl(2) keeps it. So flock(2) is first tried without waiting.
//!
//! **Close.** The kernel does not say whose locks end with a handle. FLUSH names the closing process, but not an open file that owns locks
//! of F_OFD_SETLK. RELEASE names an owner only after flock(2). So [`LockOwners`] records the owners that locked through each handle. FLUSH
//! removes the process, and the owners that are left at RELEASE are open files that end with the handle.
//!
//! Invariants: every request gets exactly one reply; a cancelled one gets EINTR. After RELEASE, no lock is left of an owner that used only
//! that handle.

use super::killable::{Killable, Unsent};
use super::signals::has_signal;
use crate::error::FsError;
use crate::file::open::open_inode::OpenInode;
use crate::mount::Fs;
use fuser::{Errno, LockType, ReplyEmpty, ReplyLock};
use luna_dlm::Urgency;
use luna_dlm::posix::{Op, PosixError, PosixLock, PosixResult, Space, Token};
use luna_format::Ino;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The offset with which FUSE says "to the end".
pub(super) const END_OF_FILE: u64 = i64::MAX as u64;
/// Interval at which waiting processes are checked for signals.
const SIGNAL_POLL: Duration = Duration::from_millis(200);
/// A pending signal is checked again after this delay (`signals`).
const SIGNAL_RECHECK_DELAY: Duration = Duration::from_millis(10);

/// A lock request from FUSE.
#[derive(Clone, Debug)]
pub(super) struct LockRequest {
    pub(super) inode: Arc<OpenInode>,
    pub(super) handle: u64,
    pub(super) owner: u64,
    pub(super) start: u64,
    pub(super) end: u64,
    pub(super) typ: LockType,
    pub(super) pid: u32,
    /// The requesting thread.
    pub(super) tid: u32,
}

/// What a request for a lock does if it meets a conflict.
#[derive(Clone, Copy)]
pub(super) struct OnConflict {
    pub(super) waits: bool,
    /// True for flock(2).
    pub(super) loses_old_lock: bool,
}

impl LockRequest {
    fn start(&self, fs: &Arc<Fs>, op: Op, done: impl FnOnce(PosixResult) + Send + 'static) -> Token {
        urgency(fs, self.handle).apply(|| fs.start_file_lock(&self.inode, self.handle, op, Box::new(done)))
    }

    fn lock(&self, fs: &Fs) -> PosixLock {
        let end = if self.end >= END_OF_FILE { u64::MAX } else { self.end };
        let owner = fs.posix.owner(self.owner);
        PosixLock { space: Space::Range, owner, start: self.start, end, write: self.typ == LockType::Write, pid: self.pid }
    }
}

/// The urgency that an application has stated when it opened this handle ([`luna_format::lock_files`]).
fn urgency(fs: &Fs, handle: u64) -> Urgency {
    let is_standing_by = fs.files.get(handle).is_some_and(|file| fs.is_standing_by(&file));
    if is_standing_by { Urgency::Background } else { Urgency::current() }
}

/// The owners that have locked through each handle, as (inode, handle, owner).
#[derive(Default)]
pub(super) struct LockOwners {
    pub(super) all: Mutex<BTreeSet<(Ino, u64, u64)>>,
}

impl LockOwners {
    /// `owner` requests a lock through the handle.
    pub(super) fn add(&self, ino: Ino, fh: u64, owner: u64) {
        self.all.lock().insert((ino, fh, owner));
    }

    /// The process `owner` has closed a descriptor of the handle, so its locks on the inode are released now. At RELEASE it would be too
    /// late: by then the process may have opened and locked the file again.
    pub(super) fn remove(&self, ino: Ino, fh: u64, owner: u64) {
        self.all.lock().remove(&(ino, fh, owner));
    }

    /// The handle ends. Returns the owners whose locks must be released now. An owner is the address of a kernel object. If the kernel has
    /// reused it for a newer open file that has locked already, the locks belong to that file and are released with it.
    pub(super) fn remove_handle(&self, ino: Ino, fh: u64) -> Vec<u64> {
        let mut all = self.all.lock();
        let gone: Vec<u64> = all.range((ino, fh, 0)..=(ino, fh, u64::MAX)).map(|(_, _, owner)| *owner).collect();
        if gone.is_empty() {
            return gone;
        }
        for owner in &gone {
            all.remove(&(ino, fh, *owner));
        }
        let elsewhere: BTreeSet<u64> = all.range((ino, 0, 0)..=(ino, u64::MAX, u64::MAX)).map(|(_, _, owner)| *owner).collect();
        gone.into_iter().filter(|owner| !elsewhere.contains(owner)).collect()
    }
}

/// Requests that wait for a lock.
#[derive(Default)]
pub(super) struct LockWaiters {
    list: Mutex<BTreeMap<u64, (Token, u32)>>,
    next: std::sync::atomic::AtomicU64,
    has_watcher: std::sync::atomic::AtomicBool,
}

impl LockWaiters {
    pub(super) fn count(&self) -> usize {
        self.list.lock().len()
    }

    /// A thread that waits for a lock.
    pub(super) fn any(&self) -> Option<u32> {
        self.list.lock().values().next().map(|(_, tid)| *tid)
    }
}

fn errno(e: PosixError) -> Errno {
    match e {
        PosixError::WouldBlock => Errno::EAGAIN,
        PosixError::Interrupted => Errno::EINTR,
        PosixError::Deadlock => Errno::from_i32(libc::EDEADLK),
        PosixError::NoLocks => Errno::from_i32(libc::ENOLCK),
        PosixError::Invalid => Errno::EINVAL,
        PosixError::Withdrawn => super::convert::errno(&FsError::Withdrawn(e.to_string())),
    }
}

/// F_GETLK.
pub(super) fn get_lock(fs: &Arc<Fs>, request: &LockRequest, reply: Killable<ReplyLock>) {
    let done = move |got: PosixResult| {
        let Some(reply) = reply.take() else { return };
        match got {
            Ok(Some(l)) => {
                let end = if l.end == u64::MAX { END_OF_FILE } else { l.end };
                reply.send(|reply| reply.locked(l.start, end, if l.write { LockType::Write } else { LockType::Read }, l.pid));
            }
            Ok(None) => reply.send(|reply| reply.locked(0, 0, LockType::Unlock, 0)),
            Err(e) => reply.send(|reply| reply.error(errno(e))),
        }
    };
    request.start(fs, Op::Get(request.lock(fs)), done);
}

fn send_reply(reply: Unsent<ReplyEmpty>, got: PosixResult) {
    match got {
        Ok(_) => reply.send(ReplyEmpty::ok),
        Err(e) => reply.error(errno(e)),
    }
}

/// F_SETLK, F_SETLKW and flock(2).
pub(super) fn set_lock(
    fs: &Arc<Fs>,
    waiters: &Arc<LockWaiters>,
    request: &LockRequest,
    on_conflict: OnConflict,
    reply: Unsent<ReplyEmpty>,
) {
    let lock = request.lock(fs);
    if request.typ == LockType::Unlock {
        let op = Op::Unset { space: lock.space, owner: lock.owner, start: lock.start, end: lock.end };
        request.start(fs, op, move |got| send_reply(reply, got));
        return;
    }
    if on_conflict.waits && !on_conflict.loses_old_lock {
        return wait_for_lock(fs, waiters, request, reply);
    }
    let theirs = Arc::clone(fs);
    let waiters = Arc::clone(waiters);
    let refused = request.clone();
    let done = move |got: PosixResult| {
        if on_conflict.loses_old_lock && got == Err(PosixError::WouldBlock) {
            let fs = Arc::clone(&theirs);
            theirs.pool.spawn(move || retry_refused(&fs, &waiters, &refused, on_conflict.waits, reply));
        } else {
            send_reply(reply, got);
        }
    };
    request.start(fs, Op::Set { lock, wait: false }, done);
}

/// Releases the old lock of an owner whose flock(2) was refused. Then waits, if the request is a blocking one.
fn retry_refused(fs: &Arc<Fs>, waiters: &Arc<LockWaiters>, request: &LockRequest, sleep: bool, reply: Unsent<ReplyEmpty>) {
    let op = Op::release_owner(Space::Range, fs.posix.owner(request.owner));
    let (sender, released) = std::sync::mpsc::channel();
    request.start(fs, op, move |result| _ = sender.send(result));
    if let Ok(Err(e)) = released.recv() {
        return reply.error(errno(e));
    }
    if sleep { wait_for_lock(fs, waiters, request, reply) } else { reply.error(errno(PosixError::WouldBlock)) }
}

/// Replies when the lock is granted or the caller receives a signal.
fn wait_for_lock(fs: &Arc<Fs>, waiters: &Arc<LockWaiters>, request: &LockRequest, reply: Unsent<ReplyEmpty>) {
    let key = waiters.next.fetch_add(1, Ordering::Relaxed);
    let theirs = Arc::clone(waiters);
    let answered = Arc::new(Mutex::new(false));
    let flag = Arc::clone(&answered);
    let done = move |got: PosixResult| {
        *flag.lock() = true;
        theirs.list.lock().remove(&key);
        send_reply(reply, got);
    };
    let token = request.start(fs, Op::Set { lock: request.lock(fs), wait: true }, done);
    let answered = answered.lock();
    if !*answered {
        waiters.list.lock().insert(key, (token, request.tid));
        start_watcher(fs, waiters);
    }
}

/// Releases all locks of an owner on the file, then calls `then`.
pub(super) fn release_owner(fs: &Arc<Fs>, inode: &Arc<OpenInode>, handle: u64, owner: u64, then: impl FnOnce() + Send + 'static) {
    if !inode.has_posix_locks.load(Ordering::Acquire) {
        return then();
    }
    let op = Op::release_owner(Space::Range, fs.posix.owner(owner));
    urgency(fs, handle).apply(|| fs.start_file_lock(inode, handle, op, Box::new(move |_| then())));
}

/// Starts the thread that checks waiting processes for signals, unless it is running.
fn start_watcher(fs: &Fs, waiters: &Arc<LockWaiters>) {
    if waiters.has_watcher.swap(true, Ordering::AcqRel) {
        return;
    }
    let theirs = Arc::clone(waiters);
    let posix = Arc::clone(&fs.posix);
    let watcher = move || {
        loop {
            std::thread::sleep(SIGNAL_POLL);
            let now: Vec<(Token, u32)> = theirs.list.lock().values().copied().collect();
            let mut interrupted: Vec<_> = now.iter().filter(|(_, tid)| has_signal(*tid)).collect();
            if !interrupted.is_empty() {
                std::thread::sleep(SIGNAL_RECHECK_DELAY);
                interrupted.retain(|(_, tid)| has_signal(*tid));
                interrupted.into_iter().for_each(|(token, _)| posix.cancel(*token));
            }
            if now.is_empty() {
                theirs.has_watcher.store(false, Ordering::Release);
                // A request may have been added before the flag was cleared.
                if theirs.list.lock().is_empty() || theirs.has_watcher.swap(true, Ordering::AcqRel) {
                    return;
                }
            }
        }
    };
    if luna_sys::threads::spawn("luna-locks", watcher).is_err() {
        waiters.has_watcher.store(false, Ordering::Release);
        tracing::warn!("cannot start the thread that checks for signals; processes waiting for a file lock cannot be interrupted");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_handle_ends_the_owners_known_only_through_it() {
        let owners = LockOwners::default();
        let (f, g): (Ino, Ino) = (7, 8);
        owners.add(f, 1, 100);
        owners.add(f, 1, 101);
        owners.add(f, 2, 102);
        owners.add(g, 3, 100);
        owners.remove(f, 1, 101);
        assert_eq!(owners.remove_handle(f, 1), [100], "not the flushed owner, and not one of another inode");
        assert!(owners.remove_handle(f, 1).is_empty());
        // the kernel reuses the address of an open file for the next one, which locks before the old handle ends
        owners.add(f, 4, 102);
        assert!(owners.remove_handle(f, 2).is_empty());
        assert_eq!(owners.remove_handle(f, 4), [102]);
        assert_eq!(owners.remove_handle(g, 3), [100]);
    }
}
