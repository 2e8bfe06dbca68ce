//! Names the snapshots of deleted images. They never expire, and no job looks at them once their VM is forgotten.

use super::survey::Survey;
use luna_client::paste;
use luna_client::size::human;
use luna_client::snapshots::attribute::is_snapshot;
use luna_client::snapshots::hidden;
use luna_inventory::disks::{SpaceReader, reclaimable_bytes};
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

const MAX_NAMED_IMAGES: usize = 10;

/// Takes the snapshots of each image. Their deletion frees less than they hold while a clone or the image itself, which may still be open
/// or waiting to be freed, has the same blocks.
fn space_of(spaces: &SpaceReader, images: &[&Vec<PathBuf>]) -> String {
    let allocated = |file: &PathBuf| file.symlink_metadata().map_or(0, |about| about.blocks() * 512);
    let held_bytes: u64 = images.iter().filter_map(|files| files.iter().map(allocated).max()).sum();
    match reclaimable_bytes(spaces, &Vec::from_iter(images.iter().copied().flatten().cloned()), &[]) {
        Ok(freed_bytes) if freed_bytes >= held_bytes => human(freed_bytes),
        _ => format!("{} or more (possibly shared)", human(held_bytes)),
    }
}

/// The notes of the report for a directory or a VM. Counting their space is too slow for `luna status`.
pub(crate) fn notes(survey: &Survey<'_>, directory: &Path) -> Vec<String> {
    let catalog = &survey.inventory.catalog;
    let needed = survey.records.values().flat_map(|record| &record.newest).flat_map(|newest| &newest.dependencies);
    let mut needed: BTreeSet<PathBuf> = needed.map(|file| survey.store.absolute(&file.path)).collect();
    needed.extend(catalog.descriptions().values().flat_map(|guest| guest.layers()).map(|layer| survey.store.root.join(&layer.path)));
    let committed: BTreeSet<&PathBuf> = survey.vms.values().flatten().flat_map(|vm| &vm.committed).collect();
    let mut leftovers = survey.inventory.named_after_absent_images();
    leftovers.retain(|image, files| {
        let is_inside = image.starts_with(directory) || catalog.owner_of(image).is_some_and(|source| source.starts_with(directory));
        files.retain(|file| is_inside && !needed.contains(file) && is_snapshot(file).unwrap_or(false));
        !files.is_empty()
    });
    let spaces = SpaceReader::quick();
    let mut notes = Vec::new();
    for (image, files) in leftovers.iter().take(MAX_NAMED_IMAGES) {
        let end = if committed.contains(image) { "those of its base expire, or you delete them" } else { "you delete them with rm" };
        let directory = hidden::directory_of(image);
        let has_hidden = files.iter().any(|file| file.starts_with(&directory));
        let place = if has_hidden { format!("; those of its policy are in {}", paste::path(&directory)) } else { String::new() };
        let path = survey.store.relative(image);
        notes.push(format!("{path} is gone, but its snapshots ({}) hold {} until {end}{place}", files.len(), space_of(&spaces, &[files])));
    }
    if leftovers.len() > MAX_NAMED_IMAGES {
        let all = Vec::from_iter(leftovers.values());
        let command = format!("luna disks {} --snapshots", paste::path(&survey.store.root));
        notes.push(format!(
            "in all, the snapshots of {} deleted images hold {}; to list them, run: {command}",
            leftovers.len(),
            space_of(&spaces, &all)
        ));
    }
    notes
}
