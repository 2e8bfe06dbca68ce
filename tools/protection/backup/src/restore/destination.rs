//! The directory that stands for the root of the volume in a restore.

use crate::catalog::Catalog;
use crate::manifest::Manifest;
use crate::settings::QuotaLimits;
use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::replacement::sync_directory;
use luna_client::rights::PRIVATE_DIRECTORY_MODE;
use luna_client::snapshots::attribute::volume_of;
use luna_client::snapshots::names::dir_of;
use luna_client::{fstab, mounts};
use luna_inventory::jobs::{JobStore, STORE_DIRECTORY};
use rustix::fs::{Mode, OFlags};
use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// The Luna volume that holds a destination.
#[derive(Debug)]
pub(crate) struct HostVolume {
    pub uuid: String,
    pub store: JobStore,
}

/// It need not exist yet.
#[derive(Debug)]
pub struct Destination {
    /// Absolute, and without symbolic links.
    pub path: PathBuf,
    pub(crate) volume: Option<HostVolume>,
}

/// The path itself, or the nearest directory above it that exists.
pub(super) fn nearest_existing(path: &Path) -> &Path {
    path.ancestors().find(|above| above.exists()).unwrap_or(path)
}

fn open_directory(path: &Path) -> std::io::Result<File> {
    Ok(rustix::fs::open(path, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?.into())
}

impl Destination {
    /// Changes nothing.
    pub fn at(into: &Path) -> Result<Self> {
        let absolute = std::path::absolute(into)?;
        let existing = nearest_existing(&absolute);
        let real = existing.canonicalize().with_context(|| format!("cannot read {}", escaped(existing)))?;
        let volume = JobStore::holding(&real).and_then(|(store, _)| Ok(HostVolume { uuid: volume_of(&real)?, store })).ok();
        Ok(Self { path: real.join(absolute.strip_prefix(existing)?).components().collect(), volume })
    }

    /// Fails if it lies on the bare mount point of a volume. The files would fill the host's own storage, and the mount would hide them.
    pub fn check_mount(&self) -> Result<()> {
        if self.volume.is_some() {
            return Ok(());
        }
        for entry in fstab::read().unwrap_or_default() {
            let mount_point = entry.dir.canonicalize().unwrap_or(entry.dir);
            if self.path.starts_with(&mount_point) && mounts::at(&mount_point)?.is_none() {
                bail!(
                    "the volume that /etc/fstab has for {} is not mounted; mount it first, or choose another --into",
                    escaped(&mount_point)
                );
            }
        }
        Ok(())
    }

    /// Adds to a catalog what the destination's volume knows about its own past.
    pub fn inform(&self, catalog: &mut Catalog) {
        self.volume.iter().for_each(|own| catalog.consult(&own.uuid, &own.store));
    }

    /// The store of the volume, if the files return to their real paths on it. Anywhere else, they are test copies.
    pub fn in_place(&self) -> Option<&JobStore> {
        self.volume.as_ref().map(|volume| &volume.store).filter(|store| store.root == self.path)
    }

    /// Where the root of its volume is mounted, if it is on one.
    pub fn volume_root(&self) -> Option<&Path> {
        self.volume.as_ref().map(|volume| volume.store.root.as_path())
    }

    /// Where a file of a backup goes. Whoever can write to the share has chosen its path.
    pub(super) fn resolve(&self, relative: &str) -> Result<PathBuf> {
        let path = self.path.join(relative);
        // A policy in Luna's own directory would make root run its commands.
        ensure!(!relative.split('/').any(|name| name == STORE_DIRECTORY), "{} would be among Luna's own files", escaped(&path));
        if let Some(link) = dir_of(&path).ancestors().find(|above| above.is_symlink()) {
            bail!("{} is a symbolic link; choose another directory with --into", escaped(link));
        }
        Ok(path)
    }

    /// Creates the missing directories above a file. Those down to the destination get the rights that a new VM has under the empty path.
    pub(super) fn create_directories(&self, backup: &Manifest, file: &str) -> Result<()> {
        let missing: Vec<&Path> = self.path.ancestors().take_while(|above| !above.exists()).collect();
        fs::create_dir_all(&self.path).with_context(|| format!("cannot create {}", escaped(&self.path)))?;
        if let Some(rights) = backup.directories.get("") {
            missing.into_iter().try_for_each(|directory| rights.give_to(&open_directory(directory)?))?;
        }
        for relative in file.match_indices('/').map(|(end, _)| &file[..end]).filter(|relative| !self.path.join(relative).exists()) {
            let directory = self.path.join(relative);
            DirBuilder::new()
                .mode(PRIVATE_DIRECTORY_MODE)
                .create(&directory)
                .with_context(|| format!("cannot create {}", escaped(&directory)))?;
            if self.volume.is_some() && backup.quotas.contains_key(relative) {
                // A missing quota is reported at the end of the restore.
                let _ = QuotaLimits::prepare(&directory);
            }
            let opened = open_directory(&directory)?;
            backup.directories.get(relative).map_or(Ok(()), |rights| rights.give_to(&opened))?;
            sync_directory(dir_of(&directory))?;
        }
        Ok(())
    }
}
