//! Uses a mounted image like a guest: reads all directories and files, then writes, creates, renames and removes.
//!
//! Invariant: a walk ends, even if damaged directories form loops. Each inode is visited once, each directory has at
//! most `PAGES` pages, and only a few places of each file are read. Errors are expected on a damaged image, so they are
//! only counted.

use crate::host::Host;
use luna_format::inode::FLAG_ORPHAN;
use luna_format::{Ino, Slot};
use luna_fs::FsError;
use luna_fs::metadata::{inode, xattr};
use luna_fs::op::{self, Cred, SetAttr, When};
use luna_fs::volume::reaper;
use std::collections::{BTreeSet, VecDeque};

/// Maximum number of visited inodes.
const INODES: usize = 300;
/// Maximum number of pages of one directory. The image has fewer names than that.
const PAGES: usize = 200;
/// Directory entries per page.
const PAGE: usize = 16;

/// Options of a walk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalkOptions {
    /// Also change the volume after reading.
    pub change: bool,
}

/// Result of a walk.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct WalkResult {
    /// Number of visited inodes.
    pub inodes: usize,
    /// Number of calls that failed.
    pub errors: usize,
    /// The last error.
    pub last: Option<String>,
}

impl WalkResult {
    fn note<T>(&mut self, what: Result<T, FsError>) -> Option<T> {
        match what {
            Ok(v) => Some(v),
            Err(e) => {
                self.errors += 1;
                self.last = Some(e.to_string());
                None
            }
        }
    }
}

/// Walks through all directories, starting with the root and the orphan directories.
pub fn walk(host: &Host, how: WalkOptions) -> WalkResult {
    let mut result = WalkResult::default();
    let sb = &host.fs.volume.sb();
    let (mut seen, mut todo) = (BTreeSet::new(), VecDeque::from([sb.root_ino]));
    todo.extend((0..sb.slots as Slot).map(|s| sb.orphan_dir(s)));
    luna_fs::volume::refresh_hints(&host.fs.volume);
    let _ = luna_fs::volume::statfs(&host.fs.volume);
    while let Some(ino) = todo.pop_front() {
        if seen.len() >= INODES || !seen.insert(ino) {
            continue;
        }
        result.inodes += 1;
        let v = &host.fs.volume;
        let Some(a) = result.note(v.run(|tx| op::getattr(tx, ino))) else { continue };
        xattrs(host, ino, &mut result);
        match a.mode & op::S_IFMT {
            op::S_IFDIR => todo.extend(directory(host, ino, &mut result)),
            op::S_IFLNK => drop(result.note(v.run(|tx| op::readlink(tx, ino)))),
            op::S_IFREG => content(host, ino, a.size, &mut result),
            _ => {}
        }
    }
    if how.change {
        let entered: Vec<Ino> = seen.into_iter().collect();
        change(host, &entered, &mut result);
    }
    result
}

fn xattrs(host: &Host, ino: Ino, result: &mut WalkResult) {
    let v = &host.fs.volume;
    let names = result.note(v.run(|tx| xattr::list(tx, ino))).unwrap_or_default();
    for name in names.split(|b| *b == 0).filter(|n| !n.is_empty()).take(8) {
        result.note(v.run(|tx| xattr::get(tx, ino, name)));
    }
}

fn directory(host: &Host, dir: Ino, result: &mut WalkResult) -> Vec<Ino> {
    let (v, mut found, mut cookie) = (&host.fs.volume, Vec::new(), 0);
    for page in 0.. {
        assert!(page < PAGES, "directory {dir} has more than {PAGES} pages");
        let Some(entries) = result.note(v.run(|tx| op::readdir(tx, dir, cookie, PAGE))) else { break };
        let Some(last) = entries.last() else { break };
        assert!(last.cookie > cookie, "readdir of {dir} returned cookie {} after {cookie}", last.cookie);
        cookie = last.cookie;
        for e in entries.iter().filter(|e| e.name != b"." && e.name != b"..").take(4) {
            result.note(v.run(|tx| op::lookup(tx, dir, &e.name)));
        }
        found.extend(entries.into_iter().map(|e| e.ino));
    }
    found
}

fn content(host: &Host, ino: Ino, size: u64, result: &mut WalkResult) {
    let fs = &host.fs;
    let Some(file) = result.note(fs.open_wait(ino, 0)) else { return };
    for at in [0, 8192, 1 << 20, (1 << 20) + 4096, 1 << 30, 1 << 40, size.saturating_sub(5000), u64::MAX - 5] {
        result.note(fs.pread(&file, at, 70_000, |_| ()));
    }
    fs.close_file(file);
    host.runtime.run_jobs();
}

fn change(host: &Host, inodes: &[Ino], result: &mut WalkResult) {
    let v = &host.fs.volume;
    let lists = v.sb().orphan_ino..v.sb().orphan_ino + u64::from(v.sb().slots);
    for ino in inodes.iter().take(40) {
        let Some(i) = result.note(v.run(|tx| inode::get(tx, *ino))) else { continue };
        result.note(v.run(|tx| xattr::set(tx, *ino, b"user.new", &[1; 40], 0)));
        result.note(v.run(|tx| xattr::remove(tx, *ino, b"user.one")));
        let set = SetAttr { mode: Some(0o600), mtime: Some(When::Now), ..SetAttr::default() };
        result.note(v.run(|tx| op::setattr(tx, *ino, &set, &Cred::default())));
        match i.mode & op::S_IFMT {
            op::S_IFREG if i.flags & FLAG_ORPHAN == 0 => data(host, *ino, result),
            // not the orphan directories: their parents do not lead to the root, so a rename into one would search 65,536 levels
            op::S_IFDIR if !lists.contains(ino) => names(host, *ino, result),
            _ => {}
        }
    }
    for slot in 0..v.sb().slots as Slot {
        result.note(reaper::sweep(v, slot));
    }
    result.note(v.sync_all());
    result.note(v.checkpoint());
}

/// Writes inside the file, over a hole and beyond the end; punches a hole, truncates, allocates.
fn data(host: &Host, ino: Ino, result: &mut WalkResult) {
    let fs = &host.fs;
    let Some(file) = result.note(fs.open_wait(ino, 2)) else { return };
    for (at, len) in [(0, 4096), (4096, 100), (12_288, 9000), (1 << 20, 4096), (1 << 41, 10)] {
        result.note(fs.pwrite(&file, at, &vec![3; len], |_| ()));
    }
    result.note(fs.fallocate_wait(&file, 0, 2 << 20, 1 << 20));
    // 3 = punch a hole and keep the size
    result.note(fs.fallocate_wait(&file, 3, 16_384, 100_000));
    result.note(fs.pread(&file, 0, 200_000, |_| ()));
    result.note(fs.fsync(&file));
    result.note(fs.ftruncate(&file, 5000));
    result.note(fs.ftruncate(&file, 1 << 42));
    fs.close_file(file);
    host.runtime.run_jobs();
}

fn names(host: &Host, dir: Ino, result: &mut WalkResult) {
    let (v, cred) = (&host.fs.volume, Cred::default());
    let long = [b'z'; 255];
    result.note(v.run(|tx| op::create(tx, dir, &long, 0o100_600, 0, &cred)));
    result.note(v.run(|tx| op::mkdir(tx, dir, b"made", 0o700, &cred)));
    result.note(v.run(|tx| op::rename(tx, dir, &long, dir, b"renamed", 0)));
    result.note(v.run(|tx| op::rename(tx, dir, b"renamed", v.sb().root_ino, b"moved", 0)));
    result.note(v.run(|tx| op::rename(tx, v.sb().root_ino, b"dir", dir, b"dir", 0)));
    result.note(v.run(|tx| op::rmdir(tx, dir, b"made")));
    let page = result.note(v.run(|tx| op::readdir(tx, dir, op::COOKIE_DOT_DOT, 30))).unwrap_or_default();
    for e in page.iter().take(30) {
        if u32::from(e.kind) << 12 == op::S_IFDIR {
            result.note(v.run(|tx| op::rmdir(tx, dir, &e.name)));
        } else {
            result.note(v.run(|tx| op::unlink(tx, dir, &e.name)));
        }
    }
}
