//! What monitoring knows about a replication set: `status.json`, and the register of a volume's replica directories. Replication itself relies on
//! neither. All of this reads the volume, so it blocks while the LUN is unreachable.

use super::catalog::{Catalog, STATE_FILE, is_complete, point_of_manifest, read_state};
use super::store::{StateLock, Store};
use crate::cmd::local_time::now_ms;
use crate::escape::escaped;
use anyhow::{Context, Result};
pub use luna_replication::primary::Role;
use serde::{Deserialize, Serialize};
use std::{
    io::ErrorKind,
    path::{Path, PathBuf},
};

/// At the root of a volume. It has a symbolic link to each replica directory.
const REGISTER: &str = ".luna-replication";
const STATUS_FILE: &str = "status.json";
const MAX_STATUS_BYTES: usize = 64 << 10;

/// The content of `status.json`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Status {
    pub peer: Option<String>,
    pub interval_seconds: Option<u64>,
    /// The newest recovery point on the replica site.
    pub newest: Option<String>,
    pub newest_time_ms: Option<i64>,
    /// Why the last attempt has failed.
    pub error: Option<String>,
}

impl Status {
    fn read(store: &Store) -> Result<Self> {
        Ok(store.read(STATUS_FILE, MAX_STATUS_BYTES)?.and_then(|(bytes, _)| serde_json::from_slice(&bytes).ok()).unwrap_or_default())
    }
}

impl StateLock<'_> {
    pub(super) fn update_status(&self, change: impl FnOnce(&mut Status)) -> Result<()> {
        let before = Status::read(self.store)?;
        let mut status = before.clone();
        change(&mut status);
        if status == before { Ok(()) } else { self.store.write_json(STATUS_FILE, &status) }
    }
}

/// The state of a replication set on this site.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Report {
    pub directory: String,
    pub role: Role,
    /// The target, or the sending host.
    pub peer: Option<String>,
    /// The newest recovery point on the replica site.
    pub newest: Option<String>,
    /// The age of that recovery point.
    pub lag_seconds: Option<u64>,
    /// `None` without a schedule.
    pub interval_seconds: Option<u64>,
    /// How many this directory has.
    pub recovery_points: usize,
    /// Why the last attempt has failed. It is not escaped.
    pub error: Option<String>,
    /// The time since the set was created, or last changed its primary site.
    pub idle_seconds: u64,
}

/// Whole seconds since a time; 0 if it is in the future.
pub(super) fn seconds_since(time_ms: i64) -> u64 {
    now_ms().saturating_sub(time_ms).max(0).cast_unsigned() / 1000
}

impl Report {
    pub fn read(directory: &Path) -> Result<Self> {
        let store = Store::open(directory)?;
        let state = read_state(&store, &[])?.with_context(|| format!("{} is not a replica directory", escaped(directory)))?;
        let role = state.role(&store.volume);
        let mut status = Status::read(&store)?;
        let files = store.files()?;
        if role == Role::Replica && !status.newest.as_deref().map_or(Ok(false), |newest| is_complete(&store, newest, &files))? {
            let newest = Catalog::default().points(&store)?.into_iter().rfind(|point| point.is_complete);
            status.newest = newest.as_ref().map(|point| point.name().to_owned());
            status.newest_time_ms = newest.map(|point| point.time_ms);
        }
        Ok(Self {
            directory: store.path.to_string_lossy().into_owned(),
            role,
            peer: status.peer,
            newest: status.newest,
            lag_seconds: status.newest_time_ms.map(seconds_since),
            interval_seconds: status.interval_seconds,
            recovery_points: files.iter().filter_map(|(name, _)| point_of_manifest(name)).count(),
            error: status.error,
            idle_seconds: seconds_since(state.primary.since_ms),
        })
    }
}

/// The replica directories of the volume that is mounted on `mount_dir`.
pub fn registered(mount_dir: &Path) -> Result<Vec<PathBuf>> {
    let register = mount_dir.join(REGISTER);
    let entries = match register.read_dir() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.with_context(|| format!("cannot list {}", escaped(&register)))?,
    };
    let mut directories = Vec::new();
    for entry in entries {
        let Ok(link) = entry?.path().read_link() else { continue };
        let directory = crate::mounts::absolute(&register.join(link))?;
        if directory.starts_with(mount_dir) && !has_ended(&directory) {
            directories.push(directory);
        }
    }
    directories.sort();
    Ok(directories)
}

fn has_ended(directory: &Path) -> bool {
    directory.join(STATE_FILE).symlink_metadata().is_err_and(|error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory))
}

fn link_name(store: &Store) -> String {
    luna_replication::checksum_text(store.mount.path_from_root(&store.path).as_os_str().as_encoded_bytes())[..32].to_owned()
}

pub(super) fn is_registered(store: &Store) -> bool {
    whole_mount(store).is_ok_and(|root| root.join(REGISTER).join(link_name(store)).is_symlink())
}

/// Enters a replica directory in the register of its volume.
pub(super) fn register(store: &Store) -> Result<()> {
    let register = whole_mount(store)?.join(REGISTER);
    let link = register.join(link_name(store));
    if link.is_symlink() {
        return Ok(());
    }
    let created = std::fs::create_dir_all(&register)
        .and_then(|()| std::os::unix::fs::symlink(Path::new("..").join(store.mount.path_from_root(&store.path)), &link));
    created.with_context(|| format!("cannot register the set in {}", escaped(&register)))?;
    for entry in register.read_dir()?.flatten().filter(|entry| has_ended(&entry.path())) {
        // It may belong to another user.
        let _ = std::fs::remove_file(entry.path());
    }
    Ok(())
}

/// Where the root of the directory's volume is mounted.
pub(super) fn whole_mount(store: &Store) -> Result<PathBuf> {
    if store.mount.is_whole() {
        return Ok(store.mount.dir.clone());
    }
    let whole = crate::mounts::table()?.into_iter().find(|mount| mount.device == store.mount.device && mount.is_whole());
    Ok(whole.with_context(|| format!("only a part of the volume of {} is mounted here", escaped(&store.path)))?.dir)
}
