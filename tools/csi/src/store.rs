//! The driver's directory on a mounted volume. An image is `NAMESPACE/NAME/disk.raw`, and its snapshots are beside it.
//!
//! Invariants:
//! - A result counts only if the same working mount was there before and after the call. An empty mount point is never taken for a
//!   volume whose images are gone, and nothing is created in it.
//! - No symbolic link is followed.

use crate::config::Config;
use crate::error::{coded, if_exists};
use crate::id::{ImageId, is_plain};
use anyhow::{Context, Result, bail, ensure};
use luna_client::daemon;
use luna_client::escape::escaped;
use luna_client::mounts::{self, Mount};
use luna_control::state::HostState;
use luna_inventory::kubernetes::IMAGE_NAME;
use luna_sys::mapper::split_number;
use rustix::fs::Mode;
use rustix::io::Errno;
use std::fs::{File, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

pub(crate) struct Store {
    pub(crate) mount: PathBuf,
    pub(crate) dir: PathBuf,
    /// Keeps the mount busy, and its ID from being reused.
    root: File,
}

/// The volumes that this host is meant to have, whether or not they are mounted. Does not touch them.
pub(crate) fn labels(config: &Config) -> Result<Vec<String>> {
    subdirectories(&config.mounts)
}

/// The volume of a storage class that does not name one.
pub(crate) fn only_label(config: &Config) -> Result<String> {
    match &labels(config)?[..] {
        [] => bail!(coded!(Unavailable, "no Luna volume is mounted in {}", escaped(&config.mounts))),
        [label] => Ok(label.clone()),
        several => bail!(coded!(InvalidArgument, "set the parameter 'volume' of the storage class to one of: {}", several.join(", "))),
    }
}

/// The mount of a volume. Does not touch it.
pub(crate) fn mount_of(config: &Config, label: &str) -> Result<Option<Mount>> {
    Ok(mounts::at(&config.mounts.join(label))?.filter(|mount| mount.is_luna() && mount.is_whole() && !mount.is_standalone()))
}

/// The sorted names of the directories in `dir` that can be part of an ID.
pub(crate) fn subdirectories(dir: &Path) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in if_exists(dir.read_dir()).with_context(|| format!("cannot read {}", escaped(dir)))?.into_iter().flatten() {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            names.extend(entry.file_name().into_string().ok().filter(|name| is_plain(name)));
        }
    }
    names.sort();
    Ok(names)
}

fn examine(path: &Path, kind: &str, has_kind: fn(&Metadata) -> bool) -> Result<Option<Metadata>> {
    let metadata = if_exists(path.symlink_metadata()).with_context(|| format!("cannot read {}", escaped(path)))?;
    ensure!(metadata.as_ref().is_none_or(has_kind), coded!(FailedPrecondition, "{} is not a {kind}; move it away", escaped(path)));
    Ok(metadata)
}

/// `None` if nothing has this name. Anything but a regular file is an error.
pub(crate) fn regular_file(path: &Path) -> Result<Option<Metadata>> {
    examine(path, "regular file", Metadata::is_file)
}

fn has_directory(path: &Path) -> Result<bool> {
    Ok(examine(path, "directory", Metadata::is_dir)?.is_some())
}

/// Asks the daemon first, because a system call on a volume whose LUN is unreachable cannot be interrupted.
fn working_mount(config: &Config, label: &str) -> Result<Mount> {
    let Some(mount) = mount_of(config, label)? else {
        let labels = labels(config)?;
        let is_expected = labels.is_empty() || labels.iter().any(|known| known == label);
        let alternative = if is_expected { String::new() } else { format!(", or use one of: {}", labels.join(", ")) };
        bail!("it is not mounted on {}; mount it on the host{alternative}", escaped(config.mounts.join(label)));
    };
    let status = daemon::status(&mount.dir)?;
    ensure!(status.state != HostState::Withdrawn, "this host has stopped using it; see 'luna status' there");
    ensure!(status.silent_luns.is_empty(), "its LUN is unreachable; see 'luna status' on the host");
    Ok(mount)
}

impl Store {
    /// Runs `work` on the volume with this label.
    pub(crate) fn with<T>(config: &Config, label: &str, work: impl FnOnce(&Self) -> Result<T>) -> Result<T> {
        let unavailable = || coded!(Unavailable, "the Luna volume {label} is not available");
        let mount = working_mount(config, label).with_context(unavailable)?;
        let root = File::open(&mount.dir).with_context(unavailable)?;
        ensure!(Some(split_number(root.metadata()?.dev())) == mounts::parse_number(&mount.device), unavailable());
        let store = Self { dir: mount.dir.join(&config.directory), mount: mount.dir, root };
        let result = has_directory(&store.dir).and_then(|_| work(&store));
        ensure!(working_mount(config, label).with_context(unavailable)?.id == mount.id, unavailable());
        result
    }

    /// Creates a directory on the volume, unless it exists.
    pub(crate) fn create_directory(&self, path: &Path) -> Result<()> {
        match rustix::fs::mkdirat(&self.root, path.strip_prefix(&self.mount)?, Mode::RWXU) {
            Err(Errno::EXIST) => has_directory(path).map(drop),
            created => created.with_context(|| format!("cannot create {}", escaped(path))),
        }
    }

    /// The directory of an image and its snapshots. An ID is too short to include the namespace.
    pub(crate) fn directory_of(&self, id: &ImageId) -> Result<Option<PathBuf>> {
        match self.search_namespaces(id) {
            // A directory that moves during the search is seen twice, or not at all.
            Ok(None) | Err(_) => self.search_namespaces(id),
            found => found,
        }
    }

    fn search_namespaces(&self, id: &ImageId) -> Result<Option<PathBuf>> {
        let mut found: Option<PathBuf> = None;
        for namespace in subdirectories(&self.dir)? {
            let candidate = self.dir.join(namespace).join(id.name());
            if has_directory(&candidate)?
                && let Some(other) = found.replace(candidate.clone())
            {
                bail!(coded!(FailedPrecondition, "both {} and {} have the ID {id}; rename one", escaped(other), escaped(candidate)));
            }
        }
        Ok(found)
    }

    /// A file in the directory of an image, if it exists.
    pub(crate) fn file_of(&self, id: &ImageId, name: &str) -> Result<Option<PathBuf>> {
        let Some(path) = self.directory_of(id)?.map(|dir| dir.join(name)) else { return Ok(None) };
        Ok(regular_file(&path)?.map(|_| path))
    }

    /// The path of an image that must exist.
    pub(crate) fn image(&self, id: &ImageId) -> Result<PathBuf> {
        self.file_of(id, IMAGE_NAME)?
            .with_context(|| coded!(NotFound, "there is no image {}/*/{}/{IMAGE_NAME}", escaped(&self.dir), id.name()))
    }

    /// Makes all changes that this host has made to directories durable.
    pub(crate) fn sync(&self) -> Result<()> {
        self.root.sync_all().with_context(|| format!("cannot sync {}", escaped(&self.mount)))
    }

    /// The free space for new images, which a quota on the driver's directory may limit.
    pub(crate) fn available_bytes(&self) -> Result<u64> {
        let space = rustix::fs::statvfs(if has_directory(&self.dir)? { &self.dir } else { &self.mount })?;
        Ok(space.f_bavail * space.f_frsize)
    }
}
