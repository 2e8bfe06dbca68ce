//! The files that a VM needs. Every job has [`crate::vms`] find them on each run.

use crate::defect::Defect;
use crate::vms::GuestNumber;
use anyhow::{Context, Result};
use luna_client::snapshots::attribute::token;
use luna_client::snapshots::names::dir_of;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};

/// Identifies a file on its volume. It survives a rename and a rollback, but a new file with the same name has another one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FileId {
    /// Its number, which a later file may get too.
    pub inode: u64,
    /// Tells it from the other files with that number.
    pub generation: u64,
}

impl FileId {
    /// Asks the daemon.
    pub fn of(path: &Path) -> Result<Self> {
        Self::from_token(&token(path)?)
    }

    /// That of the file with this token.
    pub fn from_token(token: &str) -> Result<Self> {
        let mut numbers = token.split(':').map_while(|number| number.parse().ok());
        let (inode, generation) = numbers.next().zip(numbers.next()).context("cannot parse the daemon's reply")?;
        Ok(Self { inode, generation })
    }
}

/// Why a VM needs a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// One of its disk images.
    Disk,
    /// A disk refers to it, or it is a disk that is a snapshot or belongs to another VM.
    Dependency,
    /// It lies beside the disks, like the VM's configuration.
    Other,
}

/// Who needs a medium.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Usage {
    /// Only this VM.
    Exclusive,
    /// Another VM uses it too, or has it among its own files.
    Shared,
}

/// A regular file on the volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VmFile {
    /// Its canonical path.
    pub path: PathBuf,
    /// What it is, whatever its name.
    pub id: FileId,
    /// Why it is needed.
    pub role: Role,
}

/// What a VM consists of.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VmFiles {
    /// Snapshots are included only as dependencies, and a platform's auxiliary files not at all.
    pub files: Vec<VmFile>,
    /// What is needed, but cannot be protected.
    pub defects: Vec<Defect>,
    /// What its platform calls the VM, such as its ID and its name.
    pub names: Vec<String>,
    /// The symbolic links on the volume through which the VM reaches its files, each with its content.
    pub links: BTreeMap<PathBuf, PathBuf>,
    /// Its saved definition. `None` if only the directory rule makes it a VM.
    pub definition: Option<PathBuf>,
    /// The number in its description.
    pub owner: Option<GuestNumber>,
    /// See [`Description::is_vacated`](crate::vms::Description::is_vacated).
    pub is_vacated: bool,
    /// Changes when its definition calls for other files than disks, or names other things that are missing.
    pub outline: Option<String>,
    /// The directories whose files go with it, unless another VM claims them.
    pub directories: BTreeSet<PathBuf>,
    /// The files that the administrator has left out of all copies.
    pub excluded: BTreeSet<PathBuf>,
    /// The files that its definition leaves out of backups.
    pub without_backup: BTreeSet<PathBuf>,
    /// The files that are in its CD-ROM and floppy drives.
    pub media: BTreeMap<PathBuf, Usage>,
    /// See [`DescribedDisk::committed`](crate::vms::description::DescribedDisk::committed).
    pub committed: BTreeSet<PathBuf>,
    /// The labels of its disks that the jobs of other volumes copy.
    pub on_other_volumes: Vec<String>,
    /// A sentence for each thing that is left out on purpose, or is uncertain.
    pub notes: Vec<String>,
    /// The header of one of its images names a file by a relative path.
    pub has_relative_references: bool,
    /// It has a disk on the volume, or a symbolic link that stands for one.
    pub is_present: bool,
    /// For a misplaced Kubernetes claim, the directory of its namespace.
    pub due_directory: Option<PathBuf>,
}

impl VmFiles {
    /// The files with [`Role::Disk`].
    pub fn disks(&self) -> impl Iterator<Item = &VmFile> {
        self.files.iter().filter(|file| file.role == Role::Disk)
    }

    /// `NAMESPACE/NAME` if it is a Kubernetes claim. No other VM has a name without a definition.
    pub fn claim(&self) -> Option<&String> {
        self.names.first().filter(|_| self.definition.is_none())
    }

    /// Whether the administrator has left out all its disks.
    pub fn is_all_excluded(&self) -> bool {
        self.disks().next().is_none() && !self.excluded.is_empty()
    }
}

/// Where a name in the header of `image` leads, if no symbolic link is on the way.
pub fn resolve_reference(image: &Path, name: &Path) -> PathBuf {
    let mut path = PathBuf::new();
    for component in dir_of(image).join(name).components() {
        match component {
            Component::ParentDir => _ = path.pop(),
            other => path.push(other),
        }
    }
    path
}
