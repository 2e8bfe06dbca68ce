//! Prefetches the inodes of a directory that is being scanned. `ls -l`, `find` and backups list a directory and then ask for each file, one
//! after the other. If this host does not have these inodes, each costs a lock transfer and a read of the LUN. Here several of them are
//! fetched at a time.
//!
//! READDIRPLUS would not help: the kernel caches no names, so it looks each one up again.
//!
//! Invariants: it does only what a lookup does, and tells the kernel nothing. It fetches at most [`MAX_WINDOW`] inodes or pages of names for each lookup that had to wait.

use crate::metadata::lock_names;
use crate::mount::Fs;
use crate::op;
use crate::volume::{Needs, RunResult, Wait};
use luna_dlm::Mode;
use luna_format::Ino;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How many directories are tracked at a time. Each is forgotten after the idle time below.
const MAX_DIRECTORIES: usize = 16;
const MAX_IDLE_TIME: Duration = Duration::from_secs(10);
/// The most inodes that are prefetched. The window starts at zero, and grows with each lookup that waits.
const MAX_WINDOW: usize = 64;
/// Worker threads, for all directories together.
const MAX_THREADS: usize = 12;
/// Entries that are read at a time.
const ENTRIES_PER_PAGE: usize = 256;

/// A directory that an application has listed.
struct Listed {
    ino: Ino,
    used: Instant,
    /// Position after `names`. `None`: a thread reads the next page, or there is none.
    cookie: Option<u64>,
    /// The names whose inode locks this host did not have.
    names: VecDeque<Vec<u8>>,
    /// How many inodes may be fetched now. `window` is the allowance after the next lookup that waits.
    allowed: usize,
    window: usize,
}

enum Work {
    Read(Ino, u64),
    Fetch(Ino, Vec<u8>),
}

#[derive(Default)]
struct State {
    /// The most recently used one is last.
    directories: Vec<Listed>,
    threads: usize,
}

/// The prefetcher of one mount.
#[derive(Default)]
pub(super) struct LookAhead(Mutex<State>);

impl LookAhead {
    /// An application reads the directory from its beginning.
    pub(super) fn listed(&self, ino: Ino) {
        let directories = &mut self.0.lock().directories;
        directories.retain(|dir| dir.ino != ino);
        if directories.len() == MAX_DIRECTORIES {
            directories.remove(0);
        }
        directories.push(Listed { ino, used: Instant::now(), cookie: Some(0), names: VecDeque::new(), allowed: 0, window: 0 });
    }

    /// A lookup in this directory had to wait.
    pub(super) fn waited(self: &Arc<Self>, fs: &Arc<Fs>, ino: Ino) {
        let mut state = self.0.lock();
        let Some(at) = state.directories.iter().position(|dir| dir.ino == ino && dir.used.elapsed() < MAX_IDLE_TIME) else { return };
        let dir = state.directories.remove(at);
        state.directories.push(Listed { used: Instant::now(), allowed: dir.window, window: (2 * dir.window).clamp(4, MAX_WINDOW), ..dir });
        drop(state);
        self.start(fs);
    }

    /// Starts worker threads for the pending work.
    fn start(self: &Arc<Self>, fs: &Arc<Fs>) {
        while let Some(first) = self.take(true) {
            let ahead = Arc::clone(self);
            let theirs = Arc::clone(fs);
            fs.pool.spawn(move || {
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
        let State { directories, threads } = &mut *self.0.lock();
        if is_new && *threads == MAX_THREADS {
            return None;
        }
        let work = directories.iter_mut().rev().filter(|dir| dir.allowed > 0).find_map(|dir| match dir.names.pop_front() {
            Some(name) => {
                dir.allowed -= 1;
                Some(Work::Fetch(dir.ino, name))
            }
            None => dir.cookie.take().map(|cookie| Work::Read(dir.ino, cookie)),
        });
        *threads = *threads + usize::from(is_new) - usize::from(work.is_none());
        work
    }

    /// Errors are ignored here, because the application's own lookup reports them.
    fn run(self: &Arc<Self>, fs: &Arc<Fs>, work: Work) {
        match work {
            _ if fs.stopping.load(Ordering::Acquire) => {}
            Work::Fetch(dir, name) => drop(fs.volume.run_with(&mut Needs::new(), Wait::Yes, |tx| op::lookup(tx, dir, &name))),
            Work::Read(ino, cookie) => {
                let page = fs.volume.run_with(&mut Needs::new(), Wait::Yes, |tx| op::readdir(tx, ino, cookie, ENTRIES_PER_PAGE));
                let Ok(RunResult::Done(mut page, _)) = page else { return };
                let next = page.last().map(|entry| entry.cookie);
                page.retain(|entry| fs.volume.locks.mode(&lock_names::inode(entry.ino)) == Mode::Nl && entry.name != b"..");
                // It may have been listed again meanwhile.
                if let Some(dir) = self.0.lock().directories.iter_mut().find(|dir| dir.ino == ino && dir.cookie.is_none()) {
                    dir.cookie = next;
                    dir.allowed = dir.allowed.saturating_sub(page.is_empty().into());
                    dir.names.extend(page.into_iter().map(|entry| entry.name));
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
            assert!(fs.pool.drain(Duration::from_secs(60)));
            files.iter().filter(|ino| fs.volume.locks.mode(&lock_names::inode(**ino)) != Mode::Nl).count()
        };
        assert_eq!([(); 3].map(|()| fetched_after_a_wait()), [0; 3], "not listed");
        ahead.listed(root);
        assert_eq!([(); 10].map(|()| fetched_after_a_wait()), [0, 4, 12, 28, 60, 124, 188, 252, 300, 300]);
        assert_eq!(ahead.0.lock().threads, 0, "threads are left");
    }
}
