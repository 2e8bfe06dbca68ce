//! Decides which backup sets of a repository a command works on.
//!
//! Invariants:
//! - A VM is identified by its volume and its path, because several clusters may use one repository.
//! - A selection for pruning has the sets of at most one volume, and a copy of a set only if its directory is named.

use super::repository::Repository;
use super::set::{BackupSet, Placement};
use anyhow::{Context, Result, anyhow, bail, ensure};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::jobs::JobStore;
use luna_client::snapshots::attribute::volume_of;
use luna_client::{daemon, mounts, paste, progress};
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
    pub repository: &'a Repository,
    /// A VM or a directory of VMs, either absolute or relative to the root of its volume, or the directory of one set.
    pub vm: Option<&'a Path>,
    /// A mount point, a UUID, or a prefix of one. It takes precedence over the volume of an absolute path, except for pruning.
    pub volume: Option<&'a Path>,
}

/// The mount points on this host, by the UUIDs of their volumes.
pub fn mounted_volumes() -> Result<BTreeMap<String, PathBuf>> {
    mounts::all_members()?.into_iter().map(|mount| Ok((daemon::status(&mount.dir)?.fields.volume.id, mount.dir))).collect()
}

/// Fails if another selected set would be restored to the same path.
pub fn require_unambiguous(set: &BackupSet, selected: &[BackupSet]) -> Result<()> {
    let namesakes: Vec<_> = selected.iter().filter(|other| other.source == set.source && other.directory != set.directory).collect();
    if namesakes.is_empty() {
        return Ok(());
    }
    if let Some(volume) = set.volume().filter(|_| namesakes.iter().all(|other| other.volume() != set.volume())) {
        bail!("several volumes have a VM with this path; to choose this one, add --volume {}", escaped(volume));
    }
    bail!("several directories have backups of this VM; to choose this one, specify {} as the VM", paste::path(&set.directory))
}

/// Drops the VMs of volumes that are not mounted here, if the volume that holds `into` has the same VM. It has probably replaced them.
pub fn prefer_volume_of(sets: &mut Vec<BackupSet>, into: &Path) {
    let Some(own) = std::path::absolute(into).ok().and_then(|into| volume_of(into.ancestors().find(|above| above.exists())?).ok()) else {
        return;
    };
    let sources: BTreeSet<String> = sets.iter().filter(|set| set.volume() == Some(&own)).map(|set| set.source.clone()).collect();
    let Ok(mounted) = mounted_volumes() else { return };
    let is_namesake = |set: &mut BackupSet| {
        sources.contains(&set.source) && set.volume().is_some_and(|volume| volume != own && !mounted.contains_key(volume))
    };
    for other in volumes_of(&sets.extract_if(.., is_namesake).collect::<Vec<_>>()).iter().map(escaped) {
        progress::notice(format!("using the backups of the destination's own volume; for those of another volume, add --volume {other}"));
    }
}

/// Except for pruning, the end of a VM's path is enough, such as its ID.
fn keep_relative_path(sets: &mut Vec<BackupSet>, vm: &Path, purpose: Purpose) -> Result<()> {
    let is_below = |set: &BackupSet| Path::new(&set.source).starts_with(vm);
    if purpose == Purpose::Prune || sets.iter().any(is_below) {
        sets.retain(is_below);
        return Ok(());
    }
    sets.retain(|set| Path::new(&set.source).ends_with(vm));
    let sources = Vec::from_iter(sets.iter().map(|set| escaped(&set.source)).collect::<BTreeSet<_>>());
    ensure!(sources.len() <= 1, "several VMs are called {}; specify one of these: {}", escaped(vm), sources.join(", "));
    Ok(())
}

fn volumes_of(sets: &[BackupSet]) -> BTreeSet<String> {
    sets.iter().filter_map(BackupSet::volume).map(String::from).collect()
}

/// Returns the sets that it has removed. Those of an unknown volume stay, so that unreadable backups are reported. They cannot be pruned.
fn keep_volume(sets: &mut Vec<BackupSet>, volume: Option<&str>) -> Vec<BackupSet> {
    sets.extract_if(.., |set| set.volume().is_some_and(|own| Some(own) != volume)).collect()
}

fn identify(store: &JobStore) -> Result<String> {
    volume_of(&store.root).with_context(|| format!("cannot identify the volume on {}", escaped(&store.root)))
}

impl Selector<'_> {
    /// The selected sets, sorted by the paths of their VMs. Says what it has left out, where the user may not expect that.
    pub fn select(&self, purpose: Purpose) -> Result<Vec<BackupSet>> {
        let mut sets = self.repository.sets()?;
        let known_volumes = volumes_of(&sets);
        if let Some(name) = self.volume {
            keep_volume(&mut sets, Some(&self.resolve_volume(name, &known_volumes)?));
            sets.retain(|set| !set.is_from_script);
        }
        if let Some(vm) = self.vm {
            if let Some(index) = sets.iter().position(|set| set.directory == self.repository.path.join(vm)) {
                return Ok(vec![sets.swap_remove(index)]);
            }
            if vm.is_absolute() {
                self.keep_absolute_path(&mut sets, vm, purpose)?;
            } else {
                keep_relative_path(&mut sets, vm, purpose)?;
            }
            ensure!(!sets.is_empty(), "there is no backup of {}; {} shows the VMs", escaped(vm), self.list_command());
        }
        match purpose {
            Purpose::List | Purpose::Verify => {}
            Purpose::Restore => self.prefer_originals(&mut sets),
            Purpose::Hold => {
                self.prefer_originals(&mut sets);
                ensure!(self.is_volume_unambiguous(&known_volumes), "the repository has several volumes; specify one with --volume");
            }
            Purpose::Prune => self.keep_prunable(&mut sets, &known_volumes),
        }
        Ok(sets)
    }

    fn is_volume_unambiguous(&self, known_volumes: &BTreeSet<String>) -> bool {
        self.volume.is_some() || self.vm.is_some_and(Path::is_absolute) || known_volumes.len() <= 1
    }

    fn list_command(&self) -> String {
        format!("'luna backup list {}'", paste::path(&self.repository.path))
    }

    fn resolve_volume(&self, name: &Path, known: &BTreeSet<String>) -> Result<String> {
        let prefix = if name.to_string_lossy().contains('/') {
            identify(&JobStore::holding(&std::path::absolute(name)?)?.0)?
        } else {
            name.to_string_lossy().replace('-', "").to_ascii_lowercase()
        };
        let shown = escaped(name);
        ensure!(
            prefix.len() >= MIN_UUID_PREFIX_CHARS,
            "'{shown}' does not identify a volume; specify the path of its mount point, or at least {MIN_UUID_PREFIX_CHARS} characters of its UUID"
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
        let is_below = |set: &BackupSet| Path::new(&set.source).starts_with(&source);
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
        let own_directory = self.repository.set_directory(&volume, &source);
        sets.retain(|set| is_below(set) || set.directory == own_directory);
        let others = keep_volume(sets, Some(&volume));
        let has_own = !sets.is_empty();
        // The replacement of a lost volume has the same mount point, but another UUID. A volume that is mounted here is not lost.
        let mounted = (!has_own && may_use_others).then(|| mounted_volumes().unwrap_or_default());
        let may_be_lost = |other: &str| mounted.as_ref().is_some_and(|mounted| !mounted.contains_key(other));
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
        let has_original =
            |set: &BackupSet| set.volume().is_some_and(|volume| readable.contains(&self.repository.set_directory(volume, &set.source)));
        sets.retain(|set| set.placement != Placement::Copy || !has_original(set));
    }

    fn keep_prunable(&self, sets: &mut Vec<BackupSet>, known_volumes: &BTreeSet<String>) {
        sets.retain(|set| !set.is_from_script || self.vm.is_some());
        let elsewhere: Vec<_> = sets.extract_if(.., |set| set.placement != Placement::Original).collect();
        for directory in elsewhere.iter().map(|set| self.repository.entry_of(set)).collect::<BTreeSet<_>>() {
            progress::notice(format!("skipping the backups in {}; to prune them, specify it as the repository", escaped(directory)));
        }
        if self.is_volume_unambiguous(known_volumes) {
            return;
        }
        let mounted = mounted_volumes().inspect_err(|error| progress::warn(one_line(error)));
        let implied = mounted.ok().and_then(|mounted| implied_volume(volumes_of(sets), known_volumes, &mounted));
        if let Some(volume) = &implied {
            progress::notice(format!("pruning the backups of the volume {}", escaped(volume)));
        }
        for other in volumes_of(&keep_volume(sets, implied.as_deref())).iter().map(escaped) {
            progress::warn(format!("skipping the volume {other}, because the repository has several; to prune it, add --volume {other}"));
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
