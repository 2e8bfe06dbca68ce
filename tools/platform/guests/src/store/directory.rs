//! The directory of one guest in the store.

use crate::guest::GuestId;
use crate::host::{read_file, replace};
use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::snapshots::new_file::remove_left;
use luna_inventory::jobs::{JobStore, StoreLock, short_hash};
use luna_inventory::vms::Description;
use serde::{Serialize, de::DeserializeOwned};
use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

const STORE: &str = "guests";
/// Earlier versions of Luna have kept the firmware state here, by the path of the saved definition.
const EARLIER_STORE: &str = "firmware";
const MAX_LABEL_CHARS: usize = 50;
const MAX_LOCK_WAIT: Duration = Duration::from_mins(2);
/// The other suffixes are those of the firmware state.
pub(crate) const DEFINITION_SUFFIX: &str = "definition";

/// Also covers the copies beside the disks, and the catalog.
pub(crate) fn lock(store: &JobStore) -> Result<StoreLock> {
    lock_within(store, MAX_LOCK_WAIT)
}

pub(crate) fn lock_within(store: &JobStore, limit: Duration) -> Result<StoreLock> {
    store.lock_within(STORE, limit)?.with_context(|| format!("another process has been saving definitions for {} s", limit.as_secs()))
}

/// The UUID of a libvirt domain, or the ID of a Proxmox VE guest.
pub(crate) fn key(id: &GuestId, uuid: Option<&str>) -> String {
    let is_plain =
        |uuid: &str| (1..=MAX_LABEL_CHARS).contains(&uuid.len()) && uuid.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    match (id, uuid) {
        (GuestId::Proxmox(id), _) => id.to_string(),
        (_, Some(uuid)) if is_plain(uuid) => uuid.to_owned(),
        (GuestId::Libvirt(name), _) => short_hash(&[uuid.unwrap_or(name)]),
    }
}

pub(crate) fn key_of(guest: &Description) -> String {
    key(&GuestId::of_file(&guest.definition).unwrap_or_else(|| GuestId::Libvirt(guest.name().to_owned())), guest.uuid.as_deref())
}

/// The name of a version follows from its content.
pub(crate) fn version_name(suffix: &str, content: &[u8]) -> String {
    format!("{suffix}.{:.16}", blake3::hash(content).to_hex().as_str())
}

pub(crate) fn is_only_for_root(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|metadata| metadata.uid() == 0 && metadata.mode() & 0o022 == 0)
}

/// It is created by the first write.
#[derive(Clone)]
pub(crate) struct Directory {
    pub(crate) path: PathBuf,
    job_store: PathBuf,
}

impl Directory {
    pub(crate) fn top(store: &JobStore) -> Self {
        Self { path: store.path(STORE), job_store: store.path("").components().collect() }
    }

    pub(crate) fn with_key(store: &JobStore, key: &str) -> Self {
        Self { path: store.path(STORE).join(key), ..Self::top(store) }
    }

    /// Where the history of a guest is now.
    pub(crate) fn of(store: &JobStore, guest: &Description) -> Self {
        let own = Self::with_key(store, &key_of(guest));
        let label: String = guest.definition.file_stem().unwrap_or_default().to_string_lossy().chars().take(MAX_LABEL_CHARS).collect();
        let earlier = store.path(EARLIER_STORE).join(format!("{label}.{}", short_hash(&[&guest.definition.to_string_lossy()])));
        if !own.path.exists() && earlier.exists() { Self { path: earlier, ..own } } else { own }
    }

    /// Hands the history of `previous` to a guest that has none, as when a domain was defined anew with another UUID.
    pub(crate) fn inherit(store: &JobStore, previous: &Description, guest: &Description) -> Result<Self> {
        let old = Self::of(store, previous).path;
        let new = Self::with_key(store, &key_of(guest));
        if old != new.path && old.try_exists()? && !new.path.try_exists()? {
            Self::top(store).create()?;
            fs::rename(&old, &new.path).with_context(|| format!("cannot rename {}", escaped(&old)))?;
        }
        Ok(new)
    }

    fn create(&self) -> Result<()> {
        Ok(DirBuilder::new().recursive(true).mode(0o700).create(&self.path)?)
    }

    pub(crate) fn read(&self, name: &str) -> Result<Option<Vec<u8>>> {
        let path = self.path.join(name);
        // Another host may replace the file between its lookup and its opening.
        let content = read_file(&path).ok().flatten().map_or_else(|| read_file(&path), |content| Ok(Some(content)));
        let content = content.with_context(|| format!("cannot read {}", escaped(&path)))?;
        ensure!(content.is_none() || is_only_for_root(&self.job_store), "only root may be able to write to {}", escaped(&self.job_store));
        Ok(content)
    }

    /// Fails if it is missing or damaged.
    pub(crate) fn read_version(&self, suffix: &str, name: &str) -> Result<Vec<u8>> {
        let content = self.read(name)?.filter(|content| version_name(suffix, content) == name);
        content.with_context(|| format!("{} is missing or damaged", escaped(self.path.join(name))))
    }

    /// Returns its name.
    pub(crate) fn write_version(&self, suffix: &str, content: &[u8]) -> Result<String> {
        let name = version_name(suffix, content);
        self.create()?;
        remove_left([self.path.as_path()].into_iter());
        replace(&self.path.join(&name), content, None)?;
        Ok(name)
    }

    /// A damaged list counts as empty. The versions stay, but are no longer listed.
    pub(crate) fn read_list<T: DeserializeOwned + Default>(&self, name: &str) -> Result<T> {
        Ok(self.read(name)?.and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default())
    }

    pub(crate) fn write_list(&self, name: &str, list: &impl Serialize) -> Result<()> {
        self.create()?;
        replace(&self.path.join(name), &serde_json::to_vec_pretty(list)?, None)?;
        // The directory and its parent may be new.
        self.path.ancestors().take(3).try_for_each(|directory| Ok(File::open(directory)?.sync_all()?))
    }
}
