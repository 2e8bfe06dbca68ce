//! Which of the selected VMs a restore brings back.
//!
//! Invariant: whatever is left out is named, together with the option that would restore it.

use super::destination::Destination;
use crate::catalog::Catalog;
use crate::inventory::Presence;
use crate::manifest::DAY_MS;
use crate::mounted::Mounted;
use crate::selector::Selector;
use crate::set::BackupSet;
use anyhow::{Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::local_time::{DayBound, parse_local};
use luna_client::{daemon, paste, progress};
use luna_inventory::vms::selection::shown_source;
use std::collections::BTreeSet;

const MAX_NAMES_IN_NOTICE: usize = 10;

fn volumes_of(sets: &[BackupSet]) -> BTreeSet<&str> {
    sets.iter().filter_map(BackupSet::volume).collect()
}

/// The volume that the user means without `--volume`, if the sets come from several.
fn implied_volume(catalog: &Catalog, sets: &[BackupSet], destination: &Destination, is_vm_named: bool) -> Option<String> {
    let volumes = volumes_of(sets);
    let latest = catalog.latest_of(&volumes);
    let mounted = Mounted::find().all().ok()?;
    let own = destination.volume.as_ref();
    if let Some(own) = own.filter(|own| catalog.lineage(&own.uuid).iter().any(|volume| volumes.contains(volume))) {
        // A VM may be meant to move here from another volume of this host.
        let is_rival = |other: &&str| mounted.contains_key(*other) && !catalog.lineage(&own.uuid).contains(other);
        return (!is_vm_named || !latest.iter().any(is_rival)).then(|| own.uuid.clone());
    }
    let own_label = daemon::status(&own?.store.root).ok()?.fields.volume.label;
    let only = |matches: &dyn Fn(&str) -> bool| {
        let mut matching = latest.iter().filter(|volume| matches(volume));
        matching.next().filter(|_| matching.next().is_none()).map(|volume| (*volume).to_owned())
    };
    let is_lost = |volume: &str| !mounted.contains_key(volume);
    let has_own_label = |volume: &str| catalog.label(volume) == Some(&own_label);
    only(&has_own_label).or_else(|| only(&|volume| has_own_label(volume) && is_lost(volume))).or_else(|| only(&is_lost))
}

/// Whether the destination is complete, and began its backups only after those of `other` had ended.
fn has_nothing_to_restore_but(catalog: &Catalog, own_sets: &[BackupSet], destination: &Destination, other: &str) -> bool {
    let backups = || own_sets.iter().flat_map(|set| &set.backups);
    let mut newest_disks = own_sets.iter().filter_map(|set| set.backups.last()).flat_map(|newest| newest.disks());
    destination.volume.as_ref().is_some_and(|own| backups().all(|backup| backup.volume == own.uuid))
        && backups().all(|backup| Some(backup.time_ms) > catalog.last_backup_ms(other))
        && newest_disks.all(|disk| destination.path.join(&disk.path).exists())
        && !Mounted::find().answered().contains_key(other)
}

/// Keeps the sets of one volume, and those of its predecessors for the VMs that it has not backed up yet.
pub(super) fn keep_one_volume(selector: &Selector<'_>, sets: &mut Vec<BackupSet>, destination: &Destination) -> Result<()> {
    let catalog = selector.catalog;
    if volumes_of(sets).len() > 1
        && selector.volume.is_none()
        && let Some(volume) = implied_volume(catalog, sets, destination, selector.vm.is_some())
    {
        let lineage = catalog.lineage(&volume);
        let others: Vec<_> = sets.extract_if(.., |set| set.volume().is_some_and(|own| !lineage.contains(&own))).collect();
        for other in catalog.latest_of(&volumes_of(&others)) {
            ensure!(
                selector.vm.is_some() || !has_nothing_to_restore_but(catalog, sets, destination, other),
                "no VM of this volume is missing; to restore the one before it ({}), add --volume {}",
                escaped(catalog.describe(other)),
                escaped(other)
            );
            progress::notice(format!("leaving out another volume ({}); to restore from it, add --volume {other}", catalog.describe(other)));
        }
    }
    let is_outdated =
        |set: &BackupSet| catalog.is_superseded(set, sets) || catalog.has_moved(set, sets) || catalog.is_continued_elsewhere(set, sets);
    *sets = sets.iter().filter(|set| !is_outdated(set)).cloned().collect();
    let latest = catalog.latest_of(&volumes_of(sets));
    let has_namesakes = sets.iter().any(|set| sets.iter().any(|other| other.source == set.source && other.volume() != set.volume()));
    if latest.len() > 1 && has_namesakes {
        let options: Vec<_> = latest.iter().map(|volume| escaped(format!("--volume {volume} ({})", catalog.describe(volume)))).collect();
        bail!("several volumes have a VM with the same path; add {}", options.join(" or "));
    }
    if latest.len() > 1 {
        progress::warn(format!("restoring the VMs of {} volumes; to choose one, add --volume", latest.len()));
    }
    Ok(())
}

/// Fails if another selected set would be restored to the same path.
pub(super) fn require_unambiguous(set: &BackupSet, selected: &[BackupSet]) -> Result<()> {
    if selected.iter().any(|other| other.source == set.source && other.directory != set.directory) {
        bail!("several directories have backups of this VM; to choose this one, specify {} as the VM", paste::path(&set.directory));
    }
    Ok(())
}

/// Leaves out the VMs that no longer existed, unless nothing else is selected.
pub(super) fn drop_removed_vms(catalog: &Catalog, sets: &mut Vec<BackupSet>, destination: &Destination, at: Option<&str>) {
    let at_ms = at.and_then(|at| parse_local(at, DayBound::End)).map(|time| time.as_millisecond());
    let volumes: Vec<String> = volumes_of(sets).into_iter().map(String::from).collect();
    let is_removed = |set: &BackupSet| {
        let Some(newest) = set.backups.last().filter(|newest| at_ms.is_none_or(|at_ms| at_ms > newest.time_ms.saturating_add(DAY_MS)))
        else {
            return false;
        };
        let successors = volumes.iter().filter(|later| catalog.succeeds(later, &newest.volume));
        let was_never_restored = successors.filter_map(|later| catalog.last_backup_ms(later)).any(|time_ms| newest.has_expired_at(time_ms));
        match catalog.presence(set) {
            Presence::Current | Presence::Unscheduled => was_never_restored,
            // On its own volume, this is probably the very VM that has been lost.
            Presence::Removed => destination.volume.as_ref().is_none_or(|own| own.uuid != newest.volume),
            Presence::Forgotten => true,
        }
    };
    if sets.iter().all(is_removed) {
        return;
    }
    let mut names: Vec<String> = sets.extract_if(.., |set| is_removed(set)).map(|set| shown_source(&set.source).to_owned()).collect();
    if names.len() > MAX_NAMES_IN_NOTICE {
        let further = names.split_off(MAX_NAMES_IN_NOTICE).len();
        names.push(format!("and {further} more"));
    }
    if !names.is_empty() {
        progress::warn(format!("leaving out VMs that had been deleted: {}; to restore them too, add --removed-vms", names.join(", ")));
    }
}
