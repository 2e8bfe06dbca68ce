//! A replica directory: its locks and its small files.
//!
//! Invariant: the directory is looked up once, and no symbolic link in it is followed. So nothing lands outside of it, even if the volume is
//! unmounted or the directory is renamed in the meantime.

use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::held_locks::HeldLock;
use luna_client::mounts::{self, Mount};
use luna_client::replacement::{Durability, LockCheck, Replacement};
use luna_client::snapshots::attribute::{path_of, volume_of};
pub(crate) use luna_format::lock_files::{RECEIVE_LOCK, SEND_LOCK};
use rustix::fs::{FlockOperation, Mode, OFlags, flock};
use rustix::io::Errno;
use serde::Serialize;
use std::{
    fs::{DirBuilder, File, OpenOptions},
    io::{ErrorKind, Read, Write},
    os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt},
    path::{Component, Path, PathBuf},
};

/// Protects `set.json` and the list of recovery points.
const STATE_LOCK: &str = ".lock";
/// A file is written under this name, and then renamed. The locks admit one writer for each directory.
const NEW_FILE: &str = ".new.json";
/// A file of this size fits into its inode, so it can be written even in a full quota.
const MAX_INDENTED_BYTES: usize = 3000;

/// An open directory on a Luna volume.
pub(crate) struct Store {
    directory: File,
    /// Without symbolic links.
    pub path: PathBuf,
    pub mount: Mount,
    pub volume: String,
}

/// A cluster-wide lock, held until it is dropped.
pub(crate) struct Lock {
    _held: HeldLock,
}

/// The permission to change `set.json`, `status.json` and the list of recovery points.
pub(crate) struct StateLock<'a> {
    pub store: &'a Store,
    _lock: Lock,
}

/// The real path of the deepest directory above `path` that exists, or of `path` itself, and the part of `path` below it.
pub(crate) fn split_at_existing(path: &Path) -> Result<(PathBuf, PathBuf)> {
    let path = mounts::absolute(path)?;
    for ancestor in path.ancestors() {
        match ancestor.canonicalize() {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            real => {
                return Ok((real.with_context(|| format!("cannot open {}", escaped(ancestor)))?, path.strip_prefix(ancestor)?.to_owned()));
            }
        }
    }
    bail!("cannot open {}", escaped(&path))
}

/// The content of a JSON file, which is indented unless it is long.
pub(crate) fn json_text(value: &impl Serialize) -> Result<String> {
    let indented = serde_json::to_string_pretty(value)?;
    let text = if indented.len() <= MAX_INDENTED_BYTES { indented } else { serde_json::to_string(value)? };
    Ok(text + "\n")
}

fn open_directory(path: &Path) -> std::io::Result<File> {
    OpenOptions::new().read(true).custom_flags(libc::O_DIRECTORY).open(path)
}

impl Store {
    pub(crate) fn open(path: &Path) -> Result<Self> {
        Self::new(open_directory(path).with_context(|| format!("cannot open {}", escaped(path)))?)
    }

    fn new(directory: File) -> Result<Self> {
        let path = path_of(&directory).read_link()?;
        let mount = mounts::above(&path)?.with_context(|| format!("{} is not on a Luna mount; is the volume mounted?", escaped(&path)))?;
        let volume = volume_of(&path)?;
        Ok(Self { directory, path, mount, volume })
    }

    /// Opens a directory, and creates it if it would be on a Luna mount.
    pub(crate) fn create(path: &Path) -> Result<Self> {
        let (existing, missing) = split_at_existing(path)?;
        ensure!(mounts::above(&existing)?.is_some(), "{} is not on a Luna mount; is the volume mounted?", escaped(path));
        Self::open(&existing)?.create_below(&missing)
    }

    /// Like [`Self::create`], but the relative path can leave neither this directory nor its mount.
    pub(crate) fn create_below(&self, relative: &Path) -> Result<Self> {
        let context = || format!("cannot create {}", escaped(self.path.join(relative)));
        let mut directory = self.directory.try_clone()?;
        let mut components = relative.components().peekable();
        while let Some(component) = components.next() {
            let Component::Normal(name) = component else { bail!("{}: the path contains '..'", context()) };
            // `O_PATH` pins whatever has the name, without opening it. openat2(2) could do the checks too, but needs Linux 5.6.
            let open = || rustix::fs::openat(&directory, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty());
            let opened = match open() {
                Err(Errno::NOENT) => {
                    // The last directory holds the data of VMs. Those above it can be shared with the sets of other users.
                    let mode = if components.peek().is_none() { 0o700 } else { 0o755 };
                    match DirBuilder::new().mode(mode).create(path_of(&directory).join(name)) {
                        Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error).with_context(context),
                        _ => open(),
                    }
                }
                opened => opened,
            };
            let entry = File::from(opened.with_context(context)?);
            // The mount is checked first, because the attributes of another one may hang.
            ensure!(
                mounts::id_of(&entry)? == mounts::id_of(&directory)? && !entry.metadata().with_context(context)?.is_symlink(),
                "{}: {} is a symbolic link or a mount point",
                context(),
                escaped(name)
            );
            directory = open_directory(&path_of(&entry)).with_context(context)?;
        }
        Self::new(directory)
    }

    /// Opens or creates a subdirectory that belongs to the owner of this one.
    pub(crate) fn subdirectory(&self, name: &str) -> Result<Self> {
        let store = self.create_below(Path::new(name))?;
        self.give_to_owner(&store.directory)?;
        Ok(store)
    }

    /// The path for system calls on a file of this directory.
    pub(crate) fn entry(&self, name: &str) -> PathBuf {
        path_of(&self.directory).join(name)
    }

    /// The path for messages.
    pub(crate) fn shown(&self, name: &str) -> String {
        escaped(self.path.join(name))
    }

    /// The names and inode numbers of the regular files. Luna's own names are UTF-8, so others are left out.
    pub(crate) fn files(&self) -> Result<Vec<(String, u64)>> {
        use std::os::unix::fs::DirEntryExt;
        let context = || format!("cannot list {}", escaped(&self.path));
        let mut files = Vec::new();
        for entry in path_of(&self.directory).read_dir().with_context(context)? {
            let entry = entry.with_context(context)?;
            if let Ok(name) = entry.file_name().into_string()
                && entry.file_type().with_context(context)?.is_file()
            {
                files.push((name, entry.ino()));
            }
        }
        Ok(files)
    }

    /// Opens a regular file. `None` if there is none with this name.
    pub(crate) fn open_file(&self, name: &str, flags: OFlags) -> Result<Option<File>> {
        match rustix::fs::openat(&self.directory, name, flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty()) {
            Err(Errno::NOENT | Errno::LOOP) => Ok(None),
            opened => {
                let file = File::from(opened.with_context(|| format!("cannot open {}", self.shown(name)))?);
                Ok(file.metadata()?.is_file().then_some(file))
            }
        }
    }

    /// Creates an empty file, which must not exist.
    pub(crate) fn create_file(&self, name: &str) -> Result<File> {
        let file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(self.entry(name));
        let file = file.with_context(|| format!("cannot create {}", self.shown(name)))?;
        self.give_to_owner(&file)?;
        Ok(file)
    }

    /// The receiver may run as an ordinary user, and must still be able to work after root has restored or sent from its directory.
    fn give_to_owner(&self, file: &File) -> Result<()> {
        if rustix::process::geteuid().is_root() {
            let owner = self.directory.metadata()?.uid();
            if owner != 0 {
                std::os::unix::fs::fchown(file, Some(owner), None)?;
            }
        }
        Ok(())
    }

    /// The content of a file and its modification time. Reads one byte more than `max_bytes`, so that the parser notices the excess.
    pub(crate) fn read(&self, name: &str, max_bytes: usize) -> Result<Option<(Vec<u8>, i64)>> {
        let Some(file) = self.open_file(name, OFlags::RDONLY)? else { return Ok(None) };
        let metadata = file.metadata()?;
        let mut bytes = Vec::new();
        file.take(max_bytes as u64 + 1).read_to_end(&mut bytes).with_context(|| format!("cannot read {}", self.shown(name)))?;
        Ok(Some((bytes, metadata.mtime() * 1000 + metadata.mtime_nsec() / 1_000_000)))
    }

    /// Replaces a file atomically. It is durable after [`Self::sync`].
    pub(crate) fn write(&self, name: &str, fill: impl FnOnce(&mut File) -> std::io::Result<()>) -> Result<()> {
        // Unlike `Replacement::named`, this says why a leftover cannot be deleted.
        self.remove(NEW_FILE)?;
        let mut new = Replacement::named(self.entry(NEW_FILE), 0o600).with_context(|| format!("cannot create {}", self.shown(NEW_FILE)))?;
        self.give_to_owner(new.file())?;
        // Luna flushes a file before it renames it, so the new name never leads to a part of the content.
        let written = fill(new.file()).and_then(|()| new.commit(&self.entry(name), Durability::Unsynced, LockCheck::RequireAll));
        written.with_context(|| format!("cannot write {}", self.shown(name)))
    }

    pub(crate) fn write_json(&self, name: &str, value: &impl Serialize) -> Result<()> {
        let text = json_text(value)?;
        self.write(name, |file| file.write_all(text.as_bytes()))
    }

    /// Makes all that this host has changed on the volume so far durable, except for the data of images.
    pub(crate) fn sync(&self) -> Result<()> {
        self.directory.sync_all().with_context(|| format!("cannot sync {}", escaped(&self.path)))
    }

    /// Removes a file, if it exists.
    pub(crate) fn remove(&self, name: &str) -> Result<()> {
        match std::fs::remove_file(self.entry(name)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.with_context(|| format!("cannot delete {}", self.shown(name))),
        }
    }

    pub(crate) fn lock_state(&self) -> Result<StateLock<'_>> {
        Ok(StateLock { store: self, _lock: self.lock(STATE_LOCK, || ())? })
    }

    /// Waits for a lock. Calls `on_wait` first if another process holds it.
    pub(crate) fn lock(&self, name: &str, on_wait: impl FnOnce()) -> Result<Lock> {
        let file = self.lock_file(name)?;
        let mut locked = flock(&file, FlockOperation::NonBlockingLockExclusive);
        if locked == Err(Errno::WOULDBLOCK) {
            on_wait();
            locked = rustix::io::retry_on_intr(|| flock(&file, FlockOperation::LockExclusive));
        }
        locked.with_context(|| format!("cannot lock {}", self.shown(name)))?;
        Ok(Lock { _held: HeldLock::new(file) })
    }

    /// `None` if another process holds the lock.
    pub(crate) fn try_lock(&self, name: &str) -> Result<Option<Lock>> {
        let file = self.lock_file(name)?;
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::WOULDBLOCK) => Ok(None),
            locked => {
                locked.map(|()| Some(Lock { _held: HeldLock::new(file) })).with_context(|| format!("cannot lock {}", self.shown(name)))
            }
        }
    }

    fn lock_file(&self, name: &str) -> Result<File> {
        let open = || self.open_file(name, OFlags::RDONLY | luna_client::lock_urgency::open_flags());
        if let Some(file) = open()? {
            return Ok(file);
        }
        // Another host may create it at the same time.
        let created = self.create_file(name);
        open()?.map_or(created, Ok)
    }
}
