//! Takes and deletes the snapshots of all disks of a VM.
//!
//! Invariant: a snapshot has all disks that the VM writes to, at one instant, unless the caller accepts that those on other storage are missing.

use super::named::NamedVm;
use super::stored::record_snapshot;
use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::snapshots::attribute::is_snapshot;
use luna_client::snapshots::create::{self, Location, MAX_IMAGES};
use luna_client::snapshots::names::snapshot_path;
use luna_client::snapshots::new_file::make_durable;
use luna_client::snapshots::source::Source;
use luna_client::{paste, progress};
use luna_inventory::vms::Inventory;
use luna_inventory::vms::overlays::Dependents;
use std::collections::BTreeSet;
use std::path::PathBuf;

/// The snapshot that gives all disks of a clone one instant. It exists only while that command runs.
pub(super) const TEMPORARY_SNAPSHOT: &str = "luna-vm-clone";

pub(super) fn open_all(images: &[PathBuf]) -> Result<Vec<Source<'_>>> {
    ensure!(images.len() <= MAX_IMAGES, "it has {} images, and only {MAX_IMAGES} can be captured at one instant", images.len());
    images.iter().map(|image| Source::open(image)).collect()
}

impl NamedVm {
    /// Fails if it has a disk on other storage, or only warns if that `is_accepted`.
    pub fn require_all_disks_here(&self, is_accepted: bool) -> Result<()> {
        let Some(label) = self.disk_elsewhere().map(escaped) else { return Ok(()) };
        ensure!(is_accepted, "its disk {label} is not on this volume; move that here, or add --ignore-other-disks to leave it out");
        progress::warn(format!("the disk {label} is not on this volume, and is left out"));
        Ok(())
    }

    /// A disk that several guests share has the snapshots of its owner.
    fn own_images(&self, inventory: &Inventory) -> Result<Vec<PathBuf>> {
        let source = self.source();
        let is_own = |image: &PathBuf| inventory.catalog.owner_of(image).is_none_or(|owner| owner == source);
        let mut images = BTreeSet::from_iter(self.images().into_iter().filter(is_own));
        if self.known.description.is_some() {
            inventory.require_restored(&self.description)?;
            images.extend(inventory.disks(&source)?);
        }
        ensure!(!images.is_empty(), "it has no disk of its own on this volume");
        Ok(Vec::from_iter(images))
    }

    /// The files of the snapshot with this name, also those of disks that it no longer has.
    fn files_of(&self, inventory: &Inventory, name: &str) -> Result<BTreeSet<PathBuf>> {
        let mut images = self.own_images(inventory).unwrap_or_default();
        let snapshots = super::snapshots::all_of(&self.site, &self.store, self.known.description.as_ref(), &images)?;
        images.extend(snapshots.into_iter().filter(|snapshot| snapshot.name == name).flat_map(|snapshot| snapshot.images));
        // A disk that it has given to another guest takes its snapshots along.
        let present = self.images();
        images.retain(|image| inventory.catalog.owner_of(image).is_none_or(|owner| owner == self.source()));
        images.retain(|image| present.contains(image) || matches!(self.other_user_of(image), Ok(None)));
        Ok(images.iter().map(|image| snapshot_path(image, name)).filter(|path| matches!(is_snapshot(path), Ok(true))).collect())
    }

    /// Returns the new files. Its definition must have been saved just before, unless this is a dry run.
    pub fn take_snapshot(&self, inventory: &Inventory, name: &str, is_dry_run: bool) -> Result<Vec<PathBuf>> {
        ensure!(name != TEMPORARY_SNAPSHOT, "'luna vm clone' uses this name; choose another one");
        if !self.files_of(inventory, name)?.is_empty() {
            let command =
                format!("luna vm snapshot {} {} --delete {}", paste::path(&self.store.root), paste::word(self.name()), paste::word(name));
            bail!("it has a snapshot with this name; choose another one, or run: {command}");
        }
        let images = self.own_images(inventory)?;
        if is_dry_run {
            return create::plan(&open_all(&images)?, name.as_ref(), Location::Beside);
        }
        let saved = self.known.description.as_ref().context("its definition could not be saved on the volume")?;
        let files = create::snapshots(open_all(&images)?, name.as_ref(), Location::Beside, |_| Ok(()))?;
        // Without its record, it would lack the definition and the firmware state.
        record_snapshot(&self.store, saved, name, &images)
            .inspect_err(|_| files.iter().for_each(|file| drop(std::fs::remove_file(file))))?;
        Ok(files)
    }

    /// Deletes all files of a snapshot, or none if one of them is needed. Returns them.
    pub fn delete_snapshot(&self, inventory: &Inventory, name: &str, is_dry_run: bool) -> Result<Vec<PathBuf>> {
        let files = Vec::from_iter(self.files_of(inventory, name)?);
        let last = files.last().context("it has no snapshot with this name")?;
        let dependents = Dependents::thorough();
        for file in &files {
            if let Some(need) = self.need_for(&dependents, file)? {
                bail!("{} must stay, because {need}", escaped(file));
            }
        }
        if !is_dry_run {
            for file in &files {
                std::fs::remove_file(file).with_context(|| format!("cannot delete {}", escaped(file)))?;
            }
            make_durable(last)?;
        }
        Ok(files)
    }
}
