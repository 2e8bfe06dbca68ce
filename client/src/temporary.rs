//! Files that a command fills under a hidden name, before they get the name that the user has given.
//!
//! Invariants:
//! - Each is locked (flock, which Luna applies on all hosts) until its last writer has exited. So every host can tell whether it is left over.
//! - If the command fails or gets a signal, it is removed. After a SIGKILL or a power failure it stays, and a later command removes it.

use luna_format::image::{NEW_VERSION_PREFIX, PART_SUFFIX};
use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, FlockOperation, RenameFlags, flock};
use rustix::io::Errno;
use std::{
    fs::{DirBuilder, File, OpenOptions},
    io::Result,
    os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::Once,
};

/// What this process must not leave behind.
static OWN: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());
static SIGNALS: Once = Once::new();

/// A random file name, in the form by which later commands recognize a leftover.
pub fn hidden_name() -> String {
    format!("{NEW_VERSION_PREFIX}{:016x}{PART_SUFFIX}", fastrand::u64(..))
}

/// A file under a hidden name. Dropping it removes it, unless it was kept.
pub struct Unfinished {
    /// Empty: it was kept.
    path: PathBuf,
    /// Open for reading and writing. A child process that inherits it shares the lock.
    pub file: File,
}

impl Unfinished {
    /// Creates an empty file. `None`: another command has taken it for one that is left over, and has removed it.
    pub fn create(path: PathBuf, mode: u32) -> Result<Option<Self>> {
        // In an append-only directory, the file could be neither renamed nor removed.
        if let Some(dir) = path.parent() {
            crate::file_flags::require_unprotected(&Path::new(".").join(dir))?;
        }
        watch_signals();
        // a signal has to wait until the file is known
        let mut own = OWN.lock();
        let file = OpenOptions::new().read(true).write(true).create_new(true).mode(mode).open(&path)?;
        own.push(path.clone());
        drop(own);
        let me = Self { path, file };
        let is_taken = match flock(&me.file, FlockOperation::NonBlockingLockExclusive) {
            // A network file system may have no locks. No other command can lock the file then either.
            Ok(()) | Err(Errno::NOLCK | Errno::OPNOTSUPP | Errno::NOSYS) => false,
            Err(_) => true,
        };
        Ok((!is_taken && me.file.metadata()?.nlink() > 0).then_some(me))
    }

    /// Its current name, which [`Self::rename`] changes.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Gives the file another name, which no file may have.
    pub fn rename(&mut self, to: &Path) -> rustix::io::Result<()> {
        let mut own = OWN.lock();
        match rustix::fs::renameat_with(CWD, &self.path, CWD, to, RenameFlags::NOREPLACE) {
            Err(Errno::INVAL | Errno::OPNOTSUPP | Errno::NOSYS) => rename_by_link(&self.path, to)?,
            other => other?,
        }
        own.iter_mut().filter(|path| **path == self.path).for_each(|path| to.clone_into(path));
        to.clone_into(&mut self.path);
        Ok(())
    }

    /// The files stay from now on. If a signal arrives, that holds for all of them or for none.
    pub fn keep(files: Vec<Self>) {
        let mut own = OWN.lock();
        for mut one in files {
            own.retain(|path| *path != one.path);
            one.path = PathBuf::new();
        }
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        // [`Self::keep`] has locked the list
        if !self.path.is_empty() {
            forget(&self.path);
        }
    }
}

/// A directory for files that only this command needs. Dropping it removes it.
pub struct Scratch(PathBuf);

impl Scratch {
    /// Creates it in the host's temporary directory, accessible only to this user.
    pub fn create() -> Result<Self> {
        watch_signals();
        let path = std::env::temp_dir().join(format!("luna-{:016x}", fastrand::u64(..)));
        let mut own = OWN.lock();
        DirBuilder::new().mode(0o700).create(&path)?;
        own.push(path.clone());
        Ok(Self(path))
    }

    /// Valid until the directory is dropped.
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        forget(&self.0);
    }
}

/// Renames without replacing a file, on a file system such as NFS that lacks `RENAME_NOREPLACE`.
fn rename_by_link(from: &Path, to: &Path) -> rustix::io::Result<()> {
    match rustix::fs::linkat(CWD, from, CWD, to, AtFlags::empty()) {
        Ok(()) => {
            // If the old name stays, a later command removes it.
            let _ = rustix::fs::unlink(from);
            Ok(())
        }
        Err(Errno::EXIST) => Err(Errno::EXIST),
        Err(_) => rename_after_check(from, to),
    }
}

/// The last resort, without hard links. It replaces a file that appears between its two system calls.
fn rename_after_check(from: &Path, to: &Path) -> rustix::io::Result<()> {
    match rustix::fs::lstat(to) {
        Ok(_) => Err(Errno::EXIST),
        Err(Errno::NOENT) => rustix::fs::rename(from, to),
        Err(error) => Err(error),
    }
}

fn forget(path: &Path) {
    remove(path);
    OWN.lock().retain(|own| own != path);
}

fn remove(path: &Path) {
    if std::fs::remove_file(path).is_err() {
        let _ = std::fs::remove_dir_all(path);
    }
}

/// Whether this process writes the file.
pub fn is_own(path: &Path) -> bool {
    OWN.lock().iter().any(|own| own == path)
}

/// Locks a file that a command may have left. `None`: the command still runs, or there is no such file. Who has the result may remove the
/// file.
pub fn take_left(path: &Path) -> Option<File> {
    let file = OpenOptions::new().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path).ok()?;
    flock(&file, FlockOperation::NonBlockingLockExclusive).is_ok().then_some(file)
}

/// From now on, a signal that asks this process to end removes its files first.
fn watch_signals() {
    SIGNALS.call_once(|| drop(crate::signals::on_signal(crate::signals::ending_signals(), end)));
}

fn end(signal: i32) {
    // locked until the end: no other file can come or be kept
    let own = OWN.lock();
    own.iter().for_each(|path| remove(path));
    std::process::exit(128 + signal);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_substitutes_for_rename_noreplace_replace_nothing() {
        for rename in [rename_by_link, rename_after_check] {
            let scratch = Scratch::create().expect("a directory");
            let path = |name: &str| scratch.path().join(name);
            let content = |name: &str| std::fs::read_to_string(path(name)).ok();
            std::fs::write(path("hidden"), "new").expect("a file");
            std::fs::write(path("taken"), "old").expect("a file");
            assert_eq!(rename(&path("hidden"), &path("taken")), Err(Errno::EXIST));
            assert_eq!(rename(&path("hidden"), &path("free")), Ok(()));
            assert_eq!([content("hidden"), content("taken"), content("free")], [None, Some("old".into()), Some("new".into())]);
        }
    }

    #[test]
    fn a_file_is_left_over_only_without_its_writer() {
        let scratch = Scratch::create().expect("a directory");
        let hidden = scratch.path().join(".hidden");
        let target = scratch.path().join("disk");
        let mut one = Unfinished::create(hidden.clone(), 0o600).expect("a file").expect("it is not removed");
        assert!(is_own(&hidden) && take_left(&hidden).is_none(), "its writer still runs");
        one.rename(&target).expect("a name");
        assert!(is_own(&target) && !hidden.exists());
        Unfinished::keep(vec![one]);
        assert!(!is_own(&target) && take_left(&target).is_some());
        drop(Unfinished::create(hidden.clone(), 0o600).expect("a file"));
        assert!(!hidden.exists() && take_left(&hidden).is_none(), "a command that failed leaves nothing");
        let dir = scratch.path().to_owned();
        drop(scratch);
        assert!(!dir.exists());
    }
}
