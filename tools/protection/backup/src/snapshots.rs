//! The snapshots from which a backup is exported. Those of the newest one stay as the base of the next.
//!
//! Invariants:
//! - They lie in the working directory of the job, so no other snapshot can be mistaken for one of them.
//! - They count toward the quotas of their images, and are given up before guests run out of space.

use super::set::names_in;
use super::sources;
use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::quota::charge_like;
use luna_client::rights::PRIVATE_MODE;
use luna_client::snapshots::attribute::{explain, is_snapshot};
use luna_client::snapshots::create::MAX_IMAGES;
use luna_client::snapshots::source::{Source, snapshot_together};
use luna_inventory::vm_files::{FileId, Role, VmFiles};
use luna_inventory::vms::overlays::Dependents;
use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// A VM whose files change this often in a row is being rebuilt.
const MAX_ATTEMPTS: u32 = 3;

/// The snapshot of the file with this index in a backup.
pub(crate) fn path_of(directory: &Path, backup: &str, index: usize) -> PathBuf {
    directory.join(format!("{backup}.{index}"))
}

/// Snapshots all files of a VM at the same instant.
pub(crate) fn take(directory: &Path, backup: &str, paths: &[PathBuf]) -> Result<VmFiles> {
    fs::create_dir_all(directory).with_context(|| format!("cannot create {}", escaped(directory)))?;
    for _ in 0..MAX_ATTEMPTS {
        let vm = sources::files(paths)?;
        let count = vm.files.len();
        // The definition is worth a backup even if all disks have `backup=0`.
        let has_disk = vm.files.iter().any(|file| file.role != Role::Other) || !vm.without_backup.is_empty();
        ensure!(has_disk, "{}", vm.defects.first().map_or_else(|| "it has no disk image".to_owned(), ToString::to_string));
        ensure!(
            count <= MAX_IMAGES,
            "it has {count} files, and one backup can have {MAX_IMAGES}; exclude some, or move those of other VMs away"
        );
        let taken = take_once(directory, backup, &vm);
        // An overlay that was added meanwhile may have writes that precede those in the other snapshots.
        if sources::files(paths)? == vm {
            return taken.map(|()| vm);
        }
        delete(directory, |other| other == backup)?;
    }
    bail!("its files keep changing; try again")
}

fn take_once(directory: &Path, backup: &str, vm: &VmFiles) -> Result<()> {
    let mut pairs = Vec::new();
    for (index, file) in vm.files.iter().enumerate() {
        let path = path_of(directory, backup, index);
        let context = || format!("cannot create a snapshot of {}", escaped(&file.path));
        if let Some(first) = vm.files[..index].iter().position(|other| other.id == file.id) {
            std::os::unix::fs::symlink(path_of(Path::new(""), backup, first), &path).with_context(context)?;
        } else if is_snapshot(&file.path)? {
            std::os::unix::fs::symlink(&file.path, &path).with_context(context)?;
        } else {
            let snapshot = File::options().read(true).write(true).create_new(true).mode(PRIVATE_MODE).open(&path).with_context(context)?;
            charge_like(&snapshot, &file.path).with_context(context)?;
            let source = Source::open(&file.path)?;
            ensure!(FileId::from_token(&source.token()?)? == file.id, "{} has just been replaced; try again", escaped(&file.path));
            pairs.push((source, snapshot));
        }
    }
    let images: Vec<PathBuf> = pairs.iter().map(|(source, _)| source.path.to_owned()).collect();
    let pairs: Vec<_> = pairs.iter().map(|(source, snapshot)| (source, snapshot)).collect();
    snapshot_together(&pairs, |index, errno| explain(errno, directory, &images[index], &images))?;
    Ok(File::open(directory)?.sync_all()?)
}

/// Deletes the snapshots of some backups, except for those that something still depends on.
pub(crate) fn delete(directory: &Path, is_obsolete: impl Fn(&str) -> bool) -> Result<()> {
    if !directory.exists() {
        return Ok(());
    }
    let dependents = Dependents::default();
    for name in names_in(directory)? {
        if name.split_once('.').is_some_and(|(backup, index)| index.parse::<usize>().is_ok() && is_obsolete(backup)) {
            let path = directory.join(name);
            if dependents.need_for(&path)?.is_none() {
                fs::remove_file(&path).with_context(|| format!("cannot delete {}", escaped(&path)))?;
            }
        }
    }
    Ok(())
}
