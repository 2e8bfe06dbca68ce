//! Saves the configuration of a guest beside its disks, and compares it with the directory.
//!
//! Invariants:
//! - Only an earlier configuration of the same guest is replaced, and atomically.
//! - A libvirt domain can be defined on many hosts. The one that runs it decides; while none does, the newest definition wins.

use crate::guest::{Disk, Guest, GuestId};
use crate::host::{Host, MAX_FILE_BYTES, read_file};
use crate::libvirt::{View, definition_file};
use crate::platforms::Platforms;
use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::images::restore_marks::RESTORE_MARK;
use luna_client::mounts;
use luna_client::snapshots::attribute::{hosts_that_write, volume_of};
use luna_client::temporary::{Unfinished, hidden_name};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// `NAME.nvram` could be the file of a VM that came from VMware.
const NVRAM_EXTENSION: &str = "xml.nvram";

impl Host {
    /// See [`save_configurations`](fn@crate::save_configurations).
    pub fn save_configurations(&self, directories: &[PathBuf]) -> Vec<anyhow::Error> {
        let platforms = Platforms::new(self, directories);
        let mut errors = Vec::new();
        let guests = platforms.guests(View::Defined, &mut errors);
        let mut residents = BTreeMap::<&Path, BTreeSet<usize>>::new();
        for (index, guest) in guests.iter().enumerate() {
            for directory in guest.disks.iter().filter_map(Disk::directory) {
                residents.entry(directory).or_default().insert(index);
            }
        }
        for directory in directories.iter().filter(|directory| !guests.is_empty() && !directory.join(RESTORE_MARK).exists()) {
            let saved = platforms.saved_in(directory);
            let mut indexes = residents.remove(directory.as_path()).unwrap_or_default();
            // A guest that has moved to another storage may have left its old images here. They must not pass for its disks.
            let former = saved.iter().filter(|old| old.disks_in(directory).next().is_some());
            indexes.extend(former.filter_map(|old| guests.iter().position(|guest| guest.is_same(old))));
            for guest in indexes.into_iter().map(|index| &guests[index]) {
                let context = || format!("cannot save the configuration of {} in {}", guest.id, escaped(directory));
                errors.extend(self.save(guest, directory, &saved).with_context(context).err().filter(|_| directory.exists()));
            }
        }
        errors
    }

    fn save(&self, guest: &Guest, directory: &Path, saved: &[Guest]) -> Result<()> {
        let path = directory.join(guest.id.file_name());
        let same_name = saved.iter().find(|old| old.id == guest.id);
        let is_free = same_name.is_some() || read_file(&path).is_ok_and(|found| found.is_none_or(|bytes| bytes == guest.configuration));
        ensure!(is_free, "{} is something else; rename it", escaped(&path));
        let previous = same_name.or(saved.iter().find(|old| old.is_same(guest))).map(|old| directory.join(old.id.file_name()));
        if same_name.is_none_or(|old| old.configuration != guest.configuration) {
            let changed = modified(&definition_file(self, &guest.id));
            if previous.as_ref().is_some_and(|previous| !may_replace(guest, previous, changed)) {
                return Ok(());
            }
            replace(guest, &path, &guest.configuration, changed)?;
            if let Some(renamed) = previous.filter(|previous| *previous != path) {
                let _ = fs::rename(renamed.with_extension(NVRAM_EXTENSION), path.with_extension(NVRAM_EXTENSION));
                fs::remove_file(renamed)?;
            }
        }
        let Some(nvram) = guest.nvram.as_ref().filter(|nvram| nvram.parent() != Some(directory)) else { return Ok(()) };
        save_nvram(guest, nvram, &path.with_extension(NVRAM_EXTENSION)).with_context(|| format!("cannot copy {}", escaped(nvram)))
    }

    /// See [`disks_elsewhere`](fn@crate::disks_elsewhere).
    pub fn disks_elsewhere(&self, directory: &Path) -> Vec<String> {
        let mut saved = Platforms::new(self, &[directory.to_owned()]).saved_in(directory);
        let is_resident = |guest: &Guest| guest.disks.iter().any(|disk| is_in(guest, disk, directory));
        // A copy of a VM also has the configuration of its original, and a shared directory has those of deleted guests.
        if saved.iter().any(is_resident) {
            saved.retain(is_resident);
        }
        let mut sentences = Vec::new();
        for guest in &saved {
            for disk in guest.disks.iter().filter(|disk| disk.is_needed && !is_in(guest, disk, directory)) {
                let label = escaped(&disk.label);
                sentences.push(format!("the disk {label} of {} ({}) is not in the VM's directory", guest.id, escaped(&disk.source)));
            }
        }
        sentences
    }
}

fn is_in(guest: &Guest, disk: &Disk, directory: &Path) -> bool {
    let Some((parent, name)) = disk.directory().zip(disk.path.as_deref().and_then(Path::file_name)) else { return false };
    let is_storage_unknown = parent.as_os_str().is_empty();
    directory.join(name).symlink_metadata().is_ok()
        && (parent == directory || is_storage_unknown || is_other_mount_of(guest, parent, directory))
}

/// Whether `other` is `directory` below another mount point of its volume, on this host or on the one that has saved the configuration.
fn is_other_mount_of(guest: &Guest, other: &Path, directory: &Path) -> bool {
    let Ok(Some(mount)) = mounts::above(directory) else { return false };
    let from_root = mount.path_from_root(directory);
    let Some(mount_point) = other.ancestors().nth(from_root.components().count()).filter(|_| other.ends_with(&from_root)) else {
        return false;
    };
    match mounts::table().unwrap_or_default().iter().rfind(|found| found.dir == mount_point) {
        Some(found) => found.is_luna() && volume_of(mount_point).ok() == volume_of(directory).ok(),
        // A storage of Proxmox VE has the same path on all nodes.
        None => matches!(guest.id, GuestId::Libvirt(_)) && !mount_point.exists(),
    }
}

fn modified(path: &Path) -> Option<SystemTime> {
    path.symlink_metadata().and_then(|metadata| metadata.modified()).ok()
}

/// Whether this host's version of a file, which was last `changed` at that time, is more current than `copy`.
fn may_replace(guest: &Guest, copy: &Path, changed: Option<SystemTime>) -> bool {
    let disks = guest.disks.iter().filter(|disk| disk.directory() == copy.parent());
    let images: Vec<_> = disks.filter_map(|disk| disk.path.clone()).collect();
    guest.is_running || matches!(guest.id, GuestId::Proxmox(_)) || changed > modified(copy) && hosts_that_write(&images).is_empty()
}

fn save_nvram(guest: &Guest, nvram: &Path, copy: &Path) -> Result<()> {
    if nvram.metadata().is_ok_and(|metadata| metadata.len() > MAX_FILE_BYTES) {
        return Ok(());
    }
    // libvirt creates the file when the domain first starts on this host.
    let Some(variables) = read_file(nvram)? else { return Ok(()) };
    let changed = modified(nvram);
    if read_file(copy)?.is_none_or(|old| old != variables && may_replace(guest, copy, changed)) {
        replace(guest, copy, &variables, changed)?;
    }
    Ok(())
}

/// The copy gets the date of its original, which the hosts compare. That of a running guest also supersedes all that exist by now.
fn replace(guest: &Guest, path: &Path, content: &[u8], changed: Option<SystemTime>) -> Result<()> {
    let hidden = path.with_file_name(hidden_name());
    let mut new = Unfinished::create(hidden, 0o600)?.context("another command has removed its temporary file")?;
    new.file.write_all(content)?;
    new.file.sync_all()?;
    if let Some(changed) = changed.filter(|changed| !guest.is_running || *changed > SystemTime::now()) {
        new.file.set_modified(changed)?;
    }
    Ok(fs::rename(new.path(), path)?)
}
