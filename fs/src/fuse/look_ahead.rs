//! Prefetches the inodes of a directory that is being scanned. `ls -l`, `find` and backups list a directory and then ask for each file, one
//! after the other. If this host does not have these inodes, each costs a lock transfer and a read of the LUN. Here several of them are
//! fetched at a time. Proxmox VE has a directory for each VM, so lookups that wait in several subdirectories prefetch the files in the others.
//!
//! READDIRPLUS would not help: the kernel caches no names, so it looks each one up again.
//!
//! Invariants: it does only what a lookup does, and tells the kernel nothing. It fetches at most [`MAX_WINDOW`] inodes or pages of names, and as
//! many subdirectories, for each lookup that had to wait.

use crate::metadata::{dir, lock_names};
use crate::mount::Fs;
use crate::op;
use crate::volume::{Needs, RunResult, Wait};
use luna_dlm::Mode;
use luna_format::Ino;
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How many listings and scans are tracked at a time. Each is forgotten after the idle time below.
const MAX_LISTED: usize = 4096;
const MAX_SCANS: usize = 16;
const MAX_IDLE_TIME: Duration = Duration::from_secs(10);
/// The most inodes that are prefetched. The window starts at zero, and grows with each lookup that waits.
const MAX_WINDOW: usize = 64;
const MIN_WINDOW: usize = 4;
/// A larger subdirectory gets a scan of its own when the application reaches it.
const MAX_ENTRIES_PER_SUBDIRECTORY: usize = 8;
/// Worker threads, for all directories together.
const MAX_THREADS: usize = 12;
/// Entries that are read at a time.
const ENTRIES_PER_PAGE: usize = 256;

/// Whose inodes a scan fetches.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    EntriesOf(Ino),
    SubdirectoriesOf(Ino),
}

impl Scope {
    fn directory(self) -> Ino {
        let (Self::EntriesOf(ino) | Self::SubdirectoriesOf(ino)) = self;
        ino
    }
}

/// A listed directory in or below which a lookup has waited.
struct Scan {
    scope: Scope,
    used: Instant,
    /// The directory of the last lookup that waited.
    last_waiter: Ino,
    /// Position after the entries in `pending`. `None`: a thread reads the next page, or there is none.
    cookie: Option<u64>,
    pending: VecDeque<Work>,
    /// How many inodes may be fetched now. `window` is the allowance after the next lookup that waits.
    allowed: usize,
    window: usize,
}

enum Work {
    /// Reads a page of the directory of a scan.
    Read(Scope, u64),
    /// Fetches the first entries of a subdirectory.
    Descend(Ino),
    /// Fetches an inode whose lock this host did not have.
    Fetch(Ino, Vec<u8>),
}

#[derive(Default)]
struct State {
    /// When directories were last listed.
    listed: HashMap<Ino, Instant>,
    /// The most recently used one is last.
    scans: Vec<Scan>,
    threads: usize,
}

impl State {
    fn was_listed(&self, ino: Ino) -> bool {
        self.listed.get(&ino).is_some_and(|time| time.elapsed() < MAX_IDLE_TIME)
    }

    /// Lets a scan fetch more, because a lookup in the directory `waiter` had to wait. Returns whether there is such a scan.
    fn widen(&mut self, scope: Scope, waiter: Ino) -> bool {
        self.scans.retain(|scan| scan.used.elapsed() < MAX_IDLE_TIME);
        let mut scan = match self.scans.iter().position(|scan| scan.scope == scope) {
            Some(index) => self.scans.remove(index),
            None if self.was_listed(scope.directory()) => {
                Scan { scope, used: Instant::now(), last_waiter: 0, cookie: Some(0), pending: VecDeque::new(), allowed: 0, window: 0 }
            }
            None => return false,
        };
        // Whoever examines only one subdirectory must not disturb the VMs in the others.
        if matches!(scope, Scope::EntriesOf(_)) || scan.last_waiter != waiter {
            scan.allowed = scan.window;
            scan.window = (2 * scan.window).clamp(MIN_WINDOW, MAX_WINDOW);
        }
        if self.scans.len() == MAX_SCANS {
            self.scans.remove(0);
        }
        self.scans.push(Scan { used: Instant::now(), last_waiter: waiter, ..scan });
        true
    }
}

/// The prefetcher of one mount.
#[derive(Default)]
pub(super) struct LookAhead(Mutex<State>);

impl LookAhead {
    /// An application reads the directory from its beginning.
    pub(super) fn listed(&self, ino: Ino) {
        let State { listed, scans, .. } = &mut *self.0.lock();
        scans.retain(|scan| scan.scope.directory() != ino);
        if listed.len() == MAX_LISTED {
            // The oldest one is most likely the top of the tree that is being walked.
            let oldest = listed.iter().filter(|(_, time)| time.elapsed() < MAX_IDLE_TIME).min_by_key(|(_, time)| **time);
            *listed = oldest.map(|(ino, time)| (*ino, *time)).into_iter().collect();
        }
        listed.insert(ino, Instant::now());
    }

    /// A lookup in this directory had to wait.
    pub(super) fn waited(self: &Arc<Self>, fs: &Arc<Fs>, ino: Ino) {
        if !self.0.lock().widen(Scope::EntriesOf(ino), ino) {
            return;
        }
        let parent = fs.volume.run_with(&mut Needs::new(), Wait::Never, |tx| Ok(dir::directory(tx, ino)?.parent));
        if let Ok(RunResult::Done(parent, _)) = parent
            && parent != ino
        {
            self.0.lock().widen(Scope::SubdirectoriesOf(parent), ino);
        }
        self.start(fs);
    }

    /// Starts worker threads for the pending work.
    fn start(self: &Arc<Self>, fs: &Arc<Fs>) {
        while let Some(first) = self.take(true) {
            let ahead = Arc::clone(self);
            let theirs = Arc::clone(fs);
            fs.pool.spawn_background(move || {
                let mut work = Some(first);
                while let Some(next) = work {
                    ahead.run(&theirs, next);
                    work = ahead.take(false);
                }
            });
        }
    }

    /// Takes work for a new thread or for a running one, which exits if there is none.
    fn take(&self, is_new: bool) -> Option<Work> {
        let State { scans, threads, .. } = &mut *self.0.lock();
        if is_new && *threads == MAX_THREADS {
            return None;
        }
        let work = scans.iter_mut().rev().filter(|scan| scan.allowed > 0).find_map(|scan| match scan.pending.pop_front() {
            Some(work) => {
                scan.allowed -= 1;
                Some(work)
            }
            None => scan.cookie.take().map(|cookie| Work::Read(scan.scope, cookie)),
        });
        *threads = *threads + usize::from(is_new) - usize::from(work.is_none());
        work
    }

    /// Errors are ignored here, because the application's own lookup reports them.
    fn run(self: &Arc<Self>, fs: &Arc<Fs>, work: Work) {
        let read = |ino, cookie, count| match fs.volume.run_with(&mut Needs::new(), Wait::Yes, |tx| op::readdir(tx, ino, cookie, count)) {
            Ok(RunResult::Done(page, _)) => page,
            _ => Vec::new(),
        };
        let is_missing = |entry: &op::DirEntry| fs.volume.locks.mode(&lock_names::inode(entry.ino)) == Mode::Nl;
        let fetch = |directory, name: &[u8]| drop(fs.volume.run_with(&mut Needs::new(), Wait::Yes, |tx| op::lookup(tx, directory, name)));
        match work {
            _ if fs.stopping.load(Ordering::Acquire) => {}
            Work::Fetch(directory, name) => fetch(directory, &name),
            Work::Descend(directory) => {
                let entries = read(directory, op::COOKIE_DOT_DOT, MAX_ENTRIES_PER_SUBDIRECTORY);
                entries.into_iter().filter(is_missing).for_each(|entry| fetch(directory, &entry.name));
            }
            Work::Read(scope, cookie) => {
                let page = read(scope.directory(), cookie.max(op::COOKIE_DOT_DOT), ENTRIES_PER_PAGE);
                let next = page.last().map(|entry| entry.cookie);
                let work_for = |entry: op::DirEntry| match scope {
                    Scope::EntriesOf(directory) => is_missing(&entry).then_some(Work::Fetch(directory, entry.name)),
                    Scope::SubdirectoriesOf(_) => op::is_dir(u32::from(entry.kind) << 12).then_some(Work::Descend(entry.ino)),
                };
                let found: Vec<Work> = page.into_iter().filter_map(work_for).collect();
                // It may have been listed again meanwhile.
                if let Some(scan) = self.0.lock().scans.iter_mut().find(|scan| scan.scope == scope && scan.cookie.is_none()) {
                    scan.cookie = next;
                    scan.allowed = scan.allowed.saturating_sub(found.is_empty().into());
                    scan.pending.extend(found);
                }
                self.start(fs);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::op::Cred;
    use crate::testkit::hosts::hosts;

    #[test]
    fn inodes_are_fetched_only_while_lookups_of_a_listed_directory_wait() {
        let hosts = hosts(2, |_| None);
        let (fs, root) = (&hosts[1].fs, hosts[1].fs.volume.sb().root_ino);
        let create = |n: u32| hosts[0].fs.run(|tx| op::create(tx, root, n.to_string().as_bytes(), 0o644, 0, &Cred::default()));
        let files: Vec<Ino> = (0..300).map(|n| create(n).expect("create").ino).collect();
        let ahead = Arc::new(LookAhead::default());
        let fetched_after_a_wait = || {
            ahead.waited(fs, root);
            assert!(fs.pool.drain(Duration::from_mins(1)));
            files.iter().filter(|ino| fs.volume.locks.mode(&lock_names::inode(**ino)) != Mode::Nl).count()
        };
        assert_eq!([(); 3].map(|()| fetched_after_a_wait()), [0; 3], "not listed");
        ahead.listed(root);
        assert_eq!([(); 10].map(|()| fetched_after_a_wait()), [0, 4, 12, 28, 60, 124, 188, 252, 300, 300]);
        assert_eq!(ahead.0.lock().threads, 0, "threads are left");
    }

    #[test]
    fn subdirectories_are_fetched_only_while_lookups_wait_in_several_of_them() {
        let hosts = hosts(2, |_| None);
        let (fs, root) = (&hosts[1].fs, hosts[1].fs.volume.sb().root_ino);
        let create = |n: u32| {
            let directory =
                hosts[0].fs.run(|tx| op::mkdir(tx, root, n.to_string().as_bytes(), 0o755, &Cred::default())).expect("mkdir").ino;
            (directory, hosts[0].fs.run(|tx| op::create(tx, directory, b"disk", 0o644, 0, &Cred::default())).expect("create").ino)
        };
        let vms: Vec<(Ino, Ino)> = (0..100).map(create).collect();
        let ahead = Arc::new(LookAhead::default());
        let fetched_after_a_wait = |vm: usize| {
            let (directory, _) = vms[vm];
            fs.run(|tx| op::readdir(tx, directory, 0, 10)).expect("readdir");
            ahead.waited(fs, directory);
            assert!(fs.pool.drain(Duration::from_mins(1)));
            vms[10..].iter().filter(|(_, disk)| fs.volume.locks.mode(&lock_names::inode(*disk)) != Mode::Nl).count()
        };
        vms.iter().for_each(|(directory, _)| ahead.listed(*directory));
        assert_eq!([0, 1, 2].map(fetched_after_a_wait), [0; 3], "the parent was not listed");
        ahead.listed(root);
        assert_eq!([0, 0, 0].map(fetched_after_a_wait), [0; 3], "only one VM is examined");
        let counts = [1, 2, 3, 4, 5].map(fetched_after_a_wait);
        assert!(counts[0] <= MIN_WINDOW && counts[4] == 90, "{counts:?}");
    }
}
