//! Turns the arguments of `luna backup run` into VMs.

use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::images::vm;
use luna_client::jobs::JobStore;
use std::collections::BTreeSet;
use std::path::PathBuf;

/// The paths of each VM: one directory, or all images that are named. They are on the volume of the store.
pub fn vms(arguments: &[PathBuf]) -> Result<(JobStore, Vec<Vec<PathBuf>>)> {
    let (store, _) = JobStore::holding(arguments.first().context("no VM is specified")?)?;
    let mut directories = BTreeSet::new();
    let mut images = Vec::new();
    for argument in arguments {
        let shown = escaped(argument);
        let (own_store, path) = JobStore::holding(argument)?;
        ensure!(own_store.root == store.root, "{shown} is on another volume; run the command for each volume");
        let metadata = path.metadata().with_context(|| format!("cannot read {shown}"))?;
        if metadata.is_dir() {
            let found = vm::search(&path, &|_| true);
            ensure!(!found.is_empty(), "{shown} contains no disk images; check the path");
            directories.extend(found.into_keys());
        } else {
            ensure!(metadata.is_file(), "{shown} is not a disk image; specify images, or their directory");
            images.push(path);
        }
    }
    let vms = directories.into_iter().map(|directory| vec![directory]).chain([images]);
    Ok((store, vms.filter(|paths| !paths.is_empty()).collect()))
}
