//! Has the definitions of the guests saved that the policies, or a backup by hand, need.
//!
//! Invariant: the platforms and other volumes are read on a thread that can be left behind. While they hang, the jobs use what is saved.

use super::policy::{Policies, Scope};
use super::survey::Survey;
use super::{arrivals, exclusions};
use anyhow::{Error, Result, anyhow};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::lun_check::require_lun;
use luna_client::snapshots::names::image_of;
use luna_client::{mounts, paste, progress};
use luna_guests::recovery::record_snapshot;
use luna_guests::{Host, Interest, Request};
use luna_inventory::jobs::{JobKind, JobStore, Record};
use luna_inventory::vms::{Catalog, Description, Inventory};
use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

/// The first time, this writes two files for each guest.
const MAX_WAIT_FOR_ALL: Duration = Duration::from_mins(3);
const MAX_WAIT_FOR_ONE: Duration = Duration::from_secs(30);
const DEFINITION_INTERVAL: Duration = Duration::from_mins(5);
/// After this time, a scan continues with the definitions that are already saved.
const MAX_WAIT_IN_SCAN: Duration = Duration::from_secs(20);
/// The interval for some time after the disks have changed.
const SETTLING_INTERVAL: Duration = Duration::from_secs(30);

/// Whose definitions are saved.
enum Guests {
    UnderPolicies,
    /// Also those in these trees.
    Below(Vec<PathBuf>),
    One(Box<Description>),
    /// The same, unless the volume has all its files as they are now.
    OneIfChanged(Box<Description>),
}

/// The work of that thread.
pub(crate) struct Saving(Receiver<Vec<Error>>);

impl Saving {
    /// For the guests under all policies. `catalog` is that of a search.
    pub(crate) fn of_policies(store: &JobStore, catalog: &Catalog) -> Self {
        Self::start(store, catalog.descriptions().values().cloned().collect(), Guests::UnderPolicies)
    }

    fn start(store: &JobStore, found: Vec<Description>, guests: Guests) -> Self {
        let (sender, receiver) = channel();
        let store = store.clone();
        // If the thread cannot start, the channel is closed.
        let _ = std::thread::Builder::new().spawn(move || sender.send(save(&store, &found, &guests).unwrap_or_else(|error| vec![error])));
        Self(receiver)
    }

    /// The errors, or `None` if it is still at work.
    fn wait(&self, timeout: Duration) -> Option<Vec<Error>> {
        match self.0.recv_timeout(timeout) {
            Ok(errors) => Some(errors),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => Some(vec![anyhow!("cannot save the definitions of the guests: the thread has failed")]),
        }
    }

    fn finish_within(self, timeout: Duration) -> Vec<Error> {
        let late = || anyhow!("the definitions were not saved within {} s; check Proxmox VE or libvirt on this host", timeout.as_secs());
        self.wait(timeout).unwrap_or_else(|| vec![late()])
    }

    /// Waits, and warns of what has failed.
    pub(crate) fn finish(self) {
        self.finish_within(MAX_WAIT_FOR_ALL).iter().for_each(|error| progress::warn(one_line(error)));
    }
}

/// When the service saves the definitions.
#[derive(Default)]
pub(crate) struct SavingPace {
    /// The disks at the last scan, and when they have changed.
    disks: BTreeSet<PathBuf>,
    changed: Option<Instant>,
    started: Option<Instant>,
    unfinished: Option<Saving>,
}

impl SavingPace {
    /// Returns whether they were saved, which may have regrouped the files of the survey.
    pub(crate) fn save_if_due(&mut self, survey: &Survey<'_>) -> bool {
        let disks = survey.disks();
        if self.disks != disks {
            self.disks = disks;
            self.changed = Some(Instant::now());
            self.started = None;
        }
        // A platform creates a disk before it adds that to a definition.
        let is_settling = self.changed.is_some_and(|time| time.elapsed() < DEFINITION_INTERVAL);
        let interval = if is_settling { SETTLING_INTERVAL } else { DEFINITION_INTERVAL };
        let starts = self.unfinished.is_none() && self.started.is_none_or(|time| time.elapsed() >= interval);
        if starts {
            self.started = Some(Instant::now());
            self.unfinished = Some(Saving::of_policies(survey.store, &survey.inventory.catalog));
        }
        let timeout = if starts { MAX_WAIT_IN_SCAN } else { Duration::ZERO };
        let Some(errors) = self.unfinished.as_ref().and_then(|saving| saving.wait(timeout)) else {
            if starts {
                progress::warn("saving the definitions of the guests takes long; meanwhile, the jobs use those that are saved");
            }
            return false;
        };
        errors.iter().for_each(|error| progress::warn(one_line(error)));
        self.unfinished = None;
        true
    }
}

/// Updates the definition of the VM that a job is about to copy, if it has one.
pub fn save_one(store: &JobStore, source: &Path) -> Result<Vec<Error>> {
    let Some(description) = Catalog::read(store)?.descriptions().get(source).cloned() else { return Ok(Vec::new()) };
    Ok(Saving::start(store, Vec::new(), Guests::One(description.into())).finish_within(MAX_WAIT_FOR_ONE))
}

/// Like [`save_one`], but it reads nothing about other guests if the volume has all files of this one as they are now.
pub(crate) fn save_if_changed(store: &JobStore, description: &Description) -> Vec<Error> {
    Saving::start(store, Vec::new(), Guests::OneIfChanged(description.clone().into())).finish_within(MAX_WAIT_FOR_ONE)
}

/// Ties the saved definition and firmware state of a VM, if it has any, to new snapshots of its disks.
pub(crate) fn record_snapshots(store: &JobStore, catalog: &Catalog, source: &Path, snapshots: &[PathBuf]) -> Result<()> {
    let name = snapshots.first().and_then(|first| first.to_str()?.rsplit('@').next());
    let images: Vec<PathBuf> = snapshots.iter().filter_map(|snapshot| image_of(snapshot)).collect();
    let guest = catalog.descriptions().get(source).filter(|guest| !guest.is_vacated);
    guest.zip(name).map_or(Ok(()), |(guest, name)| record_snapshot(store, guest, name, &images))
}

/// The same for `luna snapshot`, and each libvirt domain of which it has taken all disks. Proxmox VE saves its own configuration.
pub fn record_manual_snapshots(given: &[PathBuf]) -> Result<()> {
    let located: Vec<(JobStore, PathBuf)> = given.iter().filter_map(|snapshot| JobStore::holding(snapshot).ok()).collect();
    let Some((store, _)) = located.first().filter(|_| rustix::process::geteuid().is_root()) else { return Ok(()) };
    let catalog = Catalog::read(store)?;
    for (source, guest) in catalog.descriptions().iter().filter(|(_, guest)| guest.uuid.is_some()) {
        let is_own = |image: &Path| catalog.owner_of(image) == Some(source);
        let own: Vec<PathBuf> =
            located.iter().map(|(_, snapshot)| snapshot.clone()).filter(|path| image_of(path).as_deref().is_some_and(is_own)).collect();
        if own.is_empty() {
            continue;
        }
        let missing_disk = |guest: &Description| {
            let mut images = guest.images().map(|image| store.root.join(image));
            let is_of_other = |image: &Path| catalog.owner_of(image).is_some_and(|owner| owner != source);
            images.find(|image| !is_of_other(image) && own.iter().all(|snapshot| image_of(snapshot).as_ref() != Some(image)))
        };
        let mut missing = missing_disk(guest);
        if missing.is_none() {
            save_one(store, source)?.into_iter().try_for_each(Err)?;
            missing = Catalog::read(store)?.descriptions().get(source).and_then(missing_disk);
        }
        match missing {
            None => record_snapshots(store, &Catalog::read(store)?, source, &own)?,
            Some(image) => progress::warn(format!(
                "the VM {} also has {}, so 'luna vm rollback' cannot use this snapshot; to capture all disks, run: luna vm snapshot {} {}",
                escaped(guest.name()),
                escaped(image),
                paste::path(&store.root),
                paste::word(guest.name())
            )),
        }
    }
    Ok(())
}

/// Saves the definitions of the guests in the directories among the arguments of `luna backup run`.
pub fn save_for_backup(arguments: &[PathBuf]) -> Result<()> {
    let mut located = arguments.iter().map(|argument| JobStore::holding(argument)).collect::<Result<Vec<_>>>()?;
    located.retain(|(_, path)| !path.is_file());
    let Some((store, _)) = located.first() else { return Ok(()) };
    let mut inventory = Inventory::of(store)?;
    let trees: Vec<PathBuf> = located.iter().map(|(_, tree)| tree.clone()).collect();
    for tree in &trees {
        inventory.search(tree, &|_| true);
    }
    Saving::start(store, inventory.catalog.descriptions().values().cloned().collect(), Guests::Below(trees)).finish();
    Ok(())
}

fn save(store: &JobStore, found: &[Description], guests: &Guests) -> Result<Vec<Error>> {
    let mut errors = save_once(store, found, guests)?;
    if matches!(guests, Guests::UnderPolicies) {
        errors.extend(arrivals::announce(store).err());
    }
    if !matches!(guests, Guests::One(_) | Guests::OneIfChanged(_)) {
        match exclusions::review(store) {
            Ok(true) => return save_once(store, found, guests),
            Ok(false) => {}
            Err(error) => errors.push(error.context("cannot check whether the exclusions still have their guests")),
        }
    }
    Ok(errors)
}

fn save_once(store: &JobStore, found: &[Description], guests: &Guests) -> Result<Vec<Error>> {
    let policies = Policies::read(store)?;
    let interest = |path: &Path| match (policies.scope(&path.to_string_lossy()), guests) {
        (Scope::Covered(_), _) => Interest::Wanted,
        (_, Guests::Below(trees)) if trees.iter().any(|tree| store.root.join(path).starts_with(tree)) => Interest::Wanted,
        (Scope::Unmanaged, Guests::UnderPolicies) => Interest::Unwanted,
        _ => Interest::Kept,
    };
    let mounts = mounts::all_members()?;
    let volumes = RefCell::new(BTreeMap::new());
    let is_protected_elsewhere = |source: &Path, disk: &Path| {
        let mount = mounts.iter().find(|mount| mount.is_whole() && mount.dir != store.root && disk.starts_with(&mount.dir))?;
        let mut volumes = volumes.borrow_mut();
        let volume = volumes.entry(&mount.dir).or_insert_with(|| OtherVolume::read(mount).ok()).as_ref()?;
        let mut kinds = policies.job_kinds(&source.to_string_lossy());
        if kinds.is_empty() {
            kinds.push(JobKind::Backup);
        }
        Some(kinds.into_iter().all(|kind| volume.copies(disk, kind)))
    };
    let only = if let Guests::One(description) | Guests::OneIfChanged(description) = guests { Some(&**description) } else { None };
    let is_for_copy = !matches!(guests, Guests::UnderPolicies);
    let skips_unchanged = matches!(guests, Guests::OneIfChanged(_));
    let request =
        Request { store, found, only, skips_unchanged, is_for_copy, interest: &interest, is_protected_elsewhere: &is_protected_elsewhere };
    Ok(Host::default().save_definitions(&request))
}

/// A further volume on which a guest has a disk. It reports the failures of its own jobs.
struct OtherVolume {
    store: JobStore,
    policies: Policies,
    catalog: Catalog,
    records: OnceCell<Vec<Record>>,
}

impl OtherVolume {
    fn read(mount: &mounts::Mount) -> Result<Self> {
        let _lun = require_lun(mount, None)?;
        let store = JobStore { root: mount.dir.clone() };
        Ok(Self { policies: Policies::read(&store)?, catalog: Catalog::read(&store)?, records: OnceCell::new(), store })
    }

    /// Whether a policy, or a job outside one, makes such copies of a disk.
    fn copies(&self, disk: &Path, kind: JobKind) -> bool {
        let path = self.store.relative(disk);
        let has_disk = |record: &Record| record.newest.iter().flat_map(|newest| &newest.disks).any(|disk| disk.path == path);
        let records = || self.records.get_or_init(|| self.store.records().unwrap_or_default());
        self.policies.job_kinds(&self.store.relative(self.catalog.owner_of(disk).unwrap_or(disk))).contains(&kind)
            || records().iter().any(|record| record.job.kind == kind && has_disk(record))
    }
}
