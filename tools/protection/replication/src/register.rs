//! The register of a volume's replica directories. It may be incomplete, because only root may be able to write it.

use super::catalog::STATE_FILE;
use super::store::Store;
use anyhow::{Context, Result};
use luna_client::escape::escaped;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// At the root of a volume. It has a symbolic link to each replica directory.
const REGISTER: &str = ".luna-replication";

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
        let directory = luna_client::mounts::absolute(&register.join(link))?;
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
    crate::rules::checksum_text(store.mount.path_from_root(&store.path).as_os_str().as_encoded_bytes())[..32].to_owned()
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

/// The reverse of [`register`].
pub(super) fn unregister(store: &Store) -> Result<()> {
    let link = whole_mount(store)?.join(REGISTER).join(link_name(store));
    match std::fs::remove_file(&link) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("cannot delete {}", escaped(&link))),
    }
}

/// Where the root of the directory's volume is mounted.
pub(super) fn whole_mount(store: &Store) -> Result<PathBuf> {
    if store.mount.is_whole() {
        return Ok(store.mount.dir.clone());
    }
    let whole = luna_client::mounts::whole(&store.mount.device)?;
    Ok(whole.with_context(|| format!("only a part of the volume of {} is mounted here", escaped(&store.path)))?.dir)
}
