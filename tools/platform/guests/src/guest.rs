//! What a configuration says about a guest, whatever its platform.

use crate::traits::Traits;
use luna_client::images::Format;
use luna_inventory::vms::description::Layer;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::path::{Path, PathBuf};

/// Ends the saved definition of a renamed domain while its new name is not free yet.
pub(crate) const INTERIM_EXTENSION: &str = "luna-renamed.xml";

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
        let file_name = path.file_name()?.to_str()?;
        if let Some(name) = file_name.strip_suffix(INTERIM_EXTENSION).and_then(|rest| rest.strip_suffix('.')) {
            return Some(Self::Libvirt(name.to_owned()));
        }
        match file_name.rsplit_once('.')? {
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

/// A disk of a guest. CD-ROMs, cloud-init drives and unused volumes are none.
#[derive(Clone, Debug)]
pub struct Disk {
    /// Such as `scsi0` or `vda`.
    pub(crate) label: String,
    /// As the configuration names it.
    pub source: String,
    /// Only the file name if this host does not know the storage, and `None` if the storage has no files.
    pub path: Option<PathBuf>,
    pub(crate) format: Format,
    /// The backing files that the definition names, with their absolute paths.
    pub(crate) backing: Vec<Layer>,
    pub(crate) skips_backup: bool,
    /// Its platform backs it up only on request, so it is not missed if it is on other storage.
    pub(crate) is_optional: bool,
    pub(crate) is_writable: bool,
    /// Other guests are meant to write to it too.
    pub(crate) is_shareable: bool,
    /// The block copy that libvirt is running on it.
    pub mirror: Option<Mirror>,
}

impl Disk {
    /// Its image, if this host knows where that is.
    pub fn image(&self) -> Option<&Path> {
        self.path.as_deref().filter(|path| path.is_absolute())
    }
}

/// A block copy to a file.
#[derive(Clone, Debug)]
pub struct Mirror {
    /// That file.
    pub destination: Layer,
    /// It has finished its first pass.
    pub is_ready: bool,
}

/// What is in a CD-ROM or floppy drive.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Medium {
    /// As the configuration names it.
    pub(crate) source: String,
    /// `None` if it is not a file that this host can find.
    pub(crate) path: Option<PathBuf>,
}

/// Where libvirt keeps what the firmware of a domain has stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum State {
    Nvram(PathBuf),
    TpmFile(PathBuf),
    TpmDirectory(PathBuf),
}

impl State {
    pub(crate) fn path(&self) -> &Path {
        let (Self::Nvram(path) | Self::TpmFile(path) | Self::TpmDirectory(path)) = self;
        path
    }
}

#[derive(Clone)]
pub(crate) struct Guest {
    pub(crate) id: GuestId,
    /// The name of a Proxmox VE guest, which need not be unique.
    pub(crate) title: Option<String>,
    pub(crate) configuration: Vec<u8>,
    pub(crate) disks: Vec<Disk>,
    pub(crate) media: Vec<Medium>,
    /// Stays the same when a libvirt domain is renamed.
    pub(crate) uuid: Option<String>,
    /// The firmware, kernel and similar files that it only reads.
    pub(crate) boot_files: Vec<PathBuf>,
    pub(crate) states: Vec<State>,
    /// The firewall rules that Proxmox VE has for it now.
    pub(crate) firewall: Option<Vec<u8>>,
    /// What a restore needs besides the files.
    pub(crate) notes: Vec<String>,
    /// Why its agent must not be asked for a freeze.
    pub(crate) freeze_obstacle: Option<&'static str>,
    /// On this host.
    pub(crate) is_running: bool,
    /// The default for Proxmox VE.
    pub(crate) traits: Traits,
}

impl Guest {
    pub(crate) fn new(id: GuestId, configuration: &[u8], disks: Vec<Disk>) -> Self {
        Self {
            id,
            title: None,
            configuration: configuration.to_vec(),
            disks,
            media: Vec::new(),
            uuid: None,
            boot_files: Vec::new(),
            states: Vec::new(),
            firewall: None,
            notes: Vec::new(),
            freeze_obstacle: None,
            is_running: false,
            traits: Traits::default(),
        }
    }

    pub(crate) fn is_container(&self) -> bool {
        self.disks.iter().any(|disk| disk.label == "rootfs")
    }

    pub(crate) fn names(&self) -> Vec<String> {
        let first = match &self.id {
            GuestId::Proxmox(id) => id.to_string(),
            GuestId::Libvirt(name) => name.clone(),
        };
        [first].into_iter().chain(self.title.clone()).chain(self.uuid.clone()).collect()
    }
}
