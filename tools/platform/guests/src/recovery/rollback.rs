//! Rolls all disks of a VM back to one snapshot, together with its definition and its firmware state.
//!
//! Invariant: the disks change one after the other, under a restore mark. Until a rollback has finished, the VM is therefore reported as
//! unprotected, no job copies it, and a repeated command continues with the same snapshot.

use super::outcome::{Outcome, RestoredFile};
use super::site::Site;
use super::snapshots::{VmSnapshot, all_of, choose, not_found, require_intact};
use super::stamps::Stamps;
use super::stored::{Content, StoredCopy, describe, present_state};
use crate::host::{changed, replace, unix_ms};
use crate::store::directory::Directory;
use crate::store::instants::Instant;
use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::file_flags::require_unprotected;
use luna_client::images::lost_writes;
use luna_client::progress;
use luna_client::snapshots::attribute::volume_of;
use luna_client::snapshots::changes::is_unchanged;
use luna_client::snapshots::create::time_as_name;
use luna_client::snapshots::new_file::{NewFile, NewKind, make_durable};
use luna_client::snapshots::rollback::{self, keep_content};
use luna_client::snapshots::source::Source;
use luna_client::snapshots::users::require_unused;
use luna_inventory::jobs::{JobStore, short_hash};
use luna_inventory::restore_marks::{Mark, RESTORE_MARK};
use luna_inventory::vm_files::FileId;
use luna_inventory::vms::description::Layer;
use luna_inventory::vms::{Description, Inventory};
use luna_recovery::{Action, Presence, Role, Standing};
use serde::Serialize;
use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::rc::Rc;

/// A rollback, or its plan.
#[derive(Serialize)]
pub struct RolledBack {
    /// The name of the snapshot.
    pub snapshot: String,
    /// The images that it has.
    pub files: Vec<RestoredFile>,
    /// What follows them.
    #[serde(flatten)]
    pub outcome: Outcome,
    /// The snapshot has no definition.
    #[serde(skip)]
    has_only_disks: bool,
}

impl RolledBack {
    /// What the text output says after the files.
    pub fn lines(&self, is_dry_run: bool) -> Vec<String> {
        let is_definition_kept = self.has_only_disks && self.outcome.guests.iter().all(|guest| guest.state == Standing::Unchanged);
        if is_definition_kept { self.outcome.steps.clone() } else { self.outcome.lines(is_dry_run) }
    }
}

struct Rollback<'a> {
    site: &'a Rc<Site>,
    store: JobStore,
    inventory: &'a Inventory,
    source: &'a Path,
    directory: Option<Directory>,
}

/// `at` is the name of a snapshot, or a time. The default is the newest snapshot.
pub fn roll_back(site: &Rc<Site>, inventory: &Inventory, source: &Path, at: Option<&str>, is_dry_run: bool) -> Result<RolledBack> {
    let store = site.store().context("only root can roll back a VM")?;
    let lock_name = format!("rollback-{}", short_hash(&[&store.relative(source)]));
    let _lock = (!is_dry_run).then(|| store.try_lock(&lock_name)?.context("another command is rolling it back")).transpose()?;
    let guest = inventory.catalog.descriptions().get(source);
    let directory = guest.map(|guest| Directory::of(&store, guest));
    let disks = inventory.disks(source)?;
    let snapshots = all_of(site, &store, guest, &disks)?;
    let rollback = Rollback { site, store, inventory, source, directory };
    let mut marks: Vec<PathBuf> = snapshots.iter().flat_map(|snapshot| &snapshot.images).map(|image| rollback.mark_beside(image)).collect();
    marks.sort();
    marks.dedup();
    let begun = marks.iter().find_map(|path| Mark::read(path)).map(|mark| mark.backup);
    let snapshot = choose(&snapshots, at.or(begun.as_deref())).ok_or_else(|| not_found(&rollback.store, source, at))?;
    snapshot.images.iter().try_for_each(|image| lost_writes::require_none(&snapshot.file_of(&rollback.store.root, image)))?;
    let stamps = Stamps::take(snapshot.images.clone());
    let mut copy = rollback.copy_of(snapshot)?;
    if snapshot.instant.is_none() {
        for unused in disks.iter().filter(|disk| !snapshot.images.contains(disk)) {
            progress::warn(format!("the unused image {} is not in the snapshot, and stays as it is", escaped(unused)));
        }
    }
    copy.was_begun = begun.is_some();
    let recovery = copy.plan(site)?;
    let planned = |(path, action): (&PathBuf, &Action)| RestoredFile::planned(path.clone(), *action);
    let mut files: Vec<RestoredFile> = snapshot.images.iter().zip(&recovery.plan.actions).map(planned).collect();
    for file in files.iter().filter(|file| file.replaced) {
        require_unprotected(&file.path)?;
        require_unused(&file.path)?;
    }
    let has_only_disks = snapshot.instant.is_none();
    if is_dry_run {
        return Ok(RolledBack { snapshot: snapshot.name.clone(), files, outcome: recovery.preview(), has_only_disks });
    }
    recovery.require_unchanged(&stamps)?;
    let occasion = format!("rollback-{}", time_as_name(std::time::SystemTime::now().try_into()?));
    let occasion = recovery.keep_present_state(&occasion)?;
    for file in files.iter_mut().filter(|file| file.replaced) {
        file.kept_as = Some(keep_content(&file.path, &occasion)?);
    }
    rollback.set_marks(snapshot)?;
    let outcome = files.iter().try_for_each(|file| write(&rollback.store.root, file, snapshot)).and_then(|()| recovery.finish());
    let outcome = outcome.context("do not start it until you have removed the cause, and have run the command again")?;
    for mark in marks.iter().filter(|mark| mark.exists()) {
        std::fs::remove_file(mark)?;
        make_durable(mark)?;
    }
    Ok(RolledBack { snapshot: snapshot.name.clone(), files, outcome, has_only_disks })
}

fn write(root: &Path, file: &RestoredFile, of_vm: &VmSnapshot) -> Result<()> {
    let path = of_vm.file_of(root, &file.path);
    let snapshot = Source::open(&path)?;
    if file.replaced && of_vm.instant.as_ref().is_some_and(Instant::belongs_to_backup) {
        // That snapshot is private, whoever could read the image. As in a restore, the image keeps its rights.
        rollback::roll_back(&file.path, &path, &snapshot.token()?)?;
    } else if file.replaced {
        rollback::roll_back_to(&file.path, &snapshot)?;
    } else if file.created {
        let mut new = NewFile::create(NewKind::Clone, &snapshot, file.path.clone())?;
        new.fill(&snapshot)?;
        new.give_rights(&snapshot)?;
        new.publish()?;
        make_durable(&file.path)?;
        NewFile::keep([new]);
    }
    Ok(())
}

impl Rollback<'_> {
    fn mark_beside(&self, image: &Path) -> PathBuf {
        image.with_file_name(format!("{RESTORE_MARK}.rollback-{}", short_hash(&[&self.store.relative(self.source)])))
    }

    fn set_marks(&self, snapshot: &VmSnapshot) -> Result<()> {
        let mut marks = BTreeMap::<PathBuf, Vec<String>>::new();
        for image in &snapshot.images {
            marks.entry(self.mark_beside(image)).or_default().extend(image.file_name().map(|name| name.to_string_lossy().into_owned()));
        }
        for (path, file_names) in marks {
            replace(&path, Mark { backup: snapshot.name.clone(), file_names: Some(file_names) }.encode().as_bytes(), None)?;
            make_durable(&path)?;
        }
        Ok(())
    }

    /// The images of the snapshot come first.
    fn copy_of(&self, snapshot: &VmSnapshot) -> Result<StoredCopy> {
        let root = &self.store.root;
        snapshot.instant.iter().try_for_each(|instant| require_intact(self.site, root, instant))?;
        let mut copy = StoredCopy::default();
        let last_change = || changed(&snapshot.file_of(root, snapshot.images.first()?)).and_then(unix_ms);
        copy.taken_ms = snapshot.instant.as_ref().map(|instant| instant.time_ms).or(snapshot.time_ms).or_else(last_change);
        let images = match snapshot.instant.as_ref().filter(|instant| !instant.images.is_empty()) {
            Some(instant) => instant.images.iter().copied().collect(),
            None => snapshot.images.iter().filter_map(|image| FileId::of(image).ok()).collect(),
        };
        copy.owner.volume = volume_of(root)?;
        copy.owner.sighting.images = images;
        let origins: Vec<&Path> = match &snapshot.instant {
            Some(instant) => {
                copy.moves = instant.moves.clone();
                instant.snapshots.keys().map(PathBuf::as_path).collect()
            }
            None => snapshot.images.iter().map(|image| image.strip_prefix(root)).collect::<Result<_, _>>()?,
        };
        for (image, origin) in snapshot.images.iter().zip(origins) {
            let path = snapshot.file_of(root, image);
            let presence = match image.symlink_metadata() {
                Err(_) => Presence::Absent,
                Ok(found) if !found.is_file() => bail!("{} is no longer a regular file; move it away", escaped(image)),
                Ok(_) if is_unchanged(&File::open(&path)?, image)? => Presence::Same,
                Ok(_) => Presence::Different,
            };
            copy.add(root, origin, Role::Own, presence, Content::File(path));
        }
        let catalog = &self.inventory.catalog;
        let (Some(directory), Some(present)) = (&self.directory, catalog.descriptions().get(self.source)) else { return Ok(copy) };
        let guest = if let Some(instant) = &snapshot.instant {
            let read = |(suffix, name): (&String, &String)| Ok((suffix.clone(), directory.read_version(suffix, name)?));
            let guest = Description { source: present.source.clone(), ..instant.description.clone() };
            copy.add_guest(root, &guest, instant.versions.iter().map(read).collect::<Result<_>>()?, catalog)?;
            guest
        } else {
            progress::warn(format!(
                "the snapshot {} has only the disks, so the definition and the firmware state stay as they are",
                snapshot.name
            ));
            let known = self.site.find(present)?;
            copy.time = snapshot.images.first().and_then(|image| changed(&snapshot.file_of(root, image)));
            let (guest, state) = match known.and_then(|known| describe(self.site, &known)) {
                Some(described) => described,
                None => (present.clone(), present_state(self.site, &self.store, present)?),
            };
            let has = |layer: &Layer| snapshot.images.contains(&root.join(&layer.path));
            for (top, lower) in guest.disks.iter().filter_map(|disk| disk.layers.split_first()) {
                ensure!(
                    has(top) || !lower.iter().any(has),
                    "its overlay {} is newer than the snapshot; commit that first",
                    escaped(&top.path)
                );
            }
            copy.add_guest(root, &guest, state, catalog)?;
            guest
        };
        let is_in_snapshot = |layer: &Layer| snapshot.images.contains(&copy.moves.locate(root, &layer.path));
        for disk in guest.disks.iter().filter(|disk| !disk.layers.first().is_some_and(is_in_snapshot)) {
            progress::warn(format!("the disk {} ({}) is not in the snapshot, and stays as it is", disk.label, disk.name));
        }
        Ok(copy)
    }
}
