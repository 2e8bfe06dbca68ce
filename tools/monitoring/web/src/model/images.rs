//! The images: the inventory, joined with what the hosts do now.

use super::family::Family;
use super::query::{Column, Paged, Query};
use crate::history::{Chart, Load, Rate, generation_of};
use crate::inventory::{Image, Snapshot, may_be_same};
use crate::observations::{Freshness, Observations};
use luna_client::escape::escaped;
use luna_client::snapshots::names::image_of;
use luna_control::disks::OpenDisk;
use serde::Serialize;
use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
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
        if image.generation.is_none() && !uses.is_empty() {
            image.to_mut().generation = generation_of(uses);
        }
        let scanned = seen.inventory.value.images.get(&image.inode);
        let layout = seen.fragmentation.value.get(&image.inode).filter(|layout| may_be_same(layout.generation, image.generation));
        Self {
            is_scanned: scanned.is_some_and(|scanned| may_be_same(scanned.generation, image.generation)),
            hosts: uses.iter().filter_map(|disk| seen.status().member(disk.slot)).map(|host| escaped(&host.name)).collect(),
            load: (!uses.is_empty()).then(|| Load::of(uses)),
            attached: uses.iter().filter_map(|disk| disk.attached).max(),
            requests_per_mib: layout.map(|layout| layout.requests_per_mib),
            image,
        }
    }

    pub(crate) fn rate(&self) -> Option<Rate> {
        self.load.map(Load::total)
    }

    pub(crate) fn compare(&self, other: &Self, column: Column) -> Ordering {
        let by = |figure: fn(&Self) -> Option<f64>| figure(self).partial_cmp(&figure(other)).unwrap_or(Ordering::Equal);
        match column {
            Column::Name => super::query::natural_order(&self.image.file, &other.image.file),
            Column::Host => (self.hosts.is_empty(), &self.hosts).cmp(&(other.hosts.is_empty(), &other.hosts)),
            Column::Iops => by(|row| Some(row.rate()?.iops.into())),
            Column::Throughput => by(|row| Some(row.rate()?.bytes_per_s.into())),
            Column::Latency => by(|row| Some(row.rate()?.latency_us.into())),
            Column::Size => self.image.size.cmp(&other.image.size),
            Column::Used => self.image.used.cmp(&other.image.used),
            Column::Snapshots => self.image.snapshots_reclaimable.cmp(&other.image.snapshots_reclaimable),
            Column::Total => self.image.total_bytes().cmp(&other.image.total_bytes()),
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
    let mut rows = Vec::new();
    for image in inventory.images.values() {
        // An image that was deleted since the scan may have passed its inode number on.
        if open.get(&image.inode).is_none_or(|uses| may_be_same(generation_of(uses), image.generation)) {
            rows.push(Row::new(seen, Cow::Borrowed(image), open.remove(&image.inode).unwrap_or_default()));
        }
    }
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
        let mut snapshot_names = BTreeMap::<PathBuf, Vec<&str>>::new();
        if !query.search.is_empty() {
            for Snapshot { file, .. } in seen.inventory.value.snapshots.values() {
                snapshot_names.entry(image_of(Path::new(&**file)).unwrap_or_default()).or_default().push(file);
            }
        }
        let images = query.select(rows, |Row { image, hosts, .. }| {
            let snapshots = snapshot_names.get(Path::new(&*image.file)).map_or_default(|names| names.join(" "));
            format!("{} {} {} {snapshots}", image.file, hosts.join(" "), image.claim.as_deref().unwrap_or_default())
        });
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
    /// Without a `generation`, it shows whichever image has the inode number now.
    pub(crate) fn new(seen: &'a Observations, inode: u64, generation: Option<u64>) -> Self {
        let image = all_rows(seen).into_iter().find(|row| row.image.inode == inode && may_be_same(row.image.generation, generation));
        let is_outdated = image.as_ref().is_none_or(|row| !row.is_scanned && !row.image.is_snapshot);
        Self {
            freshness: seen.inventory.freshness(seen.volume_obstacle()),
            chart: seen.history.of_image(Instant::now(), inode, image.as_ref().map_or(generation, |row| row.image.generation)),
            family: if is_outdated { Family::default() } else { Family::of(&seen.inventory.value, inode) },
            image,
        }
    }
}
