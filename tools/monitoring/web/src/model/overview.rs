//! The first view: is everything fine, which VM causes the load, what fills the volume, and what has happened.

use super::events::{Entry, timeline};
use super::images::{Row, all_rows};
use super::protection::Tally;
use super::query::Column;
use super::topology::Topology;
use crate::history::{Chart, Load};
use crate::inventory::Inventory;
use crate::observations::{Freshness, Observations};
use luna_control::status::Space;
use luna_ha::report::{Vm, VmState};
use serde::Serialize;
use std::cmp::{Ordering, Reverse};
use std::time::Instant;

const LISTED_ROWS: usize = 5;
const MAX_NOTABLE_VMS: usize = 20;
/// Trouble of this age goes before newer routine events, so that the night's failure is still there in the morning.
const RECENT_TROUBLE_MS: u64 = 24 * 3600 * 1000;

/// Used, snapshots and free add up to the total.
#[derive(Serialize)]
pub(crate) struct Capacity {
    pub total_bytes: u64,
    /// Everything but the space that only snapshots hold.
    pub used_bytes: u64,
    /// `None` before the first scan, like `provisioned_bytes`.
    pub snapshot_bytes: Option<u64>,
    pub free_bytes: u64,
    /// The part of the free space that holds deleted images for `luna undelete`.
    pub retained_bytes: u64,
    /// The sum of the sizes that guests see.
    pub provisioned_bytes: Option<u64>,
    /// At least this much of the used space is in small files and metadata.
    pub other_bytes: Option<u64>,
}

impl Capacity {
    fn new(space: &Space, inventory: &Inventory, scanned: Option<&[Row<'_>]>) -> Self {
        let Space { total_bytes, free_bytes, retained_bytes, .. } = *space;
        let allocated = total_bytes.saturating_sub(free_bytes);
        let sum = |bytes: fn(&Row<'_>) -> u64| scanned.map(|rows| rows.iter().map(bytes).fold(0, u64::saturating_add));
        let is_counted = scanned.into_iter().flatten().all(|row| row.image.snapshots == 0 || row.image.snapshots_reclaimable.is_some());
        let snapshot_bytes =
            sum(|row| row.image.snapshots_reclaimable.unwrap_or(0)).filter(|_| is_counted).map(|bytes| bytes.min(allocated));
        let provisioned_bytes = sum(|row| if row.image.is_snapshot { 0 } else { row.image.size });
        let listed_bytes = if is_counted { sum(|row| row.image.total_bytes()) } else { None };
        Self {
            total_bytes,
            used_bytes: allocated - snapshot_bytes.unwrap_or(0),
            snapshot_bytes,
            free_bytes,
            retained_bytes,
            provisioned_bytes,
            // What has been allocated since the scan may be a new image.
            other_bytes: listed_bytes.map(|listed| allocated.saturating_sub(listed).min(inventory.other_bytes())),
        }
    }
}

#[derive(Serialize)]
pub(crate) struct HighAvailability<'a> {
    pub freshness: Freshness,
    pub needs_attention: bool,
    pub summary: String,
    pub reserve: String,
    /// Those that are down, then those that were recently restarted, then those that are not covered.
    pub notable_vms: Vec<&'a Vm>,
}

impl<'a> HighAvailability<'a> {
    fn new(seen: &'a Observations, now_ms: i64) -> Option<Self> {
        let report = Some(&seen.protection.value.ha.report).filter(|report| report.is_enabled)?;
        let is_restarted = |vm: &Vm| vm.restarted_ms.is_some_and(|time_ms| time_ms.abs_diff(now_ms) < RECENT_TROUBLE_MS);
        let is_notable = |vm: &&Vm| is_restarted(vm) || !matches!(vm.state, VmState::Running | VmState::Stopped);
        let mut notable_vms: Vec<&Vm> = report.vms.iter().filter(is_notable).collect();
        notable_vms.sort_by_key(|vm| (!vm.state.needs_attention(), Reverse(vm.restarted_ms)));
        notable_vms.truncate(MAX_NOTABLE_VMS);
        let freshness = seen.protection.freshness(seen.volume_obstacle());
        Some(Self {
            freshness,
            needs_attention: report.needs_attention(),
            summary: report.summary(),
            reserve: report.reserve(),
            notable_vms,
        })
    }
}

#[derive(Serialize)]
pub(crate) struct Overview<'a> {
    pub topology: Topology<'a>,
    pub capacity: Option<Capacity>,
    /// `None` while it is unknown.
    pub load: Option<Load>,
    pub chart: Chart,
    pub images_freshness: Freshness,
    pub busiest: Vec<Row<'a>>,
    pub largest: Vec<Row<'a>>,
    pub events_freshness: Freshness,
    pub events: Vec<Entry<'a>>,
    pub protection: Tally,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ha: Option<HighAvailability<'a>>,
}

impl<'a> Overview<'a> {
    pub(crate) fn new(seen: &'a Observations, now_ms: i64) -> Self {
        let rows = all_rows(seen);
        let images_freshness = seen.inventory.freshness(seen.volume_obstacle());
        let scanned = images_freshness.age_seconds.map(|_| &rows[..]);
        let active = rows.iter().filter(|row| row.rate().is_some_and(|rate| rate.iops > 0.0));
        Self {
            topology: Topology::new(seen),
            capacity: seen.status().space.as_ref().map(|space| Capacity::new(space, &seen.inventory.value, scanned)),
            load: seen.traffic().map(Load::of),
            chart: seen.history.of_volume(Instant::now()),
            busiest: greatest(active.collect(), |one, other| one.compare(other, Column::Iops)),
            largest: greatest(rows.iter().filter(|row| row.image.total_bytes() > 0).collect(), |one, other| {
                one.compare(other, Column::Total)
            }),
            images_freshness,
            events_freshness: seen.events.freshness(seen.lun_obstacle()),
            events: notable_events(seen, now_ms.cast_unsigned()),
            protection: Tally::new(seen),
            ha: HighAvailability::new(seen, now_ms),
        }
    }
}

fn greatest<'a>(mut rows: Vec<&Row<'a>>, compare: impl Fn(&Row<'a>, &Row<'a>) -> Ordering) -> Vec<Row<'a>> {
    rows.sort_by(|one, other| compare(other, one));
    rows.into_iter().take(LISTED_ROWS).cloned().collect()
}

fn notable_events(seen: &Observations, now_ms: u64) -> Vec<Entry<'_>> {
    let mut entries = timeline(seen);
    entries.sort_by_key(|entry| !(entry.is_trouble && entry.time_ms.is_some_and(|ms| now_ms.saturating_sub(ms) < RECENT_TROUBLE_MS)));
    entries.truncate(LISTED_ROWS);
    entries.sort_by_key(|entry| Reverse(entry.record));
    entries
}
