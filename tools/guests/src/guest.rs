//! What a configuration says about a guest, whatever its platform.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::path::{Path, PathBuf};

/// How the platform names a guest.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum GuestId {
    Proxmox(u32),
    Libvirt(String),
}

impl GuestId {
    /// The name of its saved configuration.
    pub(crate) fn file_name(&self) -> String {
        match self {
            Self::Proxmox(id) => format!("{id}.conf"),
            Self::Libvirt(name) => format!("{name}.xml"),
        }
    }

    /// The reverse of [`Self::file_name`].
    pub(crate) fn of_file(path: &Path) -> Option<Self> {
        match path.file_name()?.to_str()?.rsplit_once('.')? {
            (id, "conf") => id.parse().ok().map(Self::Proxmox),
            (name, "xml") => Some(Self::Libvirt(name.to_owned())),
            _ => None,
        }
    }
}

impl fmt::Display for GuestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Proxmox(id) => write!(f, "guest {id}"),
            Self::Libvirt(name) => write!(f, "guest {}", luna_client::escape::escaped(name)),
        }
    }
}

/// A disk of a guest. CD-ROMs and cloud-init drives are none.
pub(crate) struct Disk {
    /// Such as `scsi0` or `vda`.
    pub(crate) label: String,
    /// As the configuration names it.
    pub(crate) source: String,
    /// Only the file name if this host does not know the storage, and `None` if the storage has no files.
    pub(crate) path: Option<PathBuf>,
    /// A restored guest would miss it.
    pub(crate) is_needed: bool,
    pub(crate) is_writable: bool,
}

impl Disk {
    pub(crate) fn directory(&self) -> Option<&Path> {
        self.path.as_ref()?.parent()
    }
}

pub(crate) struct Guest {
    pub(crate) id: GuestId,
    pub(crate) configuration: Vec<u8>,
    pub(crate) disks: Vec<Disk>,
    /// Stays the same when a libvirt domain is renamed.
    pub(crate) uuid: Option<String>,
    /// The file with the UEFI variables of a libvirt domain.
    pub(crate) nvram: Option<PathBuf>,
    /// Why its agent must not be asked for a freeze.
    pub(crate) freeze_obstacle: Option<&'static str>,
    /// On this host.
    pub(crate) is_running: bool,
}

impl Guest {
    pub(crate) fn new(id: GuestId, configuration: &[u8], disks: Vec<Disk>) -> Self {
        Self { id, configuration: configuration.to_vec(), disks, uuid: None, nvram: None, freeze_obstacle: None, is_running: false }
    }

    pub(crate) fn disks_in(&self, directory: &Path) -> impl Iterator<Item = &Disk> {
        self.disks.iter().filter(move |disk| disk.directory() == Some(directory))
    }

    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.id == other.id || self.uuid.is_some() && self.uuid == other.uuid
    }
}
