//! Makes new libvirt domains whose images are clones of those of another one.
//!
//! Invariants:
//! - A clone shares no file, no UUID, no MAC address and no TPM state with its original.
//! - Until it is defined, its directory has a mark, which lets a repeated command replace the files. No other file is ever replaced.

use super::named::{NamedVm, parse};
use super::new_vm::NewVm;
use super::outcome::Outcome;
use super::site::Newcomer;
use super::snapshots::{all_of, choose, not_found, require_intact};
use super::snapshotting::{TEMPORARY_SNAPSHOT, open_all};
use super::stored::{Content, StoredCopy};
use super::stored_state::State;
use crate::firmware::NVRAM_SUFFIX;
use crate::guest;
use crate::store::directory::{DEFINITION_SUFFIX, Directory};
use anyhow::{Context, Result, ensure};
use luna_client::escape::{escaped, lossy_path};
use luna_client::images::Format;
use luna_client::snapshots::attribute::is_snapshot;
use luna_client::snapshots::create;
use luna_client::snapshots::names::snapshot_path;
use luna_client::snapshots::new_file::{NewFile, NewKind, make_durable};
use luna_client::snapshots::source::Source;
use luna_client::snapshots::users::require_unused;
use luna_inventory::jobs::{StoreLock, short_hash};
use luna_inventory::vms::description::DESCRIPTION_SUFFIX;
use luna_inventory::vms::{Description, Inventory};
use luna_recovery::{Presence, Role};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const UNFINISHED_MARK: &str = ".luna-vm-clone";
const MAX_LOCK_WAIT: Duration = Duration::from_mins(5);
const RIGHTS_OF_OTHERS: u32 = 0o007;

/// A new VM, or its plan. The field names are JSON keys.
#[derive(Serialize)]
pub struct Cloned {
    /// It has all its files.
    #[serde(serialize_with = "lossy_path")]
    pub directory: PathBuf,
    /// Their names.
    pub files: Vec<String>,
    /// What follows them.
    #[serde(flatten)]
    pub outcome: Outcome,
}

/// A VM at one instant.
pub struct Original<'a> {
    vm: &'a NamedVm,
    description: Description,
    state: State,
    /// The file that has the content of each one that its definition names, by the path of that below the root of the volume.
    contents: BTreeMap<PathBuf, PathBuf>,
    temporary_files: Vec<PathBuf>,
    _lock: Option<StoreLock>,
    is_dry_run: bool,
}

impl Drop for Original<'_> {
    fn drop(&mut self) {
        for file in &self.temporary_files {
            let _ = fs::remove_file(file);
        }
    }
}

impl<'a> Original<'a> {
    /// `at` is the name of a snapshot, or a time. Without it, the VM is taken as it is now, even if it runs.
    pub fn of(vm: &'a NamedVm, inventory: &Inventory, at: Option<&str>, is_dry_run: bool) -> Result<Self> {
        let lock_name = format!("clone-{}", short_hash(&[&vm.description.source.to_string_lossy()]));
        let lock = || vm.store.lock_within(&lock_name, MAX_LOCK_WAIT)?.context("another command is still cloning it");
        let mut original = Self {
            vm,
            description: vm.description.clone(),
            state: vm.state.clone(),
            contents: BTreeMap::new(),
            temporary_files: Vec::new(),
            _lock: (!is_dry_run).then(lock).transpose()?,
            is_dry_run,
        };
        match at {
            Some(at) => original.go_back(at)?,
            None => {
                inventory.require_restored(&vm.description)?;
                original.hold_still()?;
            }
        }
        original.require_plain_disks()?;
        original.add_unchanging_files()?;
        original.state.retain(|suffix, _| [DEFINITION_SUFFIX, NVRAM_SUFFIX].contains(&suffix.as_str()));
        Ok(original)
    }

    fn add_snapshot(&mut self, images: &[PathBuf], name: &str) {
        self.contents.extend(images.iter().map(|image| (self.vm.store.relative(image).into(), snapshot_path(image, name))));
    }

    fn hold_still(&mut self) -> Result<()> {
        let images = self.vm.images();
        let sources = open_all(&images)?;
        if self.is_dry_run {
            return Ok(());
        }
        for left in images.iter().map(|image| snapshot_path(image, TEMPORARY_SNAPSHOT)).filter(|path| matches!(is_snapshot(path), Ok(true)))
        {
            fs::remove_file(left)?;
        }
        self.temporary_files = create::snapshots(sources, TEMPORARY_SNAPSHOT.as_ref(), create::Location::Beside, |_| Ok(()))?;
        self.add_snapshot(&images, TEMPORARY_SNAPSHOT);
        Ok(())
    }

    fn go_back(&mut self, at: &str) -> Result<()> {
        let NamedVm { site, store, known, .. } = self.vm;
        let snapshots = all_of(site, store, known.description.as_ref(), &self.vm.images())?;
        let snapshot = choose(&snapshots, Some(at)).ok_or_else(|| not_found(store, &self.vm.source(), Some(at)))?;
        if let Some(instant) = &snapshot.instant {
            require_intact(site, &store.root, instant)?;
            let directory = Directory::of(store, &self.vm.description);
            let read = |(suffix, name): (&String, &String)| Ok((suffix.clone(), directory.read_version(suffix, name)?));
            self.state = instant.versions.iter().map(read).collect::<Result<_>>()?;
            self.description = instant.description.clone();
            for origin in instant.snapshots.keys() {
                self.contents.insert(origin.clone(), instant.snapshot_of(&store.root, origin));
            }
            for origin in instant.backing_files.keys() {
                self.contents.insert(origin.clone(), instant.moves.locate(&store.root, origin));
            }
        } else {
            let name = escaped(&snapshot.name);
            luna_client::progress::warn(format!(
                "the snapshot {name} has only disks, so a clone gets the present definition and UEFI variables"
            ));
            self.add_snapshot(&snapshot.images, &snapshot.name);
        }
        let guest = parse(site, &self.description, &self.state)?;
        for disk in self.description.disks.iter().filter(|disk| guest.disks.iter().any(|own| own.label == disk.label && own.is_writable)) {
            let is_captured = disk.layers.first().is_none_or(|top| self.contents.contains_key(&top.path));
            ensure!(is_captured, "the snapshot {} lacks its disk {}; choose another one", escaped(&snapshot.name), escaped(&disk.label));
        }
        Ok(())
    }

    fn require_plain_disks(&self) -> Result<()> {
        let mut labels = BTreeSet::new();
        for disk in &self.description.disks {
            let label = escaped(&disk.label);
            ensure!(
                labels.insert(&disk.label),
                "its disk {label} runs from another image than its definition names; correct that with 'virsh edit'"
            );
            let is_one_file = disk.layers.first().is_none_or(|top| matches!(top.format, Format::Raw | Format::Qcow2));
            ensure!(is_one_file, "its disk {label} is neither raw nor qcow2; convert it with 'luna import'");
        }
        Ok(())
    }

    /// These are its backing files and read-only disks, and its UEFI variables if it has those on the volume.
    fn add_unchanging_files(&mut self) -> Result<()> {
        let NamedVm { site, store, .. } = self.vm;
        let states = parse(site, &self.description, &self.state)?.states;
        let variables = states.iter().filter(|state| matches!(state, guest::State::Nvram(_)));
        let variables =
            variables.filter_map(|state| site.volume.as_ref()?.locate(state.path())).filter(|path| store.root.join(path).is_file());
        let needed = Vec::from_iter(self.description.layers().map(|layer| layer.path.clone()).chain(variables));
        self.contents.retain(|origin, _| needed.contains(origin));
        for origin in needed {
            self.contents.entry(origin).or_insert_with_key(|origin| store.root.join(origin));
        }
        Ok(())
    }

    fn as_copy(&self, directory: &Path, new_vm: &NewVm) -> Result<StoredCopy> {
        let root = &self.vm.store.root;
        let mut copy = StoredCopy::default();
        for (origin, content) in &self.contents {
            copy.add(root, origin, Role::Own, Presence::Absent, Content::File(content.clone()));
        }
        for file in &mut copy.files {
            file.path = directory.join(&new_vm.file_names[&*file.origin.to_string_lossy()]);
        }
        let definition = &self.description.definition;
        let firmware = self.state.iter().filter(|(suffix, _)| *suffix != DEFINITION_SUFFIX);
        let firmware = firmware.map(|(suffix, content)| (definition.with_added_extension(suffix), content.clone()));
        let copies = firmware.clone().map(|(path, _)| path).collect();
        let description = serde_json::to_vec(&Description { copies, ..self.description.clone() })?;
        let described = (definition.with_added_extension(&DESCRIPTION_SUFFIX[1..]), description);
        for (origin, content) in firmware.chain([(definition.clone(), self.state[DEFINITION_SUFFIX].clone()), described]) {
            copy.add(root, &origin, Role::Own, Presence::Same, Content::Bytes(content));
        }
        Ok(copy)
    }

    /// Fails if a file of the clone exists, unless an interrupted command has left it.
    fn make_room(&self, directory: &Path, new_vm: &NewVm) -> Result<()> {
        let is_unfinished = directory.join(UNFINISHED_MARK).exists();
        let is_taken = || format!("{} has other files; choose another name, or another directory with --into", escaped(directory));
        new_vm.require_no_other_files(directory).ok().with_context(is_taken)?;
        let guests = self.vm.site.guests()?;
        for path in new_vm.file_names.values().map(|name| directory.join(name)).filter(|path| path.symlink_metadata().is_ok()) {
            ensure!(is_unfinished && guests.iter().all(|guest| !guest.facts.uses(&path)), is_taken());
            require_unused(&path)?;
            if !self.is_dry_run {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }

    /// Creates and defines a clone. Its directory is named after it, and lies in `parent` or else beside the original.
    pub fn clone_as(&self, name: &str, parent: Option<&Path>) -> Result<Cloned> {
        let NamedVm { site, store, .. } = self.vm;
        let home = || store.root.join(self.vm.description.home()).join(name);
        let beside = || self.vm.own_directory().map_or_else(home, |own| own.with_file_name(name));
        let directory = parent.map_or_else(beside, |parent| parent.join(name));
        let origins = Vec::from_iter(self.contents.keys().map(|origin| origin.to_string_lossy().into_owned()));
        let new_vm = NewVm::new(name, origins.iter().map(String::as_str));
        site.newcomer.replace(Some(Newcomer { name: name.to_owned(), is_clone: true }));
        let recovery = self.as_copy(&directory, &new_vm)?.plan(site)?;
        let files = Vec::from_iter(new_vm.file_names.values().cloned());
        let lock_name = format!("clone-into-{}", short_hash(&[&store.relative(&directory)]));
        let _lock = (!self.is_dry_run).then(|| store.try_lock(&lock_name)?.context("another command is creating it")).transpose()?;
        self.make_room(&directory, &new_vm)?;
        if self.is_dry_run {
            return Ok(Cloned { directory, files, outcome: recovery.preview() });
        }
        let mark = directory.join(UNFINISHED_MARK);
        fs::create_dir_all(&directory)
            .and_then(|()| File::create(&mark))
            .with_context(|| format!("cannot create {}", escaped(&directory)))?;
        for (content, origin) in self.contents.values().zip(&origins) {
            clone_file(content, directory.join(&new_vm.file_names[origin]))?;
        }
        make_durable(&mark)?;
        let outcome = recovery.finish()?;
        fs::remove_file(&mark)?;
        make_durable(&mark)?;
        Ok(Cloned { directory, files, outcome })
    }
}

fn clone_file(content: &Path, target: PathBuf) -> Result<()> {
    let source = Source::open(content)?;
    let mut new = NewFile::create(NewKind::Clone, &source, target)?;
    new.fill(&source)?;
    new.give_rights(&source)?;
    // Everybody may read a template, but not what the new guest will write.
    let mode = new.file().metadata()?.permissions().mode();
    new.file().set_permissions(Permissions::from_mode(mode & !RIGHTS_OF_OTHERS))?;
    new.publish()?;
    NewFile::keep([new]);
    Ok(())
}
