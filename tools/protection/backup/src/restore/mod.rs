//! Restores a file, a VM or a whole volume below a directory that stands for the root of the volume.
//!
//! Invariants:
//! - All backups are chosen and held, and the space is checked, before the first file is written.
//! - A failure affects only its own VM.

pub mod choice;
mod content;
pub mod destination;
mod finished;
mod marks;
mod planning;
mod scope;
mod sharing;
mod sketch;
mod vm;

use super::catalog::Catalog;
use super::holds;
use super::mounted::Mounted;
use super::selector::{Purpose, Selector};
use anyhow::{Error, Result, ensure};
use choice::Choice;
use destination::Destination;
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::snapshots::names::dir_of;
use luna_client::snapshots::new_file::remove_left;
use luna_client::{paste, progress};
use luna_guests::recovery::{BackupSnapshot, Site, register_restored};
use luna_recovery::{Kind, Request};
use marks::Marks;
use sharing::Sharing;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::rc::Rc;
use vm::VmRestore;
pub use vm::{Options, RestoredVm};

/// The backups that a command has asked for.
#[derive(Debug, Default)]
pub struct Wanted {
    /// One for each VM.
    pub choices: Vec<Choice>,
    /// The VMs without a usable one.
    pub failures: Vec<(String, Error)>,
}

impl Wanted {
    /// `at` is the name of a backup, or a time.
    pub fn find(selector: &Selector<'_>, destination: &Destination, at: Option<&str>, includes_removed_vms: bool) -> Result<Self> {
        let catalog = selector.catalog;
        let mut sets = selector.select(Purpose::Restore)?;
        ensure!(!sets.is_empty(), "{} has no backups yet", escaped(&catalog.repository.path));
        scope::keep_one_volume(selector, &mut sets, destination)?;
        let is_single_vm = sets.len() == 1;
        if !includes_removed_vms {
            scope::drop_removed_vms(catalog, &mut sets, destination, at);
        }
        let mut wanted = Self::default();
        for set in &sets {
            match scope::require_unambiguous(set, &sets).and_then(|()| Choice::find_or_resume(catalog, set, at, &destination.path)) {
                Ok(choice) => wanted.choices.push(choice),
                Err(error) => wanted.failures.push((set.source.clone(), error)),
            }
        }
        if !is_single_vm {
            choice::drop_superseded_files(catalog, &mut wanted.choices, at);
        }
        Ok(wanted)
    }
}

/// A planned restore.
pub struct Restore<'a> {
    catalog: &'a Catalog,
    destination: &'a Destination,
    options: Options,
    /// In the order in which they must be restored.
    pub choices: Vec<Choice>,
    sharing: Sharing,
    /// The only choice as it was, if it has been renamed for a new VM.
    original: Option<Choice>,
    site: Rc<Site>,
    /// For the VMs that an earlier command has restored.
    registry: Rc<Site>,
}

impl<'a> Restore<'a> {
    /// Reads the tables and a few blocks of each backup. It only removes the temporary files of killed commands.
    pub fn plan(catalog: &'a Catalog, mut choices: Vec<Choice>, destination: &'a Destination, options: Options) -> Result<Self> {
        let original = options.new_name.as_ref().zip(choices.first_mut()).map(|(name, choice)| {
            let renamed = choice.renamed(name);
            std::mem::replace(choice, renamed)
        });
        let sharing = Sharing::plan(&mut choices, destination, options.replaces);
        let files = choices.iter().flat_map(|choice| &choice.backup.files);
        let paths: BTreeSet<PathBuf> = files.filter_map(|file| destination.resolve(&file.path).ok()).collect();
        remove_left(paths.iter().map(|path| dir_of(path)));
        let kind = match (&original, destination.in_place()) {
            (Some(_), _) => Kind::NewVm,
            (None, Some(_)) => Kind::Restore,
            (None, None) => Kind::Copy,
        };
        let registers = options.registers || kind == Kind::NewVm;
        let request = Request { kind, replaces: options.replaces, registers, overrides: options.overrides };
        let root = destination.volume_root();
        let mut site = Site::new(root, &destination.path, request)?;
        site.newcomer = options.new_name.clone().map(|name| luna_guests::recovery::Newcomer { name, is_clone: false }).into();
        let own_files = choices.iter().flat_map(|choice| choice.backup.files.iter().filter(|file| !choice.is_borrowed(file)));
        site.all_files = own_files.map(|file| destination.path.join(&file.path)).collect();
        let registry = Site::new(root, &destination.path, Request { kind: Kind::Registration, ..request })?.into();
        Ok(Self { catalog, destination, options, choices, sharing, original, site: site.into(), registry })
    }

    /// An estimate of the space for all VMs.
    pub fn total_bytes(&self) -> u64 {
        self.sharing.needed_bytes(&self.destination.path)
    }

    /// An estimate for one VM, including the backing files that others need too.
    pub fn needed_bytes(&self, choice: &Choice) -> u64 {
        choice.backup.files.iter().map(|file| self.sharing.needed_bytes(&self.destination.path.join(&file.path))).sum()
    }

    /// Filling a volume would pause its running VMs. Another file system may compress the data, so there it is only a warning.
    pub fn require_space(&self) -> Result<()> {
        if let Err(error) = self.sharing.require_space(self.destination) {
            ensure!(
                self.destination.volume.is_none() || self.options.ignores_space,
                "{error}; make room, restore fewer VMs, or try anyway with --ignore-space"
            );
            progress::warn(one_line(&error));
        }
        Ok(())
    }

    /// The volume whose VMs are restored, unless there are several.
    pub fn source_volume(&self) -> Option<&str> {
        let volumes: BTreeSet<&str> = self.choices.iter().filter_map(|choice| choice.set.volume()).collect();
        if let [only] = self.catalog.latest_of(&volumes)[..] { Some(only) } else { None }
    }

    /// Says where the backups come from, unless that is the destination's own volume.
    pub fn announce_source(&self) {
        let own = self.destination.volume.as_ref();
        if let Some(volume) = self.source_volume().filter(|volume| own.is_some_and(|own| own.uuid != *volume)) {
            progress::notice(format!("using the backups of the volume {volume} ({})", self.catalog.describe(volume)));
        }
    }

    /// Names the faster way, if the volume still has the snapshot of the only backup. The restore itself must deliver the bytes of the share.
    pub fn mention_rollback(&self) {
        let (Some(store), [Choice { set, backup }], None) = (self.destination.in_place(), &self.choices[..], &self.original) else {
            return;
        };
        let name = BackupSnapshot::name_for(&backup.name);
        if BackupSnapshot::all_of(store, &store.absolute(&set.source)).is_ok_and(|all| all.iter().any(|snapshot| snapshot.name == name)) {
            let (root, vm) = (paste::path(&store.root), paste::word(&format!("./{}", set.source)));
            progress::notice(format!(
                "if you trust the volume, this brings the same state back at once: luna vm rollback {root} {vm} --at {name}"
            ));
        }
    }

    /// Holds all backups, because the last VM may get its turn only days later. A new volume learns which lost one it replaces.
    pub fn begin(&self, is_whole_volume: bool) {
        self.choices.iter().for_each(|choice| holds::hold_for_restore(&choice.set, &choice.backup, &self.destination.path));
        let mut disks = self.choices.iter().flat_map(|choice| choice.backup.disks());
        if let Some(own) = self.destination.volume.as_ref().filter(|_| self.destination.in_place().is_some())
            && (is_whole_volume
                || self.catalog.last_backup_ms(&own.uuid).is_none() && !disks.any(|disk| own.store.absolute(&disk.path).exists()))
            && self.catalog.lineage(&own.uuid).len() == 1
            && let Some(lost) = self.source_volume().filter(|volume| *volume != own.uuid && Mounted::find().lacks(volume))
            && let Some(Err(error)) = self.catalog.as_predecessor(lost).map(|predecessor| predecessor.save(&own.store))
        {
            progress::warn(format!("{}; later restores may need --volume", one_line(&error)));
        }
    }

    fn of_vm<'s>(&'s self, choice: &'s Choice) -> VmRestore<'s> {
        let Self { destination, sharing, site, options, .. } = self;
        let volumes = destination.volume.as_ref().zip(choice.set.volume());
        let is_from_other_volume = volumes.is_some_and(|(own, source)| !self.catalog.lineage(&own.uuid).contains(&source));
        VmRestore { choice, original: self.original.as_ref().unwrap_or(choice), destination, sharing, site, is_from_other_volume, options }
    }

    /// Whether an earlier command has brought back this one of several VMs. It is then left as it is, and its hold ends.
    pub fn skip_if_finished(&self, choice: &Choice) -> bool {
        let into = &self.destination.path;
        let store = self.destination.in_place().filter(|_| self.choices.len() > 1 && !self.options.replaces);
        let is_finished =
            store.is_some_and(|store| finished::contains(store, choice)) && Marks { set: &choice.set, into }.unfinished().is_none();
        if is_finished {
            holds::end_restores(&choice.set, into, None);
        }
        is_finished
    }

    /// All that is left to do for a VM that was skipped.
    pub fn register(&self, choice: &Choice, is_dry_run: bool) -> Result<RestoredVm> {
        let origins: Vec<&str> = choice.backup.files.iter().map(|file| file.path.as_str()).collect();
        Ok(RestoredVm { files: Vec::new(), outcome: register_restored(&self.registry, &origins, is_dry_run)? })
    }

    /// What [`Self::run`] would do.
    pub fn preview(&self, choice: &Choice) -> Result<RestoredVm> {
        self.of_vm(choice).preview()
    }

    /// Restores one of the choices. Its hold ends, unless the VM is left incomplete.
    pub fn run(&self, choice: &Choice) -> Result<RestoredVm> {
        let restored = self.of_vm(choice).run();
        let into = &self.destination.path;
        holds::end_restores(&choice.set, into, Marks { set: &choice.set, into }.unfinished().as_deref());
        restored
    }

    /// Sets the limits of the quotas, each of which may cover several VMs.
    pub fn finish(&self, is_volume_complete: bool) {
        self.destination.in_place().filter(|_| is_volume_complete).into_iter().for_each(finished::clear);
        let quotas: BTreeMap<_, _> = self.choices.iter().flat_map(|choice| &choice.backup.quotas).collect();
        for (relative, limits) in quotas.into_iter().filter(|_| self.destination.volume.is_some()) {
            if let Some(directory) = self.destination.resolve(relative).ok().filter(|directory| directory.exists()) {
                limits.apply(&directory).unwrap_or_else(|error| progress::warn(one_line(&error)));
            }
        }
    }
}
