//! What the definition of a guest says about one volume, in terms that every host understands.
//!
//! It is saved beside the definition, and is copied with the VM. A restored VM is therefore recognized before any platform knows it.
//!
//! Invariant: only a description that root has written, and that lies where it says, is believed. A copy of a VM in another directory
//! thus never claims the disks of its original.

use super::GuestNumber;
use crate::jobs::{STORE_DIRECTORY, read_trusted};
use luna_client::images::Format;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

/// Follows the file name of the saved definition.
pub const DESCRIPTION_SUFFIX: &str = ".luna-vm";

/// The extension that the copy of a Proxmox VE guest's firewall rules adds to the name of its saved definition.
pub const FIREWALL_SUFFIX: &str = "fw";

/// One guest. All paths are relative to the root of the volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Description {
    /// Identifies the VM in its jobs: its own directory, or its name in a directory that it shares.
    pub source: PathBuf,
    /// The saved definition.
    pub definition: PathBuf,
    /// What it can be called. The first name is the one that the commands of its platform take.
    pub names: Vec<String>,
    /// Stays the same when a libvirt domain is renamed.
    pub uuid: Option<String>,
    /// Which guest it is. Releases before 0.7.0 do not record that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub owner: Option<GuestNumber>,
    /// No platform has the guest any more, and its images are gone. Any that are in their place count as a VM without a definition.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_vacated: bool,
    /// Those of the definition, and those that were attached while it runs.
    pub disks: Vec<DescribedDisk>,
    /// The images that it leaves to another guest, because that one had them first, or because no host defines this one any more.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub borrowed: BTreeSet<PathBuf>,
    /// What is in its CD-ROM and floppy drives.
    pub media: Vec<DescribedMedium>,
    /// The firmware, UEFI variables and TPM state that it uses directly on the volume.
    pub firmware: Vec<PathBuf>,
    /// The copies of the UEFI variables and the TPM state that it has on its host.
    pub copies: BTreeSet<PathBuf>,
    /// The directories that it has to itself. All files in them are copied with it.
    pub directories: BTreeSet<PathBuf>,
    /// A sentence for each thing, other than a disk, that it needs but that cannot be saved.
    pub missing: Vec<String>,
    /// What the administrator should know before a restore.
    pub notes: Vec<String>,
}

/// One disk of a guest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DescribedDisk {
    /// Such as `scsi0` or `vda`.
    pub label: String,
    /// As the definition names it.
    pub name: String,
    /// Where that name enters the volume, if it does. Symbolic links may follow.
    pub path: Option<PathBuf>,
    /// The image to which those led, and then the files that it refers to.
    pub layers: Vec<Layer>,
    /// As QEMU opens it.
    pub format: Format,
    /// It has `backup=0`, or is a container's mount point on other storage without `backup=1`.
    pub skips_backup: bool,
    /// It is on another Luna volume, whose jobs copy it.
    pub is_protected_elsewhere: bool,
    /// Its former overlays, newest first. They were merged into the layers below them, so their deletion loses no disk.
    pub committed: Vec<PathBuf>,
}

/// The medium in one drive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DescribedMedium {
    /// As the definition names it.
    pub name: String,
    /// Where that name enters the volume, if it does. Symbolic links may follow.
    pub path: Option<PathBuf>,
    /// The file to which those led.
    pub file: Option<PathBuf>,
}

/// One of the files of a disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layer {
    /// Without symbolic links.
    pub path: PathBuf,
    /// As QEMU opens it.
    pub format: Format,
}

/// Whether a file has the name of a description.
pub fn is_description(path: &Path) -> bool {
    path.as_os_str().as_encoded_bytes().ends_with(DESCRIPTION_SUFFIX.as_bytes())
}

impl Description {
    /// Reads the file `path` of the volume that is mounted on `root`. `None` if it cannot be believed.
    pub fn read(root: &Path, path: &Path) -> Option<Self> {
        let description: Self = read_trusted(path).ok()??;
        let is_plain = |path: &PathBuf| {
            !path.starts_with(STORE_DIRECTORY) && path.components().all(|component| matches!(component, Component::Normal(_)))
        };
        let is_valid = root.join(description.path()) == path
            && description.source.starts_with(description.home())
            && description.paths().all(is_plain);
        is_valid.then_some(description)
    }

    pub(super) fn paths(&self) -> impl Iterator<Item = &PathBuf> {
        let disks = self.disks.iter().flat_map(|disk| &disk.path).chain(self.layers().map(|layer| &layer.path));
        let committed = self.disks.iter().flat_map(|disk| &disk.committed);
        let media = self.media.iter().flat_map(|medium| medium.path.iter().chain(&medium.file));
        disks
            .chain(committed)
            .chain(media)
            .chain([&self.source, &self.definition])
            .chain(&self.firmware)
            .chain(&self.copies)
            .chain(&self.directories)
    }

    /// Where it is saved.
    pub fn path(&self) -> PathBuf {
        let mut path = self.definition.clone();
        path.as_mut_os_string().push(DESCRIPTION_SUFFIX);
        path
    }

    /// The directory of the saved files.
    pub fn home(&self) -> &Path {
        self.definition.parent().unwrap_or(Path::new(""))
    }

    /// The first of its names.
    pub fn name(&self) -> &str {
        self.names.first().map_or("", String::as_str)
    }

    /// The name of a libvirt domain, or that of a Proxmox VE guest, which follows its ID.
    pub fn title(&self) -> &str {
        let is_proxmox = self.definition.extension().is_some_and(|extension| extension == "conf");
        if is_proxmox { self.names.last().map_or("", String::as_str) } else { self.name() }
    }

    /// The files that Luna has saved for it.
    pub fn saved_files(&self) -> impl Iterator<Item = PathBuf> {
        [self.definition.clone(), self.path()].into_iter().chain(self.copies.iter().cloned())
    }

    /// Where its firewall rules are saved, if it has any.
    pub fn firewall(&self) -> Option<PathBuf> {
        let is_proxmox = self.definition.extension().is_some_and(|extension| extension == "conf");
        is_proxmox.then(|| self.definition.with_added_extension(FIREWALL_SUFFIX))
    }

    /// The top layer of each disk on this volume.
    pub fn images(&self) -> impl Iterator<Item = &Path> {
        self.disks.iter().filter_map(|disk| Some(disk.layers.first()?.path.as_path()))
    }

    /// Whether this file is in one of its drives.
    pub fn has_medium(&self, file: &Path) -> bool {
        self.media.iter().any(|medium| medium.file.as_deref() == Some(file))
    }

    /// The files of all disks.
    pub fn layers(&self) -> impl Iterator<Item = &Layer> {
        self.disks.iter().flat_map(|disk| &disk.layers)
    }
}
