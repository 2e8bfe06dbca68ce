//! The images: the inventory, joined with what the hosts do now.

use super::family::Family;
use super::query::{Column, Paged, Query};
use crate::history::{Chart, Load, Rate};
use crate::inventory::Image;
use crate::observations::{Freshness, Observations};
use luna_client::escape::escaped;
use luna_control::disks::OpenDisk;
use serde::Serialize;
use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::time::Instant;

#[derive(Clone, Serialize)]
pub(crate) struct Row<'a> {
    #[serde(flatten)]
    pub image: Cow<'a, Image>,
    /// If not, its snapshots, its exclusive space and its limits are unknown.
    pub is_scanned: bool,
    /// The hosts that have it open.
    pub hosts: Vec<String>,
    /// `None` if no host reports it as open.
    pub load: Option<Load>,
    /// `None` if it is not open, or its host has not reported its devices yet.
    pub attached: Option<bool>,
    pub requests_per_mib: Option<f64>,
}

impl<'a> Row<'a> {
    fn new(seen: &Observations, mut image: Cow<'a, Image>, uses: &[OpenDisk]) -> Self {
        // The writer's figures are newer than the last scan.
        if let Some(OpenDisk { size: Some(size), allocated: Some(used), .. }) = uses.iter().find(|disk| disk.writers > 0) {
            image.to_mut().size = *size;
            image.to_mut().used = *used;
        }
        Self {
            is_scanned: seen.inventory.value.images.contains_key(&image.inode),
            hosts: uses.iter().filter_map(|disk| seen.status().member(disk.slot)).map(|host| escaped(&host.name)).collect(),
            load: (!uses.is_empty()).then(|| Load::of(uses)),
            attached: uses.iter().filter_map(|disk| disk.attached).max(),
            requests_per_mib: seen.fragmentation.value.get(&image.inode).copied(),
            image,
        }
    }

    pub(crate) fn rate(&self) -> Option<Rate> {
        self.load.map(Load::total)
    }

    pub(crate) fn compare(&self, other: &Self, column: Column) -> Ordering {
        let by = |figure: fn(&Self) -> Option<f64>| figure(self).partial_cmp(&figure(other)).unwrap_or(Ordering::Equal);
        match column {
            Column::Name => self.image.file.cmp(&other.image.file),
            Column::Host => (self.hosts.is_empty(), &self.hosts).cmp(&(other.hosts.is_empty(), &other.hosts)),
            Column::Iops => by(|row| Some(row.rate()?.iops.into())),
            Column::Throughput => by(|row| Some(row.rate()?.bytes_per_s.into())),
            Column::Latency => by(|row| Some(row.rate()?.latency_us.into())),
            Column::Size => self.image.size.cmp(&other.image.size),
            Column::Used => self.image.used.cmp(&other.image.used),
            Column::Snapshots => self.image.snapshots_reclaimable.cmp(&other.image.snapshots_reclaimable),
            Column::Limit => (self.image.limit_iops, self.image.limit_mibs).cmp(&(other.image.limit_iops, other.image.limit_mibs)),
            Column::Attached => self.attached.cmp(&other.attached),
            Column::Fragmentation => by(|row| row.requests_per_mib),
        }
    }
}

/// All images, and whatever else is open: images that are newer than the last scan, and snapshots that are being read.
pub(super) fn all_rows(seen: &Observations) -> Vec<Row<'_>> {
    let inventory = &seen.inventory.value;
    let by_image = seen.traffic().unwrap_or_default().chunk_by(|one, next| one.inode == next.inode);
    let mut open: BTreeMap<u64, &[OpenDisk]> = by_image.map(|uses| (uses[0].inode, uses)).collect();
    let scanned =
        inventory.images.values().map(|image| Row::new(seen, Cow::Borrowed(image), open.remove(&image.inode).unwrap_or_default()));
    let mut rows: Vec<Row<'_>> = scanned.collect();
    for (inode, uses) in open {
        let snapshot = inventory.snapshots.get(&inode);
        let file = snapshot.map(|snapshot| snapshot.file.clone()).or_else(|| uses.iter().find_map(|disk| disk.file.as_ref()).map(escaped));
        let image = Image {
            inode,
            file: file.unwrap_or_else(|| format!("inode {inode}")),
            is_snapshot: snapshot.is_some(),
            size: uses[0].size.unwrap_or(0),
            used: uses[0].allocated.unwrap_or(0),
            exclusive: Some(0),
            snapshots_reclaimable: Some(0),
            ..Image::default()
        };
        rows.push(Row::new(seen, Cow::Owned(image), uses));
    }
    rows
}

#[derive(Serialize)]
pub(crate) struct Images<'a> {
    pub freshness: Freshness,
    pub images: Paged<Row<'a>>,
}

impl<'a> Images<'a> {
    pub(crate) fn new(seen: &'a Observations, query: &Query) -> Self {
        let mut rows = all_rows(seen);
        let column = query.column();
        let is_ascending = query.is_ascending();
        rows.sort_unstable_by(|one, other| {
            let order = if is_ascending { one.compare(other, column) } else { other.compare(one, column) };
            order.then_with(|| one.compare(other, Column::Name))
        });
        let images = query
            .select(rows, |row| format!("{} {} {}", row.image.file, row.hosts.join(" "), row.image.claim.as_deref().unwrap_or_default()));
        Self { freshness: seen.inventory.freshness(seen.volume_obstacle()), images }
    }
}

#[derive(Serialize)]
pub(crate) struct ImageDetails<'a> {
    pub freshness: Freshness,
    /// `None` if there is no such image.
    pub image: Option<Row<'a>>,
    pub chart: Chart,
    pub family: Family<'a>,
}

impl<'a> ImageDetails<'a> {
    pub(crate) fn new(seen: &'a Observations, inode: u64) -> Self {
        Self {
            freshness: seen.inventory.freshness(seen.volume_obstacle()),
            image: all_rows(seen).into_iter().find(|row| row.image.inode == inode),
            chart: seen.history.of_image(Instant::now(), inode),
            family: Family::of(&seen.inventory.value, inode),
        }
    }
}
