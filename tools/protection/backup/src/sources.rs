//! Turns the arguments of `luna backup run` into VMs, and those into files.

use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_inventory::jobs::{JobKind, JobStore, Record};
use luna_inventory::vm_files::VmFiles;
use luna_inventory::vms::Inventory;
use std::collections::BTreeSet;
use std::path::PathBuf;

/// The paths of each VM: its source, or all images that are named. They are on the volume of the store.
pub fn vms(arguments: &[PathBuf]) -> Result<(JobStore, Vec<Vec<PathBuf>>)> {
    let (store, _) = JobStore::holding(arguments.first().context("no VM is specified")?)?;
    let mut inventory = Inventory::of(&store)?;
    let mut sources = BTreeSet::new();
    let mut images = Vec::new();
    for argument in arguments {
        let shown = escaped(argument);
        let (own_store, path) = JobStore::holding(argument)?;
        ensure!(own_store.root == store.root, "{shown} is on another volume; run the command for each volume");
        if inventory.is_vm(&path) {
            let found = inventory.users_of(&path);
            ensure!(!found.is_empty(), "{shown} contains no disk images; check the path");
            sources.extend(found);
        } else {
            let metadata = path.metadata().with_context(|| format!("cannot read {shown}"))?;
            ensure!(metadata.is_file(), "{shown} is not a disk image; specify images, or their directory");
            images.push(path);
        }
    }
    sources.retain(|source| !inventory.vm(source, JobKind::Backup).is_ok_and(|vm| vm.is_all_excluded()));
    let vms = sources.into_iter().map(|source| vec![source]).chain([images]);
    Ok((store, vms.filter(|paths| !paths.is_empty()).collect()))
}

/// The files that a backup of these paths has now.
pub(crate) fn files(paths: &[PathBuf]) -> Result<VmFiles> {
    let (store, _) = JobStore::holding(paths.first().context("no VM is specified")?)?;
    let mut vm = Inventory::of(&store)?.vm_or_listed(paths, JobKind::Backup)?;
    vm.defects.extend(luna_guests::undescribed_disks(&vm));
    Ok(vm)
}

/// Completes the record of a backup by hand as a policy would, and warns of what the backup has left out on purpose.
pub(crate) fn complete_record(store: &JobStore, paths: &[PathBuf], record: &mut Record) {
    let Some((vm, newest)) = files(paths).ok().zip(record.newest.as_mut()) else { return };
    vm.notes.iter().for_each(luna_client::progress::warn);
    newest.claim = vm.claim().cloned();
    newest.is_vacated = vm.is_vacated;
    newest.outline.clone_from(&vm.outline);
    // Only a list of images is not present as a VM. An image that has left that list is copied by nothing else.
    record.departed.retain(|disk| !vm.is_present || store.is_lost(disk, &vm));
}
