//! What an import is asked to do.

use luna_client::escape::escaped;
use std::ffi::OsString;
use std::fmt;
use std::ops::Deref;
use std::path::{Path, PathBuf};

/// The import of a disk image, or of the disks of a package.
#[derive(Clone, Debug)]
pub struct ImageOptions {
    /// A file, a directory, a block device or a URL.
    pub source: SourceName,
    /// The format of the source. `None` detects it.
    pub format: Option<String>,
    /// Files and directories that the source may reference outside its own directory.
    pub allow: Vec<PathBuf>,
    /// The disks to import. Empty means all.
    pub only: Vec<String>,
    /// Whether a failed check of a package is only a warning.
    pub no_verify: bool,
    /// Whether to import a file although a newer one is based on it.
    pub ignores_overlays: bool,
    /// Whether to replace an existing image that is not in use.
    pub force: bool,
}

/// The import of a VM from a VMFS datastore.
#[derive(Clone, Debug)]
pub struct VmOptions {
    /// The LUNs of the datastore, separated by commas.
    pub luns: String,
    /// The name of the VM in VMware, or its directory.
    pub vm: String,
    /// What to do with it.
    pub action: VmAction,
    /// The disks to import. Empty means all.
    pub only: Vec<String>,
    /// A bridge or a libvirt network for each NIC.
    pub network: Vec<String>,
    /// The VMID for Proxmox VE. `None` means libvirt.
    pub vmid: Option<u32>,
    /// Whether to replace existing images, or to continue a migration although the disk has changed in VMware.
    pub force: bool,
}

/// An offline copy, or one of the two steps of an online migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VmAction {
    /// Copy the disks of a VM that is powered off.
    Copy,
    /// Prepare the VM to run from the old LUN.
    Start,
    /// Switch the VM to its copied images.
    Finish,
}

/// The source as the user has named it: a path of any bytes, or the text of a URL or of a list of LUNs. It dereferences to that text.
#[derive(Clone, Debug)]
pub struct SourceName {
    path: PathBuf,
    text: String,
}

impl SourceName {
    /// The source as a path.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl From<OsString> for SourceName {
    fn from(argument: OsString) -> Self {
        Self { path: argument.clone().into(), text: argument.into_string().unwrap_or_else(escaped) }
    }
}

impl Deref for SourceName {
    type Target = str;

    fn deref(&self) -> &str {
        &self.text
    }
}

impl fmt::Display for SourceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&escaped(&self.text))
    }
}
