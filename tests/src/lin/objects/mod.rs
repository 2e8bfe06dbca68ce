//! The objects that the workers use: one kind per row, with the system call behind each operation.
//!
//! | kinds | object | checked by |
//! |---|---|---|
//! | `reopen` to `replace` | a register: a read returns the last written value | [`super::register`] |
//! | `image`, `sectors`, `attached` | the same: a block of an image with snapshots; attaching it needs device-mapper | [`super::register`] |
//! | `append`, `flock`, `fcntl`, `ofd` | a sequence: each change has a position in one order | [`super::sequence`] |
//! | `create`, `mkdir`, `link`, `move` | a name that exists or not | [`super::search`] |
//! | `list` | a directory with entries that are created and removed | `judge` |
//!
//! Invariant: an error that another process may cause (EEXIST, ENOENT) is a result. Any other error is an error of the run.

mod bytes;
mod disk;
mod fields;
mod names;
mod shared;

pub(super) use disk::{DEVICE, DISK, IMAGE, SECTORS, read_blocks};
pub(super) use names::{BROKEN, OWN};
pub(super) use shared::record;

use super::log::Done;
use crate::Result;
use anyhow::Context;
use std::{fs::File, io, path::Path};

/// Result of an operation. An error contains the name of the system call.
pub(super) type Step<T = Done> = std::result::Result<T, (&'static str, io::Error)>;

/// Adds the name of the system call to an error.
trait At<T> {
    fn at(self, what: &'static str) -> Step<T>;
}

impl<T, E: Into<io::Error>> At<T> for std::result::Result<T, E> {
    fn at(self, what: &'static str) -> Step<T> {
        self.map_err(|e| (what, e.into()))
    }
}

/// Makes the directory entry `path` durable.
fn sync_dir(path: &Path) -> Step<()> {
    path.parent().map_or(Ok(()), |dir| File::open(dir).and_then(|d| d.sync_all()).at("fsync of the directory"))
}

/// An object, as one process uses it.
pub(super) trait Object {
    /// The possible operations. One is drawn each time.
    fn verbs(&self) -> &'static [&'static str];

    /// Performs an operation. `value` is unique among all processes.
    fn run(&mut self, verb: &'static str, value: u64) -> Step;

    /// Makes the changes by this process durable, so that they survive a failure of the host.
    fn sync(&mut self) -> Step<()>;

    /// Closes all files. The next operation opens them again.
    fn close(&mut self);
}

/// How the history of an object is checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Judge {
    /// Compares written and read values.
    Register,
    /// Compares the positions of the records in the file.
    Append,
    /// Compares the numbers of a counter.
    Count,
    /// Searches an order that explains when the name existed.
    Name,
    /// Compares the entries with the changes of the directory.
    Listing,
}

/// A kind of object.
pub struct Kind {
    /// Name on the command line, and start of the file names.
    pub name: &'static str,
    /// The check for its history.
    pub judge: Judge,
    /// Creates object `n` at this path.
    prepare: fn(&Path, usize) -> io::Result<()>,
    /// Opens object `n` for the process `id`.
    open: fn(&Path, usize, u64) -> Box<dyn Object>,
}

impl std::fmt::Debug for Kind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)
    }
}

macro_rules! kinds {
    ($($name:literal $judge:ident $prepare:path, $open:expr;)*) => {
        &[$(Kind { name: $name, judge: Judge::$judge, prepare: $prepare, open: $open }),*]
    };
}

/// All kinds of objects.
pub const KINDS: &[Kind] = kinds! {
    // 8 bytes of a file of 8 KiB, with one access method.
    "reopen" Register bytes::prepare, |d, n, _| bytes::open(d, n, &["read-reopen", "write-reopen"]);
    "open" Register bytes::prepare, |d, n, _| bytes::open(d, n, &["read-open", "write-open"]);
    "sync" Register bytes::prepare, |d, n, _| bytes::open(d, n, &["read-open", "write-fdatasync"]);
    "osync" Register bytes::prepare, |d, n, _| bytes::open(d, n, &["read-open", "write-osync"]);
    "direct" Register bytes::prepare, |d, n, _| bytes::open(d, n, &["read-direct", "write-direct"]);
    "wronly" Register bytes::prepare, |d, n, _| bytes::open(d, n, &["read-open", "write-wronly"]);
    "mmap" Register bytes::prepare, |d, n, _| bytes::open(d, n, &["read-mmap", "write-mmap"]);
    // The same bytes, with several access methods.
    "mixed" Register bytes::prepare, |d, n, _| bytes::open(d, n, bytes::MIXED);
    "mapped" Register bytes::prepare, |d, n, _| bytes::open(d, n, bytes::MAPPED);
    // Several registers in each page of one file.
    "packed" Register bytes::prepare_packed, |d, n, _| bytes::open_packed(d, n);
    "size" Register fields::prepare, |d, n, _| fields::open(d, n, fields::SIZE);
    "mtime" Register fields::prepare, |d, n, _| fields::open(d, n, fields::MTIME);
    "owner" Register fields::prepare, |d, n, _| fields::open(d, n, fields::OWNER);
    "xattr" Register fields::prepare, |d, n, _| fields::open(d, n, fields::XATTR);
    "symlink" Register fields::prepare_symlink, |d, n, id| fields::open_replaced(d, n, id, "symlink");
    "replace" Register fields::prepare_replaced, |d, n, id| fields::open_replaced(d, n, id, "replace");
    "append" Append shared::prepare_append, |d, n, _| shared::open_append(d, n);
    "flock" Count shared::prepare, |d, n, _| shared::open(d, n, "flock");
    "fcntl" Count shared::prepare, |d, n, _| shared::open(d, n, "fcntl");
    "ofd" Count shared::prepare, |d, n, _| shared::open(d, n, "ofd");
    "create" Name names::prepare, |d, n, _| names::open(d, n, &["create", "create", "unlink", "stat"]);
    "mkdir" Name names::prepare, |d, n, _| names::open(d, n, &["mkdir", "mkdir", "rmdir", "stat"]);
    "link" Name names::prepare, |d, n, _| names::open(d, n, &["link", "link", "unlink", "stat", "nlink"]);
    "move" Name names::prepare_move, |d, n, _| names::open(d, n, &["forth", "back", "stat", "stat-back"]);
    "list" Listing names::prepare_list, |d, n, id| names::open_list(d, n, id);
    "image" Register disk::prepare_image, |d, n, _| disk::open_image(d, IMAGE, n);
    "sectors" Register disk::prepare_sectors, |d, n, _| disk::open_image(d, SECTORS, n);
    "attached" Register disk::prepare, |d, n, _| disk::open(d, n);
};

impl Kind {
    /// The kinds that this kernel can run.
    pub fn usable() -> Vec<&'static Self> {
        KINDS.iter().filter(|k| k.name != DISK || crate::attached::can_attach()).collect()
    }

    /// Finds a kind by its name.
    pub fn named(name: &str) -> Result<&'static Self> {
        let names = || KINDS.iter().map(|k| k.name).collect::<Vec<_>>().join(", ");
        KINDS.iter().find(|k| k.name == name).with_context(|| format!("unknown load '{name}'; loads: {}", names()))
    }

    /// Path of object `n`.
    pub(super) fn path(&self, dir: &Path, n: usize) -> std::path::PathBuf {
        dir.join(format!("{}-{n}", self.name))
    }

    /// Creates object `n` in the directory `dir` of a mount.
    pub(super) fn prepare(&self, dir: &Path, n: usize) -> io::Result<()> {
        (self.prepare)(&self.path(dir, n), n)
    }

    /// Opens object `n` in the directory `dir` of a mount, for the process `id`.
    pub(super) fn open(&self, dir: &Path, n: usize, id: u64) -> Box<dyn Object> {
        (self.open)(&self.path(dir, n), n, id)
    }
}
