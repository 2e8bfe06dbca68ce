//! Which backup of a VM is used.
//!
//! The history of a VM can begin in other sets: on the volume that its own has replaced, or in the set of a directory that once counted as
//! a single VM.

use super::marks::Marks;
use crate::catalog::Catalog;
use crate::inventory::Presence;
use crate::manifest::{Manifest, SavedFile, sequence_of};
use crate::set::{BackupSet, Placement};
use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::local_time::{DayBound, from_unix_ms, is_in_future, is_latest, now_ms, parse_local};
use luna_client::progress;
use luna_inventory::jobs::JobStore;
use luna_inventory::vm_files::{Role, Usage};
use luna_inventory::vms::GuestNumber;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// One backup, reduced to the files that are wanted.
#[derive(Debug)]
pub struct Choice {
    /// Where it is stored.
    pub set: BackupSet,
    /// What it holds.
    pub backup: Manifest,
}

/// Eight digits are a date.
fn number_in(at: &str) -> Option<u64> {
    at.parse().ok().filter(|_| at.len() < "20261227".len())
}

fn is_named_by(backup: &Manifest, at: &str) -> bool {
    backup.name == at || number_in(at).is_some_and(|number| sequence_of(&backup.name) == Some(number))
}

/// The newest backup, the one with the name or the number `at`, or the last one up to that time.
pub fn choose<'a>(set: &'a BackupSet, at: Option<&str>) -> Result<&'a Manifest> {
    let Some(at) = at.filter(|at| !is_latest(at)) else {
        if let Some(unreadable) = set.unreadable.last().filter(|_| set.is_newest_unreadable()) {
            bail!("{unreadable}; that may be the newest backup, so choose one with --at");
        }
        return set.backups.last().context("there is no backup");
    };
    if let Some(named) = set.backups.iter().find(|backup| is_named_by(backup, at)) {
        return Ok(named);
    }
    let limit = parse_local(at, DayBound::End)
        .with_context(|| format!("'{}' is neither a backup nor a time such as '2026-12-27 11:30'", escaped(at)))?;
    let is_earlier = |backup: &Manifest| backup.time_ms / 1000 <= limit.as_second();
    // A backup that a wrong clock has dated into the future can stay for years, and must not hide those that follow it.
    let backups = Vec::from_iter(set.backups.iter().filter(|backup| is_earlier(backup) || !is_in_future(backup.time_ms, now_ms())));
    let count = backups.iter().take_while(|backup| is_earlier(backup)).count();
    let earlier = backups[..count].last().copied();
    let is_better_match = |other: &Manifest| is_earlier(other) && earlier.is_none_or(|earlier| earlier.time_ms < other.time_ms);
    if let Some(other) = backups[count..].iter().rfind(|other| is_better_match(other)) {
        bail!("the clock was wrong for {} or for {}; give --at the name of a backup instead of a time", backups[count].name, other.name);
    }
    let oldest = set.backups.first().and_then(|oldest| from_unix_ms(oldest.time_ms)).unwrap_or_default();
    earlier.with_context(|| {
        format!("there is no backup from before {}; the oldest is from {oldest}", from_unix_ms(limit.as_millisecond()).unwrap_or_default())
    })
}

/// The set in the earlier history of a VM in which `at` finds a backup, unless its own set has a better one.
fn earlier_holder(catalog: &Catalog, set: &BackupSet, at: &str) -> Option<BackupSet> {
    if set.backups.iter().any(|backup| backup.name == at) {
        return None;
    }
    let limit = parse_local(at, DayBound::End).map(|time| time.as_second());
    let is_found = |backup: &&Manifest| backup.name == at || Some(backup.time_ms / 1000) <= limit;
    let own_ms = set.backups.iter().rfind(is_found).map(|backup| backup.time_ms);
    // A guest may have been elsewhere at that time, while it or another one had backups here before.
    let is_better = |backup: &Manifest| own_ms.is_none() || backup.owner == set.owner() && Some(backup.time_ms) > own_ms;
    catalog.earlier_history(set).into_iter().find(|earlier| earlier.backups.iter().rfind(is_found).is_some_and(is_better))
}

/// The last name of a guest, after a space. It is empty for a VM without a definition.
fn name_in_parentheses(set: &BackupSet, owner: Option<GuestNumber>) -> String {
    set.backups_of(owner).filter_map(Manifest::guest_name).next_back().map_or_default(|name| format!(" ({name})"))
}

impl Choice {
    /// Like [`choose`], but it also looks at the earlier history of the VM.
    pub fn find(catalog: &Catalog, set: &BackupSet, at: Option<&str>) -> Result<Self> {
        // Each set counts its backups from 1.
        let name_or_time = at.filter(|at| !is_latest(at) && number_in(at).is_none());
        let holder = name_or_time.and_then(|at| earlier_holder(catalog, set, at)).unwrap_or_else(|| set.clone());
        let backup = choose(&holder, at)?.clone();
        // The number of a VM without a definition holds only within its set.
        let is_comparable =
            holder.directory == set.directory || backup.sighting.is_defined() && set.backups.iter().any(|own| own.sighting.is_defined());
        if is_comparable && set.is_of_former_guest(&backup) {
            let first_ms = set.backups_of(set.owner()).next().map(|first| first.time_ms);
            progress::warn(format!(
                "the backup {} is of an earlier guest{}; another guest{} has had the path {} since its first backup at {}",
                backup.name,
                name_in_parentheses(&holder, backup.owner),
                name_in_parentheses(set, set.owner()),
                set.source,
                first_ms.and_then(from_unix_ms).unwrap_or_default()
            ));
        }
        Ok(Self { set: holder, backup })
    }

    /// Other VMs may be reading such a medium, so it is replaced only if it is restored by itself.
    fn without_present_shared_media(mut self, into: &Path) -> Self {
        for (path, usage) in self.backup.media.iter().filter(|(path, _)| **path != self.set.source && into.join(path).is_file()) {
            let guests = || luna_inventory::vms::Catalog::stored(&JobStore { root: into.to_owned() }).unwrap_or_default();
            let has_other_user =
                || guests().iter().any(|guest| guest.source != Path::new(&self.set.source) && guest.has_medium(path.as_ref()));
            if *usage == Usage::Shared || has_other_user() {
                for _ in self.backup.files.extract_if(.., |file| file.role == Role::Other && file.path == *path) {
                    progress::notice(format!("the medium {path} is shared, so it stays as it is; to replace it, restore it by itself"));
                }
            }
        }
        self
    }

    /// Only the name of another backup overrides the choice of an interrupted restore.
    pub(super) fn find_or_resume(catalog: &Catalog, set: &BackupSet, at: Option<&str>, into: &Path) -> Result<Self> {
        let asked = Self::find(catalog, set, at);
        let is_named = asked.as_ref().is_ok_and(|asked| at.is_some_and(|at| is_named_by(&asked.backup, at)));
        let Some(name) = Marks { set, into }.unfinished().filter(|_| !is_named) else {
            return asked.inspect(|asked| asked.point_to_departed_disks(catalog)).map(|asked| asked.without_present_shared_media(into));
        };
        let shown = escaped(&name);
        let begun = Self::find(catalog, set, Some(&name)).ok();
        let begun = begun
            .with_context(|| format!("a restore of {shown} has begun, but that backup is not here; give --at the name of another one"))?;
        if at.is_some() {
            let chosen = asked?.backup.name;
            ensure!(chosen == name, "a restore of {shown} has begun, but --at now means {chosen}; give --at one of these names");
        }
        progress::notice(format!("continuing the interrupted restore of the backup {name}"));
        Ok(begun.without_present_shared_media(into))
    }

    /// A disk may have been lost some nights before anybody noticed.
    fn point_to_departed_disks(&self, catalog: &Catalog) {
        let other_vms = || catalog.sets.iter().filter(|other| other.source != self.backup.source && other.volume() == self.set.volume());
        let has_moved = |disk: &SavedFile, since: &Manifest| {
            let later = other_vms().filter_map(|other| other.backups.last()).filter(|newest| newest.time_ms > since.time_ms);
            later.flat_map(Manifest::disks).any(|other| other.path == disk.path || other.id == disk.id)
        };
        let mut paths: BTreeSet<_> = self.backup.files.iter().map(|file| &file.path).collect();
        let mut ids: BTreeSet<_> = self.backup.files.iter().map(|file| file.id).collect();
        let is_own = |backup: &&Manifest| backup.owner == self.backup.owner;
        for earlier in self.set.backups.iter().rev().skip_while(|backup| backup.name != self.backup.name).filter(is_own) {
            for disk in
                earlier.disks().filter(|disk| paths.insert(&disk.path) & ids.insert(disk.id)).filter(|disk| !has_moved(disk, earlier))
            {
                progress::notice(format!("{} is not in this backup; if the VM needs it, use --at {}", disk.path, earlier.name));
            }
        }
    }
}

/// Removes from a discontinued set the files of which other VMs have later backups. If no disk remains, the set is left out.
pub(super) fn drop_superseded_files(catalog: &Catalog, choices: &mut Vec<Choice>, at: Option<&str>) {
    let volumes: BTreeSet<&str> = choices.iter().filter_map(|choice| choice.set.volume()).collect();
    let mut last_copies = BTreeMap::<&str, &Manifest>::new();
    let is_related = |set: &&BackupSet| set.placement == Placement::Original && set.volume().is_some_and(|volume| volumes.contains(volume));
    for backup in catalog.sets.iter().filter(is_related).filter_map(|set| choose(set, at).ok()) {
        for file in backup.files.iter().filter(|file| file.role != Role::Dependency && !backup.media.contains_key(&file.path)) {
            let last = last_copies.entry(&file.path).or_insert(backup);
            *last = std::cmp::max_by_key(*last, backup, |backup| backup.time_ms);
        }
    }
    choices.retain_mut(|Choice { set, backup }| {
        let has_ended = catalog.presence(set) == Presence::Unscheduled;
        let supersedes = |later: &&Manifest| {
            let is_regrouped = backup.names.is_empty() && !later.names.is_empty();
            later.time_ms > backup.time_ms && later.source != set.source && (has_ended || is_regrouped)
        };
        let count = backup.files.len();
        backup.files.retain(|file| file.role == Role::Dependency || !last_copies.get(file.path.as_str()).is_some_and(supersedes));
        backup.files.len() == count || backup.disks().next().is_some()
    });
    drop_repeated_media(choices);
}

/// The backups of several VMs may have different states of one medium. Only one of them restores it.
fn drop_repeated_media(choices: &mut [Choice]) {
    let mut taken = BTreeSet::new();
    for Choice { backup, .. } in choices.iter() {
        taken.extend(backup.files.iter().filter(|file| !backup.media.contains_key(&file.path)).map(|file| file.path.clone()));
    }
    let mut backups = Vec::from_iter(choices.iter_mut().map(|choice| &mut choice.backup));
    backups.sort_by_key(|backup| backup.time_ms);
    for Manifest { files, media, .. } in backups.into_iter().rev() {
        files.retain(|file| !media.contains_key(&file.path) || taken.insert(file.path.clone()));
    }
}
