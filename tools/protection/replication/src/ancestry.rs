//! Finds a base for an image that has none under its own name: a renamed disk, or a clone of an image that the target already has.
//!
//! Invariant: this only saves work. Whatever cannot be read is skipped, and the receiver may decline the result.

use super::catalog::{Point, complete_point};
use super::connection::Target;
use super::neighbors::{self, Neighbor};
use super::store::Store;
use crate::rules::manifest::Image;
use crate::rules::message::Ancestor;
use anyhow::Result;
use luna_client::snapshots::attribute::path_of;
use luna_client::snapshots::changes::{Changes, Range, data_ranges};
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

/// Examining one more set costs about as much as sending this much data, which limits the search.
const BYTES_PER_SET: u64 = 128 << 10;
/// Every first copy waits for the count of its image's data, so that is soon replaced by the allocated size.
const MAX_COUNT_TIME: Duration = Duration::from_millis(100);
/// The receiver gives up on a sender that stays silent, so the changes of a large image are extrapolated after this time.
const MAX_SEARCH_TIME: Duration = Duration::from_secs(5);

pub(crate) struct Search<'a> {
    new: &'a File,
    size: u64,
    /// What has to be sent with the best candidate so far.
    cost_bytes: u64,
    deadline: Instant,
    pub best: Option<(Ancestor, File)>,
}

/// The data in these ranges, unless it reaches the limit. After the deadline, `estimate` derives it from the sum and the position so far.
fn data_bytes(
    ranges: impl Iterator<Item = Result<Range>>,
    limit: u64,
    deadline: Instant,
    estimate: impl Fn(u64, u64) -> u64,
) -> Option<u64> {
    let mut sum = 0;
    for range in ranges {
        let range = range.ok().filter(|_| sum < limit)?;
        if sum > 0 && Instant::now() >= deadline {
            sum = estimate(sum, range.offset);
            break;
        }
        sum += if range.has_data { range.length } else { 0 };
    }
    (sum < limit).then_some(sum)
}

impl<'a> Search<'a> {
    pub(crate) fn new(image: &Image, new: &'a File) -> Self {
        let begun = Instant::now();
        let allocated = |_, _| new.metadata().map_or(0, |metadata| image.size.min(metadata.blocks() * 512));
        let cost_bytes = data_bytes(data_ranges(new, 0, image.size), u64::MAX, begun + MAX_COUNT_TIME, allocated).unwrap_or(0);
        Self { new, size: image.size, cost_bytes, deadline: begun + MAX_SEARCH_TIME, best: None }
    }

    /// Considers the images of a recovery point, which the target has in `directory`.
    pub(crate) fn try_point(&mut self, store: &Store, point: &Point, directory: &str) {
        let size = self.size;
        let extrapolate = |sum: u64, position: u64| (u128::from(sum) * u128::from(size) / u128::from(position)) as u64;
        for image in &point.manifest.images {
            if let Ok(Some(file)) = point.open(store, &image.name)
                && let Ok(changes) = Changes::between(&path_of(&file), &path_of(self.new), self.size)
                && let Some(cost_bytes) = data_bytes(changes.in_parts(), self.cost_bytes, self.deadline, extrapolate)
            {
                self.cost_bytes = cost_bytes;
                self.best = Some((Ancestor { directory: directory.to_owned(), point: point.id(), image: image.name.clone() }, file));
            }
        }
    }

    /// Considers what the other sets of the volume have delivered to this target volume.
    pub(crate) fn try_other_sets(&mut self, store: &Store, target_volume: &str) {
        if self.cost_bytes < BYTES_PER_SET {
            return;
        }
        for (examined, set) in (1..).zip(neighbors::all(store).filter(|set| set.store.path != store.path)) {
            if let Some((point, target)) = delivered(&set, target_volume) {
                self.try_point(&set.store, &point, &target.directory);
            }
            if examined * BYTES_PER_SET > self.cost_bytes || self.best.is_some() && Instant::now() >= self.deadline {
                return;
            }
        }
    }
}

fn delivered(set: &Neighbor, target_volume: &str) -> Option<(Point, Target)> {
    set.status.target.as_ref().filter(|site| set.is_primary() && site.volume == target_volume)?;
    let point = complete_point(&set.store, set.status.newest.as_ref()?, &set.store.files().ok()?).ok()??;
    Some((point, Target::parse(set.status.peer.as_ref()?).ok()?))
}
