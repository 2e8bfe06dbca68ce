//! Decides which backup sets of a repository a command works on.
//!
//! Invariants:
//! - A VM is identified by its volume and its path, because several clusters may use one repository.
//! - A name selects only the backups of its own guest, even after another guest has taken its ID or its path.
//! - A selection for pruning has whole sets, and records how each was specified. A path is refused if it is also the name of another VM.
//! - A selection for pruning has the sets of at most one volume, and a copy of a set only if its directory is named.

use super::catalog::Catalog;
use super::inventory::Presence;
use super::manifest::Manifest;
use super::mounted::Mounted;
use super::owners::Names;
use super::set::{BackupSet, Placement, Specified};
use anyhow::{Context, Result, anyhow, bail, ensure};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::snapshots::attribute::volume_of;
use luna_client::{paste, progress};
use luna_inventory::jobs::JobStore;
use luna_inventory::kubernetes::Location;
use luna_inventory::vm_files::Role;
use luna_inventory::vms::Description;
use luna_inventory::vms::selection::{Candidate, Reach, Reading, VmSelector};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// A shorter prefix of a UUID could match by accident, for example if it is really the ID of a VM.
const MIN_UUID_PREFIX_CHARS: usize = 8;

/// What the command does with the sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// It lists them.
    List,
    /// It vouches for them.
    Verify,
    /// It restores them.
    Restore,
    /// It adds or removes holds.
    Hold,
    /// It deletes backups, or changes the retention.
    Prune,
}

/// What the user has asked for.
#[derive(Clone, Copy, Debug)]
pub struct Selector<'a> {
    /// Where the sets are.
    pub catalog: &'a Catalog,
    /// The name of a VM, the directory of one set, or the path of a VM, a directory or a file, absolute or relative to the root of its volume.
    pub vm: Option<&'a Path>,
    /// A mount point, a label, a UUID, or a prefix of one. It takes precedence over the volume of an absolute path, except for pruning.
    pub volume: Option<&'a Path>,
    /// The guests whose files the command could replace. Their names may have changed hands since the last backup.
    pub guests: &'a [Description],
}

/// Reduces the sets to one file. For a restore, each volume keeps only the set that had it last, preferably as its own.
fn keep_file(sets: &mut Vec<BackupSet>, path: &str, purpose: Purpose) {
    *sets = sets.iter().filter_map(|set| set.narrowed(path, &[path].into())).collect();
    if purpose == Purpose::Restore {
        let rank = |set: &BackupSet| {
            let newest = set.backups.last()?;
            Some((set.placement == Placement::Original, newest.files.iter().any(|file| file.role != Role::Dependency), newest.time_ms))
        };
        sets.sort_by_key(|set| std::cmp::Reverse(rank(set)));
        let mut volumes = BTreeSet::new();
        sets.retain(|set| volumes.insert(set.volume().map(String::from)));
    }
}

/// A file can be called by its path, or by the end of that.
fn keep_named_file(sets: &mut Vec<BackupSet>, name: &Path, purpose: Purpose) -> Result<()> {
    let paths: BTreeSet<&String> =
        sets.iter().flat_map(|set| &set.backups).flat_map(|backup| &backup.files).map(|file| &file.path).collect();
    let exact = paths.iter().find(|path| Path::new(path) == name);
    let matches: Vec<_> = exact.map_or_else(|| paths.iter().filter(|path| Path::new(path).ends_with(name)).collect(), |path| vec![path]);
    let shown: Vec<_> = matches.iter().map(escaped).collect();
    ensure!(matches.len() <= 1, "several files are called {}; specify one of these: {}", escaped(name), shown.join(", "));
    let path = matches.first().map_or_default(|path| path.as_str()).to_owned();
    keep_file(sets, &path, purpose);
    Ok(())
}

/// Records that `word` is the path of a VM, if one of the sets has that `source`. Otherwise it is a directory of VMs.
fn note_path(sets: &mut [BackupSet], word: &Path, source: &Path) {
    if sets.iter().any(|set| Path::new(&set.source) == source) {
        for set in sets {
            set.specified = Specified::ByPath(word.to_string_lossy().into_owned());
        }
    }
}

/// Reduces the sets to those that have a guest with this name, or else to the `chosen` ones, whose paths end in it.
fn keep_named_for_pruning(sets: &mut Vec<BackupSet>, name: &str, chosen: Vec<BackupSet>) {
    sets.retain(|set| !set.owners_called(name, Names::Last).is_empty());
    if sets.is_empty() {
        *sets = chosen;
    }
    for set in sets {
        set.specified = Specified::ByName(name.to_owned());
    }
}

fn volumes_of(sets: &[BackupSet]) -> BTreeSet<String> {
    sets.iter().filter_map(BackupSet::volume).map(String::from).collect()
}

/// Returns the sets that it has removed. Those of an unknown volume stay, so that unreadable backups are reported. They cannot be pruned.
fn keep_volumes(sets: &mut Vec<BackupSet>, volumes: &[&str]) -> Vec<BackupSet> {
    sets.extract_if(.., |set| set.volume().is_some_and(|own| !volumes.contains(&own))).collect()
}

fn identify(store: &JobStore) -> Result<String> {
    volume_of(&store.root).with_context(|| format!("cannot identify the volume on {}", escaped(&store.root)))
}

impl Selector<'_> {
    /// The selected sets, sorted by the paths of their VMs. Says what it has left out, where the user may not expect that.
    pub fn select(&self, purpose: Purpose) -> Result<Vec<BackupSet>> {
        let sets = self.find(purpose)?;
        if let Some(vm) = self.vm
            && let [set] = &sets[..]
            && !set.is_former
        {
            let candidates = self.candidates(&self.catalog.sets);
            self.among(&candidates).point_out_guest(vm, &self.candidate(set, false), self.guests);
        }
        self.vm.iter().for_each(|word| self.point_out_earlier_claims(word, &sets));
        Ok(sets)
    }

    /// A StatefulSet or a DataVolume replaces a deleted claim at once, with an empty one of the same name.
    fn point_out_earlier_claims(&self, word: &Path, selected: &[BackupSet]) {
        let has_name = |set: &&BackupSet| set.backups.last().is_some_and(|newest| newest.names.iter().any(|name| Path::new(name) == word));
        let is_claim =
            |set: &&BackupSet| Location::parse(set.source.as_ref()).is_some() && !self.catalog.has_moved(set, &self.catalog.sets);
        let sources = BTreeSet::from_iter(self.catalog.sets.iter().filter(has_name).filter(is_claim).map(|set| &set.source));
        for source in sources.into_iter().filter(|source| selected.iter().all(|set| set.source != **source)) {
            progress::notice(format!("another claim was also called {}; for its backups, specify {}", escaped(word), paste::word(source)));
        }
    }

    fn find(&self, purpose: Purpose) -> Result<Vec<BackupSet>> {
        let mut sets = self.catalog.sets.clone();
        let known_volumes = volumes_of(&sets);
        if let Some(name) = self.volume {
            keep_volumes(&mut sets, &self.with_predecessors(&self.resolve_volume(name, &known_volumes)?, purpose));
            sets.retain(|set| !set.is_from_script);
        }
        if let Some(vm) = self.vm {
            if purpose != Purpose::Prune {
                self.select_guests(&mut sets, vm);
            }
            if self.keep_vm(&mut sets, vm, purpose)? == Reading::Directory {
                return Ok(sets);
            }
            ensure!(!sets.is_empty(), "there is no backup of {}; {} shows the VMs", escaped(vm), self.list_command());
        }
        match purpose {
            Purpose::List if self.vm.is_some() => self.add_earlier_history(&mut sets),
            Purpose::List | Purpose::Verify => {}
            Purpose::Restore => self.prefer_originals(&mut sets),
            Purpose::Hold => {
                self.prefer_originals(&mut sets);
                let latest = self.catalog.latest_of(&known_volumes.iter().map(String::as_str).collect());
                ensure!(
                    latest.len() == 1 || self.is_volume_unambiguous(&known_volumes),
                    "the repository has several volumes; specify one with --volume"
                );
            }
            Purpose::Prune => self.keep_prunable(&mut sets, &known_volumes),
        }
        Ok(sets)
    }

    /// Reduces the sets that have guests with this name to those guests. A former name counts if the word means nothing else.
    fn select_guests(&self, sets: &mut Vec<BackupSet>, word: &Path) {
        let name = word.to_string_lossy();
        let has_meaning = |set: &BackupSet| {
            let path = Path::new(&set.source);
            path.starts_with(word) || path.ends_with(word) || !set.owners_called(&name, Names::Last).is_empty()
        };
        let names = if sets.iter().any(has_meaning) { Names::Last } else { Names::Any };
        for set in sets.iter_mut() {
            set.select_guest(&name, names);
        }
        let named = Vec::from_iter(sets.iter().filter(|set| set.selected_name.is_some()).cloned());
        // Those sets are the earlier history of a guest that has moved.
        sets.retain(|set| set.selected_name.is_none() || !self.catalog.is_continued_elsewhere(set, &named));
        if names == Names::Any
            && let [only] = &named[..]
            && let Some(present) = only.backups.last().and_then(Manifest::guest_name)
        {
            progress::notice(format!("{name} is a former name of the guest {present}"));
        }
    }

    /// Puts the backups that `--at` finds in other sets before each set.
    fn add_earlier_history(&self, sets: &mut Vec<BackupSet>) {
        let selected: BTreeSet<PathBuf> = sets.iter().map(|set| set.directory.clone()).collect();
        for set in std::mem::take(sets) {
            let start_ms = set.backups.first().map(|oldest| oldest.time_ms);
            let end_ms = set.backups.last().map(|newest| newest.time_ms);
            for mut earlier in self.catalog.earlier_history(&set).into_iter().rev() {
                earlier.backups.retain(|backup| Some(backup.time_ms) < if backup.owner == set.owner() { end_ms } else { start_ms });
                let is_wanted = self.volume.is_none() || earlier.volume() == set.volume();
                if is_wanted && !earlier.backups.is_empty() && !selected.contains(&earlier.directory) {
                    sets.push(earlier);
                }
            }
            sets.push(set);
        }
    }

    fn candidate(&self, set: &BackupSet, shows_volume: bool) -> Candidate {
        let describe =
            |volume: &str| format!("the volume {volume:.8} {}", self.catalog.label(volume).unwrap_or_default()).trim_end().to_owned();
        // A claim takes its name along when it moves.
        let named = set.backups.last().filter(|_| !self.catalog.has_moved(set, &self.catalog.sets));
        let names = named
            .into_iter()
            .flat_map(|newest| newest.names.iter().chain(set.selected_name.iter().filter(|former| !newest.names.contains(former))));
        Candidate {
            source: set.source.clone().into(),
            names: names.cloned().collect(),
            directory: Some(set.directory.clone()),
            volume: set.volume().filter(|_| shows_volume).map(describe),
            is_discontinued: !matches!(self.catalog.presence(set), Presence::Current | Presence::Removed),
        }
    }

    fn candidates(&self, sets: &[BackupSet]) -> Vec<Candidate> {
        let has_several_volumes = volumes_of(sets).len() > 1;
        sets.iter().map(|set| self.candidate(set, has_several_volumes)).collect()
    }

    fn among<'c>(&'c self, candidates: &'c [Candidate]) -> VmSelector<'c> {
        VmSelector { candidates, reach: Reach::Tree { base: &self.catalog.repository.path } }
    }

    /// Reduces the sets to those that the word means, or to a single file if it means no VM.
    fn keep_vm(&self, sets: &mut Vec<BackupSet>, word: &Path, purpose: Purpose) -> Result<Reading> {
        let candidates = self.candidates(sets);
        let selector = self.among(&candidates);
        let selected = match selector.select(word) {
            Err(error) if sets.iter().any(|set| set.is_former) => {
                bail!("{error}; for a guest that no longer exists, also give --at its backup")
            }
            selected => selected?,
        };
        let chosen: Vec<BackupSet> = selected.indexes.iter().map(|index| sets[*index].clone()).collect();
        // A guest that was defined anew is recognized by its image, unless the VM lives on under another name.
        let is_renamed = |guest: &Description| {
            chosen.iter().any(|set| Path::new(&set.source) == guest.source) && !guest.names.iter().any(|name| Path::new(name) == word)
        };
        let lives_on = self.guests.iter().any(is_renamed);
        let files = || chosen.iter().filter_map(|set| set.backups.last()).flat_map(|newest| newest.disks());
        let is_chosen = |guest: &Description| !lives_on && files().any(|file| Path::new(&file.path) == guest.source);
        selector.require_agreement(word, &selected, &Vec::from_iter(self.guests.iter().filter(|guest| !is_chosen(guest)).cloned()))?;
        match (selected.reading, chosen.first()) {
            (Reading::Directory, Some(set)) => {
                let source = PathBuf::from(&set.source);
                *sets = chosen;
                note_path(sets, word, &source);
            }
            (Reading::Directory | Reading::Path, _) => {
                *sets = chosen;
                note_path(sets, word, word.trim_prefix("."));
            }
            (Reading::Name, _) if word.is_absolute() => self.keep_absolute_path(sets, word, purpose)?,
            (Reading::Name, _) if purpose == Purpose::Prune => keep_named_for_pruning(sets, &word.to_string_lossy(), chosen),
            (Reading::Name, None) => keep_named_file(sets, word, purpose)?,
            (Reading::Name, Some(_)) => sets.retain(|set| chosen.iter().any(|own| self.is_same_vm(own, set))),
        }
        Ok(selected.reading)
    }

    /// A VM may have had another name in an archive copy, or on a volume that has been replaced since.
    fn is_same_vm(&self, one: &BackupSet, other: &BackupSet) -> bool {
        let is_related = |(one, other): (&str, &str)| self.catalog.succeeds(one, other) || self.catalog.succeeds(other, one);
        let has_same_volume = one.volume() == other.volume() || one.volume().zip(other.volume()).is_some_and(is_related);
        let has_same_guest = one.selected_name == other.selected_name || one.owner() == other.owner();
        one.source == other.source && has_same_volume && has_same_guest
    }

    /// A volume that has replaced a lost one may not have backed up all VMs yet.
    fn with_predecessors<'v>(&'v self, volume: &'v str, purpose: Purpose) -> Vec<&'v str> {
        let includes_them = match purpose {
            Purpose::Restore => true,
            Purpose::List | Purpose::Hold => self.volume.is_none(),
            Purpose::Verify | Purpose::Prune => false,
        };
        if includes_them { self.catalog.lineage(volume) } else { vec![volume] }
    }

    /// The mount point of the only volume on this host that the selected backups come from.
    pub fn home(&self) -> Result<PathBuf> {
        if let Some(vm) = self.vm.filter(|vm| vm.is_absolute() && !vm.starts_with(&self.catalog.repository.path)) {
            return Ok(JobStore::holding(vm)?.0.root);
        }
        let volumes = volumes_of(&self.find(Purpose::Restore)?);
        let mounted = Mounted::find();
        let mut homes = mounted.answered();
        if let Err(error) = mounted.all() {
            let is_answered = |volume: &String| homes.keys().any(|uuid| self.catalog.lineage(uuid).contains(&volume.as_str()));
            ensure!(
                volumes.iter().all(is_answered),
                "{}; if the backups are not for that mount, specify the destination with --into",
                one_line(&error)
            );
            progress::warn(format!("skipping a mount: {}", one_line(&error)));
        }
        homes.retain(|uuid, _| self.catalog.lineage(uuid).into_iter().any(|volume| volumes.contains(volume)));
        let (_, mount_point) =
            homes.pop_first().context("the volume of these backups is not mounted here; specify the destination with --into")?;
        ensure!(homes.is_empty(), "several volumes of this host have such backups; specify one with --volume");
        Ok(JobStore::holding(&mount_point)?.0.root)
    }

    fn is_volume_unambiguous(&self, known_volumes: &BTreeSet<String>) -> bool {
        self.volume.is_some() || self.vm.is_some_and(Path::is_absolute) || known_volumes.len() <= 1
    }

    fn list_command(&self) -> String {
        format!("'luna backup list {}'", paste::path(&self.catalog.repository.path))
    }

    fn resolve_volume(&self, name: &Path, known: &BTreeSet<String>) -> Result<String> {
        let labeled =
            known.iter().map(String::as_str).filter(|volume| self.catalog.label(volume).is_some_and(|label| Path::new(label) == name));
        match &self.catalog.latest_of(&labeled.collect())[..] {
            [] => {}
            [only] => return Ok((*only).to_owned()),
            _ => bail!("several volumes have the label {}; specify a UUID, as {} shows it", escaped(name), self.list_command()),
        }
        let prefix = if name.to_string_lossy().contains('/') {
            identify(&JobStore::holding(&std::path::absolute(name)?)?.0)?
        } else {
            name.to_string_lossy().replace('-', "").to_ascii_lowercase()
        };
        let shown = escaped(name);
        ensure!(
            prefix.len() >= MIN_UUID_PREFIX_CHARS,
            "'{shown}' does not identify a volume; specify its label, the path of its mount point, or at least {MIN_UUID_PREFIX_CHARS} characters of its UUID"
        );
        let mut matching = known.iter().filter(|volume| volume.starts_with(&prefix));
        let Some(volume) = matching.next() else {
            bail!("there is no backup of the volume {shown}; {} shows what the repository holds", self.list_command());
        };
        ensure!(matching.next().is_none(), "the UUIDs of several volumes begin with {shown}; specify the whole UUID");
        Ok(volume.clone())
    }

    fn keep_absolute_path(&self, sets: &mut Vec<BackupSet>, vm: &Path, purpose: Purpose) -> Result<()> {
        let (store, path) = JobStore::holding(vm).map_err(|error| {
            anyhow!("there is no backup of {}: {}, or specify the VM as {} shows it", escaped(vm), one_line(&error), self.list_command())
        })?;
        let source = store.relative(&path);
        // The mount point stands for the volume, even if a VM has its images there.
        if !source.is_empty() {
            note_path(sets, vm, source.as_ref());
        }
        let is_below = |set: &BackupSet| Path::new(&set.source).starts_with(&source);
        let has_file = |set: &BackupSet| set.backups.iter().flat_map(|backup| &backup.files).any(|file| file.path == source);
        if purpose != Purpose::Prune && !sets.iter().any(is_below) && sets.iter().any(has_file) {
            keep_file(sets, &source, purpose);
        }
        if self.volume.is_some() {
            let agrees = || identify(&store).is_ok_and(|own| volumes_of(sets).contains(&own));
            ensure!(
                purpose != Purpose::Prune || agrees(),
                "{} is not on the volume that --volume names, or its mount has failed; specify the VM as {} shows it",
                escaped(vm),
                self.list_command()
            );
            sets.retain(is_below);
            return Ok(());
        }
        let may_use_others = matches!(purpose, Purpose::List | Purpose::Restore);
        let volume = match identify(&store) {
            Ok(volume) => volume,
            Err(error) if !may_use_others => bail!("{}; specify its UUID with --volume, and the VM as a relative path", one_line(&error)),
            // Backups are needed most when the mount has failed.
            Err(error) => {
                progress::warn(format!("{}; using the backups of all volumes", one_line(&error)));
                sets.retain(is_below);
                return Ok(());
            }
        };
        // A set without a readable manifest can be recognized only by the name of its directory.
        let own_directory = self.catalog.repository.set_directory(&volume, &source);
        sets.retain(|set| is_below(set) || set.directory == own_directory);
        let others = keep_volumes(sets, &self.with_predecessors(&volume, purpose));
        let has_own = !sets.is_empty();
        // The replacement of a lost volume has the same mount point, but another UUID. A volume that is mounted here is not lost.
        let mounted = (!has_own && may_use_others).then(Mounted::find);
        let may_be_lost = |other: &str| mounted.as_ref().is_some_and(|mounted| mounted.lacks(other));
        for other in volumes_of(&others) {
            let shown = escaped(&other);
            if may_be_lost(&other) {
                progress::warn(format!("{} has no backups from its own volume; using those of the volume {shown}", escaped(vm)));
            } else if may_use_others || !has_own {
                progress::warn(format!("leaving out the backups of another volume at this path; to select them, add --volume {shown}"));
            }
        }
        sets.extend(others.into_iter().filter(|set| set.volume().is_some_and(may_be_lost)));
        Ok(())
    }

    /// A copy stays if its original has no readable manifest.
    fn prefer_originals(&self, sets: &mut Vec<BackupSet>) {
        let readable: BTreeSet<PathBuf> = sets.iter().filter(|set| set.volume().is_some()).map(|set| set.directory.clone()).collect();
        let has_original = |set: &BackupSet| {
            set.volume().is_some_and(|volume| readable.contains(&self.catalog.repository.set_directory(volume, &set.source)))
        };
        sets.retain(|set| set.placement != Placement::Copy || !has_original(set));
    }

    fn keep_prunable(&self, sets: &mut Vec<BackupSet>, known_volumes: &BTreeSet<String>) {
        sets.retain(|set| !set.is_from_script || self.vm.is_some());
        let elsewhere: Vec<_> = sets.extract_if(.., |set| set.placement != Placement::Original).collect();
        for directory in elsewhere.iter().map(|set| self.catalog.repository.entry_of(set)).collect::<BTreeSet<_>>() {
            progress::notice(format!("skipping the backups in {}; to prune them, specify it as the repository", escaped(directory)));
        }
        if self.is_volume_unambiguous(known_volumes) {
            return;
        }
        let mounted = Mounted::find().all().inspect_err(|error| progress::warn(one_line(error)));
        let implied = mounted.ok().and_then(|mounted| implied_volume(volumes_of(sets), known_volumes, &mounted));
        if let Some(volume) = &implied {
            progress::notice(format!("pruning the backups of the volume {}", escaped(volume)));
        }
        for other in volumes_of(&keep_volumes(sets, implied.as_deref().as_slice())).iter().map(escaped) {
            progress::fall_short(format!(
                "skipping the volume {other}, because the repository has several; to prune it, add --volume {other}"
            ));
        }
    }
}

/// The only one of the `candidates` that the user can mean. A host that mounts some of the repository's volumes means one of those.
fn implied_volume(mut candidates: BTreeSet<String>, known: &BTreeSet<String>, mounted: &BTreeMap<String, PathBuf>) -> Option<String> {
    if known.iter().any(|volume| mounted.contains_key(volume)) {
        candidates.retain(|volume| mounted.contains_key(volume));
    }
    candidates.pop_first().filter(|_| candidates.is_empty())
}
