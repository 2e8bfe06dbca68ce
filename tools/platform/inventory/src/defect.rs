//! What a VM needs, but no copy of it can have.
//!
//! Invariant: decisions use the fields of a defect. Its sentence is only for output.

use luna_client::escape::escaped;
use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;

/// One thing that a restored VM would lack.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Defect {
    /// The files that are unusable because of it, including the overlays at any height above them.
    pub affected: BTreeSet<PathBuf>,
    /// What is wrong.
    pub cause: Cause,
}

/// A disk as its definition names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedDisk {
    /// The name of its guest.
    pub guest: String,
    /// Such as `scsi0` or `vda`.
    pub label: String,
    /// Its path or its volume.
    pub name: String,
}

/// The kinds of [`Defect`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The image of a disk is not a regular file.
    DiskAbsent(NamedDisk),
    /// A disk is on other storage.
    DiskElsewhere(NamedDisk),
    /// A configuration file names a disk that is not beside it.
    DiskOutsideDirectory(NamedDisk),
    /// The firmware or a saved file of a guest does not exist.
    FileAbsent {
        /// Its name.
        guest: String,
        /// Relative to the root of the volume.
        path: PathBuf,
    },
    /// A symbolic link or a device stands for a disk.
    SpecialFile(PathBuf),
    /// A header names a file that cannot be copied.
    BrokenReference {
        /// The file with that header.
        image: PathBuf,
        /// Where the name leads.
        needed: PathBuf,
        /// Why it cannot be copied.
        error: String,
    },
    /// The file lacks data whose write had succeeded.
    LostWrites(PathBuf),
    /// Reading an image has failed with this error.
    Unreadable(String),
    /// The host of the guest has failed to save its firmware state, with this error.
    Unsaved(String),
}

impl Cause {
    /// The defect of these files. Without any, it concerns only the VM as a whole.
    pub fn affecting(self, files: impl IntoIterator<Item = PathBuf>) -> Defect {
        Defect { affected: files.into_iter().collect(), cause: self }
    }
}

impl fmt::Display for NamedDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the disk {} of guest {} ({})", escaped(&self.label), escaped(&self.guest), escaped(&self.name))
    }
}

impl fmt::Display for Defect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let exclusion = |disk: &NamedDisk| format!("use '--exclude --disk {}'", escaped(&disk.label));
        match &self.cause {
            Cause::DiskAbsent(disk) => write!(f, "{disk} does not exist as a regular file; restore it, or {}", exclusion(disk)),
            Cause::DiskElsewhere(disk) => write!(f, "{disk} is not on this volume; move it here, or {}", exclusion(disk)),
            Cause::DiskOutsideDirectory(disk) => write!(f, "{disk} is not in the VM's directory"),
            Cause::FileAbsent { guest, path } => write!(f, "{}, which guest {} needs, does not exist", escaped(path), escaped(guest)),
            Cause::SpecialFile(path) => write!(f, "{} is a symbolic link or a device, not an image of this directory", escaped(path)),
            Cause::BrokenReference { image, needed, error } => write!(f, "{} needs {}: {error}", escaped(image), escaped(needed)),
            Cause::LostWrites(path) => f.write_str(&luna_client::images::lost_writes::describe(path)),
            Cause::Unreadable(error) | Cause::Unsaved(error) => f.write_str(error),
        }
    }
}

/// For output, and for the key `missing` of the records and manifests.
pub fn sentences(defects: &[Defect]) -> Vec<String> {
    defects.iter().map(Defect::to_string).collect()
}
