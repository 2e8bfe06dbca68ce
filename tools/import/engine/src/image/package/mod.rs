//! Imports the disks of an OVF package. An OVA, an export folder and a folder on a web server differ only in how `store` finds their files.
//!
//! `open` reads the `descriptor` and the manifest (`checksums`), `catalog` lists the disks, and `layer` prepares one image for the copy.
//! `nearby` finds the package of a file that is named as the source.
//!
//! Invariant: no image gets its name until all selected disks have been verified and converted, so a damaged package leaves nothing behind.

mod archive;
mod catalog;
mod checksums;
mod descriptor;
mod layer;
mod nearby;
mod open;
mod store;

use super::{
    super::{
        options::ImageOptions,
        target::{name_taken, require_free_name, require_no_other_source},
    },
    convert::NewImage,
    destination::Destination,
    newer::{OVERRIDE, newer_in},
};
use anyhow::{Result, anyhow, bail, ensure};
use catalog::Disk;
use layer::Layer;
use luna_client::progress::warn;
use luna_client::size::human;
pub(super) use nearby::{describing, descriptor_in, locations, verify_files};
pub(super) use open::Package;
use std::{collections::BTreeSet, path::Path};

/// A message lists at most this many disks.
const MAX_LISTED_DISKS: usize = 64;

/// Imports the selected disks of `package`.
pub(super) fn import(package: &Package, options: &ImageOptions, destination: &Destination<'_>) -> Result<()> {
    let disks = select(package, destination)?;
    if !options.ignores_overlays {
        require_newest(package, &disks)?;
    }
    require_free_names(package, &disks, destination, options.force)?;
    let mut images = Vec::new();
    for disk in &disks {
        let target = destination.target(&disk.image_name);
        let mut new = NewImage::create(&target, &origin(package, disk), options.force)?;
        write(package, disk, &mut new, &target, options)?;
        images.push(new);
    }
    if package.checksums.is_empty() {
        warn(format!("{} has no usable manifest, so damage to its disks can go unnoticed", package.shown));
    }
    for (disk, new) in disks.into_iter().zip(images) {
        warn_about(package, disk, new.bytes());
        new.publish(destination.report)?;
    }
    Ok(())
}

/// Fails if a disk is selected without the one that holds its later changes. An archive without a descriptor shows that only by the names.
fn require_newest(package: &Package, selected: &[&Disk]) -> Result<()> {
    let is_selected = |disk: &Disk| selected.iter().any(|other| std::ptr::eq(*other, disk));
    for disk in selected {
        let name = disk.name();
        let is_above = |other: &&Disk| {
            catalog::chain(&package.disks, other).iter().skip(1).any(|parent| std::ptr::eq(*parent, *disk))
                || newer_in(&other.name(), &name.replace("-flat.vmdk", ".vmdk")).is_some()
        };
        let above = Vec::from_iter(package.disks.iter().filter(is_above));
        let newest = above.iter().rfind(|other| package.child_of(other).is_none());
        if let Some(newest) = newest.filter(|_| !above.iter().any(|other| is_selected(other))).map(|newest| newest.name()) {
            bail!("{name} is the parent of {newest}, and lacks its changes; import that disk. {OVERRIDE}");
        }
    }
    Ok(())
}

/// The source that is recorded in the image of `disk`.
fn origin(package: &Package, disk: &Disk) -> String {
    format!("{} in {}", disk.name(), package.shown)
}

/// `--force` applies to all disks, so it is suggested only together with everything that it would replace.
fn require_free_names(package: &Package, disks: &[&Disk], destination: &Destination<'_>, force: bool) -> Result<()> {
    let mut targets = BTreeSet::new();
    for disk in disks {
        let target = destination.target(&disk.image_name);
        if !force {
            require_no_other_source(&origin(package, disk), &target)?;
        }
        let is_unique = targets.insert(target);
        ensure!(is_unique, "two disks of {} would get the same name; import each with --only to a name of its own", package.shown);
    }
    let existing: Vec<&Path> = targets.iter().filter(|target| target.symlink_metadata().is_ok()).map(AsRef::as_ref).collect();
    ensure!(force || existing.is_empty(), name_taken(&existing));
    targets.iter().try_for_each(|target| require_free_name(target, force))
}

fn list<'a>(disks: impl IntoIterator<Item = &'a Disk>) -> String {
    let describe = |disk: &Disk| match (&disk.declared.capacity, disk.is_empty()) {
        (Ok(bytes), true) => format!("{} (empty, {})", disk.name(), human(*bytes)),
        (Ok(bytes), false) => format!("{} ({})", disk.name(), human(*bytes)),
        (Err(_), true) => format!("{} (empty)", disk.name()),
        (Err(_), false) => disk.name(),
    };
    let mut names: Vec<String> = disks.into_iter().take(MAX_LISTED_DISKS + 1).map(describe).collect();
    if let Some(last) = names.get_mut(MAX_LISTED_DISKS) {
        *last = "and more".into();
    }
    names.join(", ")
}

/// Chooses the disks to import.
fn select<'a>(package: &'a Package, destination: &Destination<'_>) -> Result<Vec<&'a Disk>> {
    let shown = &package.shown;
    let mut disks: Vec<&Disk> = package.disks.iter().filter(|disk| !disk.is_optional).collect();
    let all = list(disks.iter().copied());
    if package.selection.is_empty() {
        ensure!(!disks.is_empty(), "{shown} is a package without disk images");
        // One name is enough for the only disk with data. An appliance disables an optional disk by giving it no capacity.
        let is_single = !destination.is_dir && disks.iter().filter(|disk| !disk.is_empty()).count() == 1;
        let is_omitted = |disk: &&Disk| disk.is_empty() && (is_single || disk.declared.capacity == Ok(0));
        let omitted = list(disks.iter().copied().filter(is_omitted));
        disks.retain(|disk| !is_omitted(disk));
        ensure!(!disks.is_empty(), "{shown} has only disks without a capacity: {omitted}");
        if !omitted.is_empty() {
            let advice = if is_single { "; specify a directory to import all disks" } else { "" };
            warn(format!("these disks of {shown} are not created: {omitted}{advice}"));
        }
    } else {
        let has_all = package.selection.iter().all(|word| package.disks.iter().any(|disk| disk.is_called(word)));
        ensure!(has_all, "{shown} has no such disk; it contains: {all}");
        disks = package.disks.iter().filter(|disk| package.selection.iter().any(|word| disk.is_called(word))).collect();
    }
    ensure!(
        disks.len() == 1 || destination.is_dir,
        "{shown} has several disks: {all}; choose one with --only, or specify a directory to import all of them"
    );
    for disk in disks.iter().filter(|disk| disk.is_empty()) {
        empty_bytes(package, disk)?;
    }
    Ok(disks)
}

/// The size of a disk that has neither a file nor a parent, in whole sectors.
fn empty_bytes(package: &Package, disk: &Disk) -> Result<u64> {
    let bytes = disk.declared.capacity.clone().map_err(|reason| {
        anyhow!(
            "the size of the empty disk {} of {} is unknown: {reason}; choose the other disks with --only, and create this one with truncate",
            disk.name(),
            package.shown
        )
    })?;
    Ok(bytes.next_multiple_of(512))
}

/// Writes the content of `disk`: first that of its oldest parent, then the changes of each child.
fn write(package: &Package, disk: &Disk, new: &mut NewImage, target: &Path, options: &ImageOptions) -> Result<()> {
    let mut below: Option<Layer> = None;
    for link in catalog::chain(&package.disks, disk).into_iter().rev() {
        let Some(path) = &link.path else {
            let is_sized = link.is_empty() || link.declared.capacity.is_ok();
            let bytes = if is_sized { empty_bytes(package, link)? } else { 0 };
            new.resize(bytes.max(new.bytes()))?;
            continue;
        };
        let layer = Layer::read(package, link, path, target, options)?;
        if let Some(parent) = &below {
            layer.image.require_child_of(&layer.source.name, &parent.image, &parent.source.name)?;
        }
        match link.declared.parent {
            Some(_) => new.apply(&layer.source.name, &layer.image)?,
            None => new.fill(&layer.source.name, &layer.image)?,
        }
        below = Some(layer);
    }
    Ok(())
}

/// Warns if the image of `disk`, which has `bytes`, may not be the one that the VM needs.
fn warn_about(package: &Package, disk: &Disk, bytes: u64) {
    if let Some(child) = package.child_of(disk).map(Disk::name) {
        warn(format!(
            "{} is the parent of {child} and lacks its changes; a VM that used {child} needs only the image of that disk",
            disk.name()
        ));
    }
    if let Some(capacity) = disk.declared.capacity.as_ref().ok().filter(|capacity| **capacity > bytes) {
        warn(format!(
            "{} has {bytes} bytes, but {} declares a capacity of {capacity}; if the VM needs that much, extend the new image with truncate",
            disk.name(),
            package.shown
        ));
    }
}
