//! Deletes the expired backups of a set, and the exports that no backup needs.
//!
//! Invariants:
//! - Each guest of a set has its own retention. One whose path a later guest has taken is a removed VM like any other.
//! - Counts that are given for the removed guests of one VM never reach its present guest, even if it has no removed ones.

use super::catalog::Catalog;
use super::holds;
use super::inventory::Presence;
use super::long_term::{Counts, Period, union};
use super::manifest::{DAY_MS, Manifest, SavedFile, sequence_of};
use super::owners::Names;
use super::retention::{Retention, with_bases};
use super::set::{self, BackupSet, DAMAGED_SUFFIX, MANIFEST_SUFFIX, Specified};
use anyhow::{Context, Result, bail, ensure};
use luna_client::daemon;
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::held_locks;
use luna_client::local_time::now_ms;
use luna_client::replacement::sync_directory;
use luna_client::{paste, progress};
use luna_inventory::vms::GuestNumber;
use luna_inventory::vms::selection::shown_source;
use serde::Serialize;
use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The settings of `luna backup prune`.
#[derive(Clone, Debug, Default)]
pub struct PruneOptions {
    /// A new retention, which may be shorter.
    pub keep_days: Option<u32>,
    /// Likewise. The periods that it omits keep their counts.
    pub keep_periods: Counts,
    /// The last backups of disks that have left the VM expire like the others.
    pub drops_departed_disks: bool,
    /// A VM that is gone, or that other sets continue, loses its backups once the newest one has expired, apart from those for
    /// the periods that have not expired by the calendar. If a VM is specified, the new counts apply only to its removed guests.
    pub drops_removed_vms: bool,
    /// Only report.
    pub is_dry_run: bool,
}

/// What was deleted.
#[derive(Debug, Default, Serialize)]
pub struct Pruned {
    /// The names of the backups.
    pub deleted: Vec<String>,
    /// The length of the files.
    pub freed_bytes: u64,
}

/// What a pruning does with the backups of one guest.
#[derive(Clone, Copy)]
pub(crate) enum Fate {
    /// They all stay.
    Untouched,
    /// Those stay that the retention or a period keeps.
    Retained(Retention),
    /// Only those stay that a period keeps.
    Expired,
    /// Likewise, and the periods are counted by the calendar, up to this time.
    Removed { now_ms: i64 },
}

/// The weekly, monthly and yearly retention.
#[derive(Clone, Copy)]
pub(crate) struct Periods<'a> {
    pub counts: &'a Counts,
    /// The daily retention, before which they are counted.
    pub days: u32,
}

/// Prunes a set that the selector has returned.
pub fn prune(catalog: &Catalog, selected: &BackupSet, options: &PruneOptions) -> Result<Pruned> {
    if let Specified::ByName(name) = &selected.specified
        && !options.drops_removed_vms
    {
        bail!(refusal_of_name(selected, name));
    }
    let _lock = set::lock(&selected.directory)?;
    let mut set = BackupSet::read(&selected.directory)?;
    // A set that was unreadable when it was selected may turn out to belong to another volume.
    ensure!(set.volume() == selected.volume(), "{} has changed while it was being read; try again", escaped(&set.directory));
    match set.backups.last().map_or(Ok(Vec::new()), |newest| catalog.pending_marks.find(newest)) {
        Ok(exports) => set.damaged.extend(exports),
        Err(error) if daemon::may_be_serving(&error) => return Err(error.context("cannot look on the volume for known damage")),
        Err(error) => progress::warn(format!("cannot look on the volume for known damage: {}", one_line(&error))),
    }
    set.describe_orphans(set.owner()).into_iter().for_each(progress::warn);
    let stored_days = set.backups.last().map_or(u32::MAX, |newest| newest.keep_days);
    let stored_counts = set.long_term_counts()?;
    let mut days = options.keep_days.unwrap_or(stored_days);
    let mut counts = stored_counts.clone();
    counts.extend(&options.keep_periods);
    let has_counts = options.keep_days.is_some() || !options.keep_periods.is_empty();
    let only_removed = match &selected.specified {
        Specified::ByName(word) => Some(removed_guests(catalog, &set, word, options)),
        Specified::ByPath(word) if options.drops_removed_vms && has_counts => Some(removed_guests(catalog, &set, word, options)),
        Specified::ByPath(_) | Specified::InBulk => None,
    };
    let is_selected = |owner| only_removed.as_ref().is_none_or(|removed| removed.contains(&owner));
    let fate_of = |owner| if is_selected(owner) { decide_fate(catalog, &set, owner, days, options) } else { Fate::Untouched };
    let pruned = apply(&set, Periods { counts: &counts, days }, fate_of, options.is_dry_run)?;
    // The stored retention is that of the last guest. It is written last, because a full share has no room for it before.
    let Some(newest) = set.backups.iter().rfind(|backup| !pruned.deleted.contains(&backup.name)) else { return Ok(pruned) };
    if !is_selected(set.owner()) || options.is_dry_run {
        return Ok(pruned);
    }
    if only_removed.is_some() {
        // The next guest at this path would inherit a shorter retention.
        days = days.max(stored_days);
        counts = union(&stored_counts, &counts);
    }
    if newest.keep_days != days {
        set.write(&Manifest { keep_days: days, ..newest.clone() })?;
    }
    if !options.keep_periods.is_empty() {
        set.store_long_term_counts(&counts)?;
    }
    Ok(pruned)
}

fn refusal_of_name(set: &BackupSet, name: &str) -> String {
    let named = set.owners_called(name, Names::Last);
    if !named.is_empty() && !named.contains(&set.owner()) {
        return format!(
            "{} is an earlier guest of {}; to delete its expired backups, add --removed-vms",
            escaped(name),
            escaped(&set.source)
        );
    }
    format!(
        "'luna backup prune' takes a name or an ID only with --removed-vms, which prunes the removed guests; to prune the present guest too, specify {}",
        paste::path(&Path::new(".").join(&set.source))
    )
}

/// The removed ones among the guests of a set that have the name `word`, or among all if none has it. Says which guests it leaves out.
fn removed_guests(catalog: &Catalog, set: &BackupSet, word: &str, options: &PruneOptions) -> BTreeSet<Option<GuestNumber>> {
    let named = set.owners_called(word, Names::Last);
    let mut removed = BTreeSet::new();
    for owner in if named.is_empty() { set.owners() } else { named.clone() } {
        let Some(newest) = set.backups_of(owner).next_back() else { continue };
        let source = shown_source(&set.source);
        if let Some(new_path) = catalog.new_path_of(newest).filter(|_| named.contains(&owner)) {
            let path = paste::path(&Path::new(".").join(&set.source));
            progress::notice(format!("{word} has moved to {new_path}; to prune its backups from before the move, specify {path}"));
        } else if set.is_of_former_guest(newest) || has_ended(catalog, set, newest, options.drops_departed_disks) {
            removed.insert(owner);
        } else {
            let guest = newest.guest_name().map_or_default(|name| format!(" ({name})"));
            progress::notice(format!(
                "the last guest of {source}{guest} does not count as removed, so its backups and its retention stay as they are"
            ));
        }
    }
    removed
}

fn decide_fate(catalog: &Catalog, set: &BackupSet, owner: Option<GuestNumber>, days: u32, options: &PruneOptions) -> Fate {
    let retained = Fate::Retained(Retention { days, keeps_departed_disks: !options.drops_departed_disks });
    let Some(newest) = set.backups_of(owner).next_back() else { return retained };
    let now_ms = now_ms();
    let is_former = set.is_of_former_guest(newest);
    let is_removed = || is_former || has_ended(catalog, set, newest, options.drops_departed_disks);
    if options.drops_removed_vms && (Manifest { keep_days: days, ..newest.clone() }).has_expired_at(now_ms) && is_removed() {
        return Fate::Removed { now_ms };
    }
    // All disks of an earlier guest have left the path.
    let later = set.backups.iter().rev().take_while(|backup| backup.owner != owner).filter(|backup| set.check(backup).is_ok());
    let count_days = || BTreeSet::from_iter(later.map(|backup| backup.time_ms.div_euclid(DAY_MS))).len();
    if options.drops_departed_disks && is_former && count_days() >= days as usize { Fate::Expired } else { retained }
}

/// The names of the backups of one guest that stay for a period. Without a count for it, those stay that are marked.
fn long_term_backups<'a>(set: &'a BackupSet, own: &'a [Manifest], periods: Periods<'_>, fate: Fate) -> BTreeSet<(&'a str, Period)> {
    let mut kept = holds::long_term_marks(set);
    kept.retain(|(name, _)| own.iter().any(|backup| backup.name == *name));
    if matches!(fate, Fate::Untouched) {
        return kept;
    }
    kept.retain(|(_, period)| !periods.counts.contains_key(period));
    for (period, count) in periods.counts {
        let mut backups = period.kept(*count, periods.days, own, |backup| set.check(backup).is_ok());
        if let Fate::Removed { now_ms } = fate {
            backups.retain(|backup| !period.has_expired_at(*count, backup, now_ms));
        }
        kept.extend(backups.into_iter().map(|backup| (backup.name.as_str(), *period)));
    }
    kept
}

/// Whether a set will get no more backups, and other sets have what still exists of its VM.
fn has_ended(catalog: &Catalog, set: &BackupSet, newest: &Manifest, drops_departed_disks: bool) -> bool {
    let presence = catalog.presence(set);
    let continues = |other: &BackupSet, disk: &str| {
        other.backups.last().is_some_and(|later| {
            let is_heir =
                catalog.succeeds(&later.volume, &newest.volume) || later.volume == newest.volume && presence == Presence::Unscheduled;
            is_heir && later.time_ms > newest.time_ms && later.essential_files().any(|file| file.path == disk) && other.check(later).is_ok()
        })
    };
    let has_departed = |old: &&SavedFile| !drops_departed_disks && newest.disks().all(|disk| disk.id != old.id);
    let last_copies = set.backups_of(newest.owner).flat_map(Manifest::disks).filter(has_departed).chain(newest.essential_files());
    let paths: BTreeSet<&str> = last_copies.map(|disk| disk.path.as_str()).collect();
    presence == Presence::Forgotten || !paths.is_empty() && paths.iter().all(|disk| catalog.sets.iter().any(|other| continues(other, disk)))
}

/// The caller has the lock of the set.
pub(crate) fn apply(
    set: &BackupSet,
    periods: Periods<'_>,
    fate_of: impl Fn(Option<GuestNumber>) -> Fate,
    is_dry_run: bool,
) -> Result<Pruned> {
    if set.is_from_script {
        bail!("{} was made by the backup script; delete its chains with rm -r", escaped(&set.directory));
    }
    if let Some(unreadable) = set.unreadable.first() {
        bail!("{unreadable}; nothing is pruned until you repair or delete that file");
    }
    let guests = Vec::from_iter(set.owners().into_iter().map(|owner| (Vec::from_iter(set.backups_of(owner).cloned()), fate_of(owner))));
    let long_term = BTreeSet::from_iter(guests.iter().flat_map(|(own, fate)| long_term_backups(set, own, periods, *fate)));
    if !is_dry_run {
        // A full share has room only after the pruning.
        set.store_owners().unwrap_or_else(|error| progress::warn(one_line(&error)));
        holds::set_long_term_marks(set, &long_term)?;
    }
    let is_long_term = |backup: &Manifest| long_term.iter().any(|(name, _)| *name == backup.name);
    let current_names = LazyCell::new(|| set::names_in(&set.directory).ok());
    let is_held = |backup: &Manifest| current_names.as_ref().is_none_or(|names| holds::among(names, backup).next().is_some());
    let must_stay = |backup: &Manifest| is_long_term(backup) || is_held(backup);
    let mut kept = BTreeSet::new();
    for (own, fate) in &guests {
        kept.extend(match fate {
            Fate::Untouched => with_bases(own, own),
            Fate::Retained(retention) => retention.kept(own, |backup| set.check(backup).is_ok(), must_stay),
            Fate::Expired | Fate::Removed { .. } => with_bases(own, own.iter().filter(|backup| must_stay(backup))),
        });
    }
    delete_all_but(set, &kept, is_dry_run)
}

fn delete_all_but(set: &BackupSet, kept: &BTreeSet<&str>, is_dry_run: bool) -> Result<Pruned> {
    let (staying, expired): (Vec<_>, Vec<_>) = set.backups.iter().partition(|backup| kept.contains(backup.name.as_str()));
    let mut pruned = Pruned::default();
    for backup in expired {
        pruned.freed_bytes += delete(set, &format!("{}{MANIFEST_SUFFIX}", backup.name), is_dry_run)?;
        pruned.deleted.push(backup.name.clone());
    }
    sync_directory(&set.directory)?;
    let needed: BTreeSet<&str> = staying.iter().flat_map(|backup| backup.exports()).map(|export| export.file.as_str()).collect();
    // On a share without locks, later files may belong to a backup in progress.
    let newest = set.backups.last().and_then(|backup| sequence_of(&backup.name));
    let is_emptied = staying.is_empty() && newest.is_some();
    for name in set.names.iter().filter(|name| sequence_of(name).is_some_and(|sequence| is_emptied || Some(sequence) <= newest)) {
        let export = name.trim_suffix(DAMAGED_SUFFIX);
        let is_unused =
            if is_emptied { set.directory.join(name).exists() && !name.ends_with(MANIFEST_SUFFIX) } else { export.ends_with(".qcow2") };
        if is_unused && !needed.contains(export) {
            pruned.freed_bytes += delete(set, name, is_dry_run)?;
        }
    }
    Ok(pruned)
}

fn delete(set: &BackupSet, name: &str, is_dry_run: bool) -> Result<u64> {
    let path = set.directory.join(name);
    // Other sets may still have a template.
    let bytes = path.symlink_metadata().ok().filter(|metadata| metadata.nlink() <= 1).map_or(0, |metadata| metadata.len());
    if !is_dry_run {
        held_locks::require_all()?;
        std::fs::remove_file(&path).with_context(|| format!("cannot delete {}", escaped(&path)))?;
    }
    progress::note_step();
    Ok(bytes)
}
