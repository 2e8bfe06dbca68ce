//! What the hook and the service of one host know about its VMs, even while a volume is unreachable. A reboot clears it.
//!
//! ```text
//! /run/luna/ha/VOLUME/UUID              this host may be listed; written under the lock of the record, and before the record
//! /run/luna/ha/VOLUME/UUID.ended        how that QEMU has ended
//! /run/luna/ha/VOLUME/UUID.suspended    the service may have stopped its threads
//! /run/luna/ha/VOLUME/last.survey       what the service has last read on the volume
//! /run/luna/ha/UUID.prepared            libvirt has tried to start this domain
//! /run/luna/ha/UUID.started             its QEMU has been launched, and has not been released
//! ```

use anyhow::{Context, Result};
use luna_client::escape::escaped;
use luna_client::replacement::{DEFAULT_MODE, Durability, LockCheck, Replacement};
use luna_ha_core::{Ending, Membership, Priority};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder};
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

pub(crate) const DIRECTORY: &str = "/run/luna/ha";
const ENDED: &str = "ended";
const SUSPENDED: &str = "suspended";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Owner {
    pub(crate) inode: u64,
    pub(crate) user: u32,
    pub(crate) group: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mark {
    pub(crate) name: String,
    pub(crate) created: SystemTime,
    /// The length that libvirt's log of the domain had then.
    #[serde(default)]
    pub(crate) log_bytes: u64,
    /// The mount point of the volume with its record.
    pub(crate) root: PathBuf,
    /// Those of all its writable disks.
    pub(crate) roots: BTreeSet<PathBuf>,
    /// Under which the record has last listed this host.
    pub(crate) membership: Membership,
    pub(crate) memory_bytes: u64,
    /// The images that did not belong to root after a restart.
    pub(crate) owners: BTreeMap<PathBuf, Owner>,
    pub(crate) is_incoming: bool,
    pub(crate) has_run: bool,
    /// `None` unless HA covers it.
    pub(crate) priority: Option<Priority>,
}

/// Those of one volume.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Marks(PathBuf);

fn names(directory: &Path) -> impl Iterator<Item = String> + use<> {
    let entries = directory.read_dir().into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).filter(|name| !name.contains('.'))
}

/// An empty file about a domain, whatever its volume.
pub(crate) fn flag(uuid: &str, extension: &str) -> PathBuf {
    let _ = DirBuilder::new().recursive(true).mode(0o700).create(DIRECTORY);
    Path::new(DIRECTORY).join(uuid).with_extension(extension)
}

impl Marks {
    pub(crate) fn of_volume(id: &str) -> Self {
        Self(Path::new(DIRECTORY).join(id))
    }

    pub(crate) fn of_all_volumes() -> impl Iterator<Item = Self> {
        names(Path::new(DIRECTORY)).map(|id| Self::of_volume(&id))
    }

    fn path(&self, uuid: &str, extension: &str) -> PathBuf {
        self.0.join(uuid).with_extension(extension)
    }

    pub(crate) fn read<T: DeserializeOwned>(&self, uuid: &str, extension: &str) -> Option<T> {
        serde_json::from_slice(&fs::read(self.path(uuid, extension)).ok()?).ok()
    }

    pub(crate) fn write(&self, uuid: &str, extension: &str, value: &impl Serialize) -> Result<()> {
        let temporary = self.path(uuid, &rustix::thread::gettid().as_raw_nonzero().to_string());
        let write = || -> std::io::Result<()> {
            DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
            let mut new = Replacement::named(temporary, DEFAULT_MODE)?;
            new.file().write_all(&serde_json::to_vec(value)?)?;
            new.commit(&self.path(uuid, extension), Durability::Unsynced, LockCheck::Skip)
        };
        write().with_context(|| format!("cannot write to {}", escaped(&self.0)))
    }

    /// By UUID.
    pub(crate) fn all(&self) -> BTreeMap<String, Mark> {
        names(&self.0).filter_map(|uuid| self.get(&uuid).map(|mark| (uuid, mark))).collect()
    }

    pub(crate) fn get(&self, uuid: &str) -> Option<Mark> {
        self.read(uuid, "")
    }

    pub(crate) fn set(&self, uuid: &str, mark: &Mark) -> Result<()> {
        self.write(uuid, "", mark)
    }

    pub(crate) fn ending(&self, uuid: &str, mark: &Mark) -> Option<Ending> {
        self.read::<(SystemTime, Ending)>(uuid, ENDED).filter(|(created, _)| *created == mark.created).map(|(_, ending)| ending)
    }

    /// The first ending of a run counts, and never for a later run.
    pub(crate) fn end(&self, uuid: &str, mark: &Mark, ending: Ending) -> Result<()> {
        self.write(uuid, ENDED, &(mark.created, self.ending(uuid, mark).unwrap_or(ending)))
    }

    pub(crate) fn is_suspended(&self, uuid: &str) -> bool {
        self.path(uuid, SUSPENDED).exists()
    }

    pub(crate) fn set_suspended(&self, uuid: &str, is_suspended: bool) -> Result<()> {
        let path = self.path(uuid, SUSPENDED);
        Ok(if is_suspended { fs::write(path, "") } else { fs::remove_file(path) }?)
    }

    pub(crate) fn remove(&self, uuid: &str) {
        ["", ENDED, SUSPENDED].into_iter().for_each(|extension| _ = fs::remove_file(self.path(uuid, extension)));
    }
}
