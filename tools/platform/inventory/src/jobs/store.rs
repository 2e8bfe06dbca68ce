//! The directory at the root of a volume that holds the protection policies, the records of the jobs, and their locks.
//!
//! Invariants:
//! - Only what belongs to root is read, because a policy makes root run commands and copy images.
//! - A file is replaced atomically. A lock is an flock, which Luna applies on all hosts and releases when it recovers a failed one.

use super::record::{Disk, Job, JobKind, Record};
use crate::short_hash::short_hash;
use crate::vm_files::{FileId, Role, VmFiles};
use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::held_locks::HeldLock;
use luna_client::images::is_medium;
use luna_client::local_time::now_ms;
use luna_client::mounts::{self, Mount};
use luna_client::replacement::{Durability, LockCheck, Replacement};
use serde::{Serialize, de::DeserializeOwned};
use std::fs::{self, DirBuilder, File, Metadata, TryLockError};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// In the root of the volume.
pub const STORE_DIRECTORY: &str = luna_format::lock_files::STORE_DIRECTORY;
/// Whoever writes the policies holds the lock with this name.
pub const POLICIES_LOCK: &str = "policies";
const RECORD_SUFFIX: &str = ".job";
const MAX_POLICIES_WAIT: Duration = Duration::from_secs(10);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Follows the key of a job in the name of the file with the result of `--after-backup`.
pub const AFTER_BACKUP_SUFFIX: &str = ".after";
const MAX_FILE_BYTES: u64 = 16 << 20;

impl Job {
    /// Begins the names of its files.
    pub fn key(&self) -> String {
        format!("{}-{}", self.kind.name(), short_hash(&[&self.source, &self.target]))
    }
}

/// The directory, which is created by the first write.
#[derive(Clone, Debug)]
pub struct JobStore {
    /// Where the root of the volume is mounted.
    pub root: PathBuf,
}

/// A lock of the store, which is free as soon as this is dropped.
#[derive(Debug)]
pub struct StoreLock(HeldLock);

impl Drop for StoreLock {
    fn drop(&mut self) {
        // FUSE reports a close asynchronously, so the next command could still find the lock taken.
        let _ = self.0.file().unlock();
    }
}

fn require_trusted(metadata: &Metadata) -> io::Result<()> {
    let is_trusted = metadata.uid() == 0 && metadata.mode() & 0o022 == 0;
    is_trusted.ok_or(io::Error::other("it must belong to root, and be writable only by root"))
}

fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// Reads a JSON file that belongs to root, if it exists.
pub(crate) fn read_trusted<T: DeserializeOwned>(path: &Path) -> Result<Option<T>> {
    let read = || -> io::Result<T> {
        let file = File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)?;
        let metadata = file.metadata()?;
        require_trusted(&metadata)?;
        let mut bytes = vec![0; metadata.len().min(MAX_FILE_BYTES) as usize];
        (&file).read_exact(&mut bytes)?;
        Ok(serde_json::from_slice(&bytes)?)
    };
    // Another host may replace the file between its lookup and its opening.
    if_present(read()).or_else(|_| if_present(read())).with_context(|| format!("cannot read {}", escaped(path)))
}

impl JobStore {
    /// The store of the volume that holds `path`, and the canonical form of `path` below [`Self::root`]. The path need not exist.
    pub fn holding(path: &Path) -> Result<(Self, PathBuf)> {
        let in_real_parent = || Some(mounts::absolute(path).ok()?.parent()?.canonicalize().ok()?.join(path.file_name()?));
        let real = path.canonicalize().ok().or_else(in_real_parent).map_or_else(|| mounts::absolute(path), Ok)?;
        let mount = mounts::above(&real)?;
        let mount =
            mount.with_context(|| format!("{} is not on a Luna mount; check the path, and that the volume is mounted", escaped(path)))?;
        let from_root = mount.path_from_root(&real);
        let is_root = |other: &Mount| other.device == mount.device && other.is_whole();
        let root =
            if mount.is_whole() { Some(mount.dir.clone()) } else { mounts::table()?.into_iter().find(is_root).map(|whole| whole.dir) };
        let root = root.with_context(|| format!("only a part of the volume of {} is mounted here", escaped(path)))?;
        let below_root = root.join(from_root).components().collect();
        Ok((Self { root }, below_root))
    }

    /// A path below [`Self::root`] as all hosts know it, whatever their mount points.
    pub fn relative(&self, path: &Path) -> String {
        path.trim_prefix(&self.root).to_string_lossy().into_owned()
    }

    /// The reverse of [`Self::relative`].
    pub fn absolute(&self, relative: &str) -> PathBuf {
        self.root.join(relative).components().collect()
    }

    /// The disks of a VM as the record of a job lists them.
    pub fn disks(&self, vm: &VmFiles, kind: JobKind) -> Vec<Disk> {
        let copied = vm.disks().filter(|file| kind != JobKind::Backup || !vm.without_backup.contains(&file.path));
        copied.map(|file| Disk { path: self.relative(&file.path), id: file.id }).collect()
    }

    /// Whether a disk that a job no longer copies is gone, rather than excluded, committed or part of another VM.
    pub fn is_lost(&self, disk: &Disk, vm: &VmFiles) -> bool {
        !is_medium(disk.path.as_ref()) && !vm.committed.contains(&self.absolute(&disk.path)) && !self.has(disk)
    }

    fn has(&self, file: &Disk) -> bool {
        let path = self.absolute(&file.path);
        // A symbolic link in its place could lead to a share that hangs.
        !path.is_symlink() && FileId::of(&path).ok() == Some(file.id)
    }

    /// Like [`Self::disks`], for the files that they refer to.
    pub fn dependencies(&self, vm: &VmFiles) -> Vec<Disk> {
        vm.files
            .iter()
            .filter(|file| file.role == Role::Dependency)
            .map(|file| Disk { path: self.relative(&file.path), id: file.id })
            .collect()
    }

    /// Whether a backing file in the newest copy of a job has been moved, deleted or replaced since.
    pub fn has_lost_dependency(&self, record: &Record) -> bool {
        record.newest.iter().flat_map(|newest| &newest.dependencies).any(|file| !self.has(file))
    }

    /// The path of an entry.
    pub fn path(&self, name: &str) -> PathBuf {
        self.root.join(STORE_DIRECTORY).join(name)
    }

    fn create(&self) -> Result<()> {
        ensure!(rustix::process::geteuid().is_root(), "only root can change the protection of {}", escaped(&self.root));
        let directory = self.root.join(STORE_DIRECTORY);
        if !directory.exists() {
            ensure!(mounts::at(&self.root)?.is_some_and(|mount| mount.is_luna()), "{} is no longer mounted", escaped(&self.root));
        }
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&directory);
        created
            .and_then(|()| require_trusted(&directory.symlink_metadata()?))
            .with_context(|| format!("cannot use {}", escaped(&directory)))
    }

    /// Reads a JSON file, if it exists.
    pub fn read<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>> {
        read_trusted(&self.path(name))
    }

    /// Replaces a JSON file durably.
    pub fn write(&self, name: &str, value: &impl Serialize) -> Result<()> {
        self.create()?;
        let write = || -> Result<()> {
            // The temporary file lies at the top of the store, even if `name` leads into a subdirectory.
            let directory = self.path("");
            let mut new = Replacement::hidden(&directory, 0o600)?;
            new.file().write_all(&serde_json::to_vec(value)?)?;
            new.commit(&self.path(name), Durability::Content, LockCheck::RequireAll)?;
            Ok(File::open(directory)?.sync_all()?)
        };
        write().with_context(|| format!("cannot write {}", escaped(self.path(name))))
    }

    /// The names of the entries that end in `suffix`.
    pub fn names(&self, suffix: &str) -> Result<Vec<String>> {
        let directory = self.root.join(STORE_DIRECTORY);
        let list = || -> io::Result<Vec<String>> {
            require_trusted(&directory.symlink_metadata()?)?;
            directory.read_dir()?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
        };
        let names = if_present(list()).with_context(|| format!("cannot read {}", escaped(&directory)))?;
        Ok(names.into_iter().flatten().filter(|name| name.ends_with(suffix)).collect())
    }

    /// Takes a lock for all hosts. `None` if another process has it.
    pub fn try_lock(&self, name: &str) -> Result<Option<StoreLock>> {
        self.create()?;
        let path = self.path(&format!("{name}.lock"));
        let context = || format!("cannot lock {}", escaped(&path));
        let flags = luna_client::lock_urgency::open_flags().bits() as i32;
        let file =
            File::options().write(true).create(true).truncate(false).mode(0o600).custom_flags(flags).open(&path).with_context(context)?;
        match file.try_lock() {
            // Its last holder may have removed it.
            Ok(()) => Ok((file.metadata()?.nlink() > 0).then(|| StoreLock(HeldLock::new(file)))),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error).with_context(context),
        }
    }

    /// Like [`Self::try_lock`], but waits up to `limit` for the other process.
    pub fn lock_within(&self, name: &str, limit: Duration) -> Result<Option<StoreLock>> {
        let start = Instant::now();
        loop {
            let lock = self.try_lock(name)?;
            if lock.is_some() || start.elapsed() >= limit {
                return Ok(lock);
            }
            std::thread::sleep(LOCK_POLL_INTERVAL);
        }
    }

    /// Takes the lock of the policies for a command. The service holds it briefly after each new exclusion.
    pub fn lock_policies(&self) -> Result<StoreLock> {
        self.lock_within(POLICIES_LOCK, MAX_POLICIES_WAIT)?.context("another command is changing the policies; try again")
    }

    /// Takes the lock of a job, which protects its record and its working directory.
    pub fn lock_job(&self, job: &Job) -> Result<StoreLock> {
        let running =
            || format!("a {} of {} is in progress; try again when it has finished", job.kind.name(), escaped(self.absolute(&job.source)));
        self.try_lock(&job.key())?.with_context(running)
    }

    /// The names of all records, for [`Self::read`].
    pub fn record_names(&self) -> Result<Vec<String>> {
        self.names(RECORD_SUFFIX)
    }

    /// All records that can be read.
    pub fn records(&self) -> Result<Vec<Record>> {
        Ok(self.record_names()?.iter().filter_map(|name| self.read(name).ok()?).collect())
    }

    /// The record of a job. A damaged one is replaced by a new one, so that the job keeps running.
    pub fn record(&self, job: &Job) -> Record {
        self.read(&(job.key() + RECORD_SUFFIX)).ok().flatten().unwrap_or_else(|| Record::new(job.clone(), now_ms()))
    }

    /// Stores a record.
    pub fn save(&self, record: &Record) -> Result<()> {
        self.write(&(record.job.key() + RECORD_SUFFIX), record)
    }

    /// Where a job keeps snapshots from one run to the next.
    pub fn working_directory(&self, job: &Job) -> PathBuf {
        self.path(&job.key())
    }

    /// Deletes those snapshots. The caller has the lock of the job.
    pub fn release_snapshots(&self, job: &Job) -> Result<()> {
        let directory = self.working_directory(job);
        if_present(fs::remove_dir_all(&directory)).map(drop).with_context(|| format!("cannot delete {}", escaped(&directory)))
    }

    /// Removes all that the store has of a job. The caller has its lock.
    pub fn forget(&self, job: &Job) -> Result<()> {
        self.release_snapshots(job)?;
        for suffix in [RECORD_SUFFIX, AFTER_BACKUP_SUFFIX, ".lock"] {
            let path = self.path(&(job.key() + suffix));
            if_present(fs::remove_file(&path)).with_context(|| format!("cannot delete {}", escaped(&path)))?;
        }
        Ok(())
    }
}
