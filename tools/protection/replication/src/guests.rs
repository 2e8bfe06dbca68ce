//! Whose recovery points a set has. After an ID or a path was reused, they belong to several guests.

use super::catalog::{Point, snapshot_name};
use super::store::Store;
use luna_client::vms::description::{Description, is_description};
use luna_client::vms::owner::{Owner, series_of};
use luna_guests::owner_in;
use luna_guests::recovery::read_head;
use std::collections::BTreeMap;
use std::path::Path;

const MAX_DESCRIPTION_BYTES: u64 = 1 << 20;

/// One of the guests of a set.
#[derive(Default)]
pub(crate) struct Guest {
    pub owner: Owner,
    /// Its complete recovery points, oldest first.
    pub points: Vec<Point>,
    /// The description in the last of them.
    pub description: Option<Description>,
}

impl Guest {
    pub(crate) fn is_called(&self, word: &Path) -> bool {
        self.description.iter().flat_map(|guest| &guest.names).any(|name| Path::new(name) == word)
    }

    pub(crate) fn has(&self, point: &Point) -> bool {
        self.points.iter().any(|own| own.name() == point.name())
    }
}

/// The description in a recovery point of the set in `directory`, if it has exactly one.
pub(crate) fn description_in(directory: &Path, point: &Point) -> Option<Description> {
    let descriptions: Vec<_> = point.manifest.images.iter().filter(|image| is_description(image.path.as_ref())).collect();
    let [image] = descriptions[..] else { return None };
    serde_json::from_slice(&read_head(&directory.join(snapshot_name(&image.name, point.name())), MAX_DESCRIPTION_BYTES).ok()?).ok()
}

/// A recovery point without its definition says only which images it has.
fn images_of(point: &Point) -> Owner {
    Owner::default().with_images(&point.manifest.primary.volume, point.manifest.disks().filter_map(|disk| disk.id))
}

fn owner_of(store: &Store, point: &Point) -> Owner {
    let mut owner = images_of(point);
    if let Some(guest) = description_in(&store.path, point)
        && let Some(definition) = point.manifest.image_at(&guest.definition.to_string_lossy())
    {
        owner.absorb(&owner_in(&guest.definition, &store.path.join(snapshot_name(&definition.name, point.name()))));
    }
    owner
}

/// The guest of the newest recovery point comes last.
pub(crate) fn guests_of(store: &Store, points: &[Point]) -> Vec<Guest> {
    let complete: Vec<Point> = points.iter().filter(|point| point.is_complete).cloned().collect();
    // The recovery points with the same images have the same guest, so only the first and the last of them are read.
    let runs: Vec<&[Point]> = complete.chunk_by(|one, next| images_of(one) == images_of(next)).collect();
    let owner_of_run = |run: &&[Point]| {
        let mut owner = owner_of(store, &run[0]);
        owner.absorb(&owner_of(store, &run[run.len() - 1]));
        owner
    };
    let mut by_number = BTreeMap::<usize, Guest>::new();
    for (run, series) in runs.iter().zip(series_of(runs.iter().map(owner_of_run))) {
        let guest = by_number.entry(series.number).or_default();
        guest.owner = Owner::clone(&series.owner);
        guest.points.extend_from_slice(run);
        guest.description = description_in(&store.path, &run[run.len() - 1]);
    }
    let mut guests: Vec<Guest> = by_number.into_values().collect();
    guests.sort_by_key(|guest| guest.points.last().map(|point| point.manifest.order()));
    guests
}
