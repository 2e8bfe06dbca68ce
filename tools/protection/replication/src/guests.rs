//! Whose recovery points a set has. After an ID or a path was reused, they belong to several guests.

use super::catalog::{Point, snapshot_name};
use super::store::Store;
use luna_guests::owners::{Kind, Sighting, owners_of, sighting_in};
use luna_guests::recovery::read_head;
use luna_inventory::vm_files::FileId;
use luna_inventory::vms::GuestNumber;
use luna_inventory::vms::description::{Description, is_description};
use std::collections::BTreeMap;
use std::path::Path;

const MAX_DESCRIPTION_BYTES: u64 = 1 << 20;

/// One of the guests of a set.
#[derive(Default)]
pub(crate) struct ReplicatedGuest {
    /// Its complete recovery points, oldest first.
    pub points: Vec<Point>,
    /// The description in the last of them.
    pub description: Option<Description>,
}

impl ReplicatedGuest {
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

fn images_of(point: &Point) -> Vec<FileId> {
    point.manifest.disks().filter_map(|disk| disk.id).collect()
}

/// What a recovery point says about its guest, in case it has no number.
fn sighting_of(store: &Store, point: &Point, description: Option<&Description>) -> Sighting {
    let defined = description.and_then(|guest| {
        let definition = point.manifest.image_at(&guest.definition.to_string_lossy())?;
        let content = read_head(&store.path.join(snapshot_name(&definition.name, point.name())), MAX_DESCRIPTION_BYTES).ok()?;
        sighting_in(&guest.definition, &content)
    });
    Sighting { images: images_of(point), ..defined.unwrap_or(Sighting { kind: Kind::Directory, ..Sighting::default() }) }
}

/// The guest of the newest recovery point comes last.
pub(crate) fn guests_of(store: &Store, points: &[Point]) -> Vec<ReplicatedGuest> {
    let complete: Vec<Point> = points.iter().filter(|point| point.is_complete).cloned().collect();
    // The recovery points with the same images have the same guest, so only the last of them is read.
    let has_same_images =
        |one: &Point, next: &Point| one.manifest.primary.volume == next.manifest.primary.volume && images_of(one) == images_of(next);
    let runs: Vec<&[Point]> = complete.chunk_by(has_same_images).collect();
    let last_points = || runs.iter().map(|run| &run[run.len() - 1]);
    let descriptions = Vec::from_iter(last_points().map(|point| description_in(&store.path, point)));
    let sightings = Vec::from_iter(last_points().zip(&descriptions).map(|(point, guest)| sighting_of(store, point, guest.as_ref())));
    let stored = descriptions.iter().map(|guest| guest.as_ref().and_then(|guest| guest.owner));
    let numbers = owners_of(&Vec::from_iter(stored.zip(&sightings)));
    let mut by_number = BTreeMap::<GuestNumber, ReplicatedGuest>::new();
    for ((run, description), number) in runs.iter().zip(descriptions).zip(numbers) {
        let guest = by_number.entry(number).or_default();
        guest.points.extend_from_slice(run);
        guest.description = description;
    }
    let mut guests: Vec<ReplicatedGuest> = by_number.into_values().collect();
    guests.sort_by_key(|guest| guest.points.last().map(|point| point.manifest.order()));
    guests
}
