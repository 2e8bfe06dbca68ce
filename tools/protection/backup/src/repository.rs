//! The directory that holds the backups of any number of VMs and volumes.
//!
//! Invariant: a backup is written only where the marker file is. The mount point of a share that is not mounted lacks it.

use super::set::{BackupSet, Placement, names_in, sample_manifest};
use super::share_files;
use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::{fstab, mounts, paste, progress};
use luna_inventory::jobs::{JobKind, JobStore, Record, short_hash};
use rustix::fs::{Mode, OFlags};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

pub(crate) const MARKER: &str = "luna-backups.txt";
const MARKER_TEXT: &str = "\
This directory holds backups of VMs. Luna writes to it only while this file exists.

With Luna:     luna backup list DIRECTORY
Without Luna:  qemu-img convert -f qcow2 -O raw VM/BACKUP.N.FILE.qcow2 FILE

VM/BACKUP.json gives the path and the exact size of each file. Do not rename or change the qcow2 files: later ones refer to earlier ones.
";
/// A line of the marker, by which `luna backup init` has accepted the place.
const SYSTEM_DISK_CONSENT: &str = "This repository may be on the system disk of a host.";

/// What shares a file system with one of these is lost together with the host.
const SYSTEM_DIRECTORIES: [&str; 3] = ["/", "/usr", "/var"];

/// The script of earlier releases wrote to `VM/IMAGE`.
const MAX_SET_DEPTH: usize = 2;
/// Leaves room within `NAME_MAX` for a prefix and a suffix.
const MAX_LABEL_CHARS: usize = 150;

/// A name that SMB and exFAT accept too.
pub(crate) fn label(text: &str) -> String {
    let portable = |c: char| if c.is_ascii_alphanumeric() || "._".contains(c) { c } else { '-' };
    text.chars().map(portable).take(MAX_LABEL_CHARS).collect()
}

/// A NAS keeps its own snapshots and its recycle bin under such names. The set of a VM below a hidden directory begins with a dot too.
fn belongs_to_nas(name: &str) -> bool {
    let is_hash = |suffix: &str| suffix.len() == short_hash(&[]).len() && suffix.bytes().all(|byte| byte.is_ascii_hexdigit());
    name == "lost+found" || name.starts_with(['.', '#', '@']) && !name.rsplit('.').next().is_some_and(is_hash)
}

/// The device in the mount table. Unlike `st_dev`, it is the same for all subvolumes of Btrfs.
fn device_of(directory: &Path) -> Result<Option<String>> {
    let id = mounts::id_of(&rustix::fs::open(directory, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?)?;
    Ok(mounts::table()?.into_iter().find(|mount| mount.id == id).map(|mount| mount.device))
}

/// The repository is not at its path. Other hosts may have it mounted.
#[derive(Debug, thiserror::Error)]
#[error(
    "{} {symptom}, so its share is probably not mounted on {}; mount it, copy its mirror back if it was lost, or run 'luna backup init {}' \
     there if it is new and has no mirror",
    escaped(.path),
    rustix::system::uname().nodename().to_string_lossy(),
    paste::path(.path)
)]
pub struct NotMounted {
    path: PathBuf,
    symptom: String,
}

impl NotMounted {
    pub(crate) fn replaced(repository: &Repository) -> Self {
        Self { path: repository.path.clone(), symptom: "is not the repository that this volume has used so far".into() }
    }
}

/// A repository, which need not be reachable.
#[derive(Clone, Debug)]
pub struct Repository {
    /// An absolute path.
    pub path: PathBuf,
}

impl Repository {
    /// Does not access the directory.
    pub fn at(path: &Path) -> Result<Self> {
        let path: PathBuf = std::path::absolute(path)?.components().collect();
        ensure!(path.to_str().is_some(), "the path {} is not UTF-8; choose another directory", escaped(&path));
        Ok(Self { path })
    }

    /// The target in the records of its jobs.
    pub fn target(&self) -> String {
        self.path.to_string_lossy().into_owned()
    }

    /// The name of a file or lock on the volume that concerns this repository.
    pub(crate) fn key(&self, purpose: &str) -> String {
        format!("{purpose}-{}", short_hash(&[&self.target()]))
    }

    /// The records of the jobs that back up to it.
    pub(crate) fn records(&self, store: &JobStore) -> Result<Vec<Record>> {
        Ok(store.records()?.into_iter().filter(|record| record.job.kind == JobKind::Backup && record.job.target == self.target()).collect())
    }

    fn has_marker(&self) -> Result<bool> {
        self.path.join(MARKER).try_exists().with_context(|| format!("cannot read {}", escaped(&self.path)))
    }

    /// Fails unless backups may be written.
    pub fn require_mounted(&self) -> Result<()> {
        ensure!(self.has_marker()?, NotMounted { path: self.path.clone(), symptom: format!("has no {MARKER}") });
        ensure!(!self.lacks_consent()?, self.refusal_of_system_disk());
        Ok(())
    }

    /// Makes the directory a repository, unless this volume has had backups there, in which case the marker should be there too.
    pub fn init_if_new(&self, store: &JobStore) -> Result<()> {
        let is_on_volume = self.path.metadata().is_ok_and(|own| store.root.metadata().is_ok_and(|volume| own.dev() == volume.dev()));
        ensure!(!is_on_volume, "{} is on the volume itself, and would be lost with it; choose other storage", escaped(&self.path));
        let is_known = self.has_marker().unwrap_or(true) || !self.records(store)?.is_empty();
        if is_known {
            return Ok(());
        }
        self.require_directory()?;
        ensure!(!self.is_on_system_disk()?, self.refusal_of_system_disk());
        self.create_marker()
    }

    fn is_on_system_disk(&self) -> Result<bool> {
        let own = device_of(&self.path).with_context(|| format!("cannot read {}", escaped(&self.path)))?;
        Ok(SYSTEM_DIRECTORIES.iter().any(|system| device_of(system.as_ref()).is_ok_and(|device| device == own)))
    }

    fn refusal_of_system_disk(&self) -> String {
        format!(
            "{} is on the system disk of {}, and would be lost with that host; mount its share, or choose other storage. To use it anyway, \
             run: luna backup init {}",
            escaped(&self.path),
            rustix::system::uname().nodename().to_string_lossy(),
            paste::path(&self.path)
        )
    }

    fn lacks_consent(&self) -> Result<bool> {
        Ok(self.is_on_system_disk()?
            && !String::from_utf8_lossy(&share_files::read(&self.path.join(MARKER))?).contains(SYSTEM_DISK_CONSENT))
    }

    /// Appends a line to the marker, durably.
    pub(crate) fn add_to_marker(&self, line: &str) -> Result<()> {
        let flags = OFlags::WRONLY | OFlags::APPEND | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let mut marker = File::from(rustix::fs::open(self.path.join(MARKER), flags, Mode::empty())?);
        marker.write_all(format!("\n{line}\n").as_bytes())?;
        Ok(marker.sync_all()?)
    }

    /// Makes an existing directory a repository, even on the system disk.
    pub(crate) fn init(&self) -> Result<()> {
        self.require_directory()?;
        if !self.has_marker()? {
            self.create_marker()?;
        }
        if self.lacks_consent()? {
            self.add_to_marker(SYSTEM_DISK_CONSENT).with_context(|| format!("cannot write to {}", escaped(&self.path)))?;
            progress::warn(format!("{} is on this host's system disk, so its backups will be lost with this host", escaped(&self.path)));
        }
        Ok(())
    }

    fn require_directory(&self) -> Result<()> {
        let shown = escaped(&self.path);
        ensure!(self.path.is_dir(), "{shown} is not a directory; mount the share, and create the directory");
        let real = self.path.canonicalize()?;
        for mount_point in fstab::mount_points()?.into_iter().filter(|dir| dir.parent().is_some() && real.starts_with(dir)) {
            ensure!(mounts::at(&mount_point)?.is_some(), "{} is in /etc/fstab, but is not mounted; mount it first", escaped(&mount_point));
        }
        Ok(())
    }

    fn create_marker(&self) -> Result<()> {
        let written =
            File::create_new(self.path.join(MARKER)).and_then(|mut file| file.write_all(MARKER_TEXT.as_bytes()).and(file.sync_all()));
        written.with_context(|| format!("cannot write to {}", escaped(&self.path)))
    }

    /// The directory for the backups of one source. Equal paths on two volumes get different ones.
    pub fn set_directory(&self, volume: &str, source: &str) -> PathBuf {
        let label = label(if source.is_empty() { "volume" } else { source });
        self.path.join(format!("{label}.{}", short_hash(&[volume, source])))
    }

    /// The entry of the repository's directory that is this set, or contains it.
    pub fn entry_of<'a>(&self, set: &'a BackupSet) -> &'a Path {
        set.directory.ancestors().find(|above| above.parent() == Some(&self.path)).unwrap_or(&set.directory)
    }

    /// The original sets of one volume, as far as `is_wanted` accepts their directories.
    pub(crate) fn sets_of(&self, volume: &str, is_wanted: impl Fn(&Path) -> bool) -> Result<Vec<BackupSet>> {
        let is_own =
            |directory: &Path| sample_manifest(directory).is_some_and(|backup| self.set_directory(volume, &backup.source) == directory);
        let directories = names_in(&self.path)?.into_iter().filter(|name| !belongs_to_nas(name)).map(|name| self.path.join(name));
        directories.filter(|directory| is_wanted(directory) && is_own(directory)).map(|directory| BackupSet::read(&directory)).collect()
    }

    /// The sets of all volumes, with their copies. Commands get theirs from the selector.
    pub(crate) fn sets(&self) -> Result<Vec<BackupSet>> {
        let mut sets = Vec::new();
        self.search(&self.path, 0, &mut sets)?;
        ensure!(!sets.is_empty() || self.has_marker()?, "{} has no backups; check the path, and that it is mounted", escaped(&self.path));
        sets.sort_by(|one, other| one.source.cmp(&other.source));
        let directories: BTreeSet<PathBuf> = sets.iter().map(|set| set.directory.clone()).collect();
        for set in sets.iter_mut().filter(|set| set.directory != self.path) {
            let original = set.volume().map(|volume| self.set_directory(volume, &set.source));
            if let Some(original) = original.filter(|original| *original != set.directory) {
                let has_original = directories.contains(&original);
                set.placement = if has_original { Placement::Copy } else { Placement::Elsewhere };
            }
        }
        Ok(sets)
    }

    fn search(&self, directory: &Path, depth: usize, sets: &mut Vec<BackupSet>) -> Result<()> {
        let mut set = BackupSet::read(directory)?;
        if set.is_from_script && depth > 0 {
            set.source = directory.strip_prefix(&self.path)?.to_string_lossy().into_owned();
        }
        if !set.backups.is_empty() || !set.unreadable.is_empty() {
            sets.push(set);
        } else if depth < MAX_SET_DEPTH {
            let names = names_in(directory)?.into_iter().filter(|name| !belongs_to_nas(name));
            for below in names.map(|name| directory.join(name)).filter(|path| path.is_dir() && !path.is_symlink()) {
                if let Err(error) = self.search(&below, depth + 1, sets) {
                    let source = below.strip_prefix(&self.path)?.to_string_lossy().into_owned();
                    sets.push(BackupSet { directory: below, source, unreadable: vec![one_line(&error)], ..BackupSet::default() });
                }
            }
        }
        Ok(())
    }
}
