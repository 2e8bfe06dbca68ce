//! Plans a restore so that clones share their blocks again, and estimates the space that it takes.
//!
//! A backup does not name the images from which its disks were cloned. Clones are recognized by their content instead.
//! Each image is restored as a clone of the most similar one that is already there.
//!
//! Invariant: this only saves space. A clone is compared with its backup block by block, so a wrong guess cannot cause wrong content.

use super::choice::Choice;
use super::destination::{Destination, nearest_existing};
use super::sketch::{Position, Sample, Sketch};
use anyhow::{Result, ensure};
use luna_client::escape::escaped;
use luna_client::images::{Entry, Policy};
use luna_client::progress::Progress;
use luna_client::size::human;
use luna_client::snapshots::names::dir_of;
use luna_client::{concurrent, daemon};
use luna_inventory::vm_files::Role;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Unrelated images can have a few equal blocks, such as those of a new file system.
const MIN_COMMON_SAMPLES: usize = 4;
/// Keeps the search linear for a template with thousands of clones.
const MAX_HOLDERS_PER_SAMPLE: usize = 16;
const MIN_BASE_BYTES: u64 = 1 << 20;
/// The space of a deleted file, such as that of an interrupted restore, is freed in the background.
const FREEING_DELAY: Duration = Duration::from_secs(3);

/// The hidden files that have been written so far, by the paths that they will get.
pub(super) type Unpublished<'a> = BTreeMap<&'a Path, &'a Path>;

/// How one file is written.
#[derive(Debug)]
struct FilePlan {
    base: Option<PathBuf>,
    needed_bytes: u64,
    /// What it needs without a base.
    data_bytes: u64,
}

/// The plans for all files that are missing or may be replaced, by their paths in the destination.
#[derive(Debug, Default)]
pub(super) struct Sharing {
    files: BTreeMap<PathBuf, FilePlan>,
}

/// The images from which others can be cloned.
#[derive(Default)]
struct Bases {
    images: Vec<(PathBuf, Sketch)>,
    holders: HashMap<Sample, Vec<usize>>,
}

impl Bases {
    fn add(&mut self, path: PathBuf, sketch: Sketch) {
        for sample in &sketch.samples {
            let holders = self.holders.entry(*sample).or_default();
            holders.extend((holders.len() < MAX_HOLDERS_PER_SAMPLE).then_some(self.images.len()));
        }
        self.images.push((path, sketch));
    }

    /// `present` is the sketch of what the file holds now. Of equally good bases, that comes first, and then the earliest.
    fn plan(&self, path: &Path, sketch: &Sketch, present: Option<&Sketch>) -> FilePlan {
        let mut common_samples = BTreeMap::<usize, usize>::new();
        for index in sketch.samples.iter().filter_map(|sample| self.holders.get(sample)).flatten() {
            *common_samples.entry(*index).or_default() += 1;
        }
        let own = present.map(|present| (path, present, present.samples.iter().filter(|sample| sketch.samples.contains(sample)).count()));
        let others = common_samples.into_iter().map(|(index, count)| {
            let (base, base_sketch) = &self.images[index];
            (base.as_path(), base_sketch, count)
        });
        let similar = own.into_iter().chain(others).filter(|(_, _, count)| *count >= MIN_COMMON_SAMPLES);
        let plans = similar.map(|(base, base_sketch, count)| FilePlan {
            base: Some(base.to_owned()),
            data_bytes: sketch.data_bytes,
            needed_bytes: sketch.data_bytes.saturating_sub(sketch.shared_bytes(base_sketch, count)),
        });
        plans.min_by_key(|plan| plan.needed_bytes).unwrap_or(FilePlan {
            base: None,
            data_bytes: sketch.data_bytes,
            needed_bytes: sketch.data_bytes,
        })
    }
}

fn positions_of<'a>(sketches: impl IntoIterator<Item = &'a Sketch>) -> BTreeSet<Position> {
    sketches.into_iter().flat_map(|sketch| &sketch.samples).map(|sample| sample.position).collect()
}

fn count_dependencies(choice: &Choice) -> usize {
    choice.backup.files.iter().filter(|file| file.role == Role::Dependency).count()
}

/// An export that cannot be read is left out here. The restore of its VM reports it.
fn sketch_exports(choices: &[Choice], destination: &Destination, replaces: bool) -> BTreeMap<PathBuf, Sketch> {
    let mut exports = BTreeMap::new();
    for Choice { set, backup } in choices {
        for file in &backup.files {
            exports.entry(destination.path.join(&file.path)).or_insert((set.top_of(file), file.size));
        }
    }
    exports.retain(|path, _| replaces || !path.exists());
    let is_large = |image: &Entry| image.metadata().is_ok_and(|about| about.len() >= MIN_BASE_BYTES);
    let has_possible_base = exports.values().filter(|(_, size)| *size >= MIN_BASE_BYTES).count() > 1
        || Policy::Schedule.walk(&destination.path).flatten().any(|image| is_large(&image));
    let takes_samples = destination.volume.is_some() && has_possible_base;
    let progress = Progress::begin("examining", exports.len() as u64);
    let sketch = |(path, (top, size)): (PathBuf, (PathBuf, u64))| {
        progress.advance(1);
        Some((path, Sketch::of_export(&top, size, takes_samples).ok()?))
    };
    concurrent::map(exports, sketch).into_iter().flatten().collect()
}

/// The images that the destination has already. The disk of a running VM is none of them, because its clone would cost that VM space.
fn idle_images(destination: &Destination, restored: &BTreeMap<PathBuf, Sketch>) -> Bases {
    let mut bases = Bases::default();
    let wanted = positions_of(restored.values());
    let volume = destination.volume.as_ref().filter(|_| !wanted.is_empty());
    let Some(open) = volume.and_then(|volume| daemon::disks(&volume.store.root).ok()) else { return bases };
    let written: BTreeSet<u64> = open.disks.iter().filter(|disk| disk.writers > 0).map(|disk| disk.inode).collect();
    let mut images: Vec<_> = Policy::Schedule.walk(&destination.path).flatten().collect();
    images.retain(|image| !image.is_named_like_snapshot() && !written.contains(&image.inode) && !restored.contains_key(&image.path));
    let progress = Progress::begin("examining", images.len() as u64);
    let sketches = concurrent::map(images, |image| {
        progress.advance(1);
        let metadata =
            image.metadata().ok().filter(|about| about.len() >= MIN_BASE_BYTES && Policy::Schedule.admits(&image).unwrap_or(false))?;
        Some((metadata.modified().ok()?, Sketch::of_image(&image.path, &wanted).ok()?, image.path))
    });
    let mut sketches: Vec<_> = sketches.into_iter().flatten().collect();
    // A template is older than its clones.
    sketches.sort_by_key(|(modified, ..)| *modified);
    sketches.into_iter().for_each(|(_, sketch, path)| bases.add(path, sketch));
    bases
}

/// The blocks of a template are the most widespread ones of its family.
fn put_templates_first(choices: &mut [Choice], destination: &Destination, sketches: &BTreeMap<PathBuf, Sketch>) {
    let mut copies = HashMap::<Sample, usize>::new();
    sketches.values().flat_map(|sketch| &sketch.samples).for_each(|sample| *copies.entry(*sample).or_default() += 1);
    let shared_permille =
        |sketch: &Sketch| sketch.samples.iter().map(|sample| (copies[sample] - 1) * 1000).sum::<usize>() / sketch.samples.len().max(1);
    choices.sort_by_cached_key(|choice| {
        let own = choice.backup.files.iter().filter_map(|file| sketches.get(&destination.path.join(&file.path)));
        let largest = own.max_by_key(|sketch| sketch.data_bytes);
        (count_dependencies(choice), Reverse(largest.map_or(0, shared_permille)))
    });
}

impl Sharing {
    /// Also sorts the choices into the order in which they must be restored.
    pub(super) fn plan(choices: &mut [Choice], destination: &Destination, replaces: bool) -> Self {
        // The VMs that need files of others come last, so that each disk gets the content of its own backup.
        choices.sort_by_key(count_dependencies);
        let mut sketches = sketch_exports(choices, destination, replaces);
        put_templates_first(choices, destination, &sketches);
        let mut bases = idle_images(destination, &sketches);
        let mut sharing = Self::default();
        for path in choices.iter().flat_map(|choice| &choice.backup.files).map(|file| destination.path.join(&file.path)) {
            let Some(sketch) = sketches.remove(&path) else { continue };
            let is_file = path.symlink_metadata().is_ok_and(|about| about.is_file());
            let present = is_file.then(|| Sketch::of_image(&path, &positions_of([&sketch])).ok()).flatten();
            sharing.files.insert(path.clone(), bases.plan(&path, &sketch, present.as_ref()));
            bases.add(path, sketch);
        }
        sharing
    }

    /// The image of which a file is to be a clone. If the restore of a template has failed, one of its clones takes its place.
    fn base_of<'a>(&'a self, path: &Path, unpublished: &Unpublished<'a>) -> Option<&'a Path> {
        let planned = self.files.get(path)?.base.as_deref()?;
        let siblings = self.files.iter().filter(|(_, plan)| plan.base.as_deref() == Some(planned)).map(|(sibling, _)| sibling.as_path());
        [planned]
            .into_iter()
            .chain(siblings)
            .map(|base| unpublished.get(base).copied().unwrap_or(base))
            .find(|base| base.is_file())
            .or_else(|| self.base_of(Some(planned).filter(|base| *base != path)?, unpublished))
    }

    /// The base of a file, if it has one. Guests and other failures may have taken the space since the restore began, so that is checked again.
    pub(super) fn prepare<'a>(&'a self, path: &Path, unpublished: &Unpublished<'a>, checks_space: bool) -> Result<Option<&'a Path>> {
        let base = self.base_of(path, unpublished);
        if let Some(plan) = self.files.get(path).filter(|_| checks_space) {
            require_free(dir_of(path), if base.is_some() { plan.needed_bytes } else { plan.data_bytes }, FREEING_DELAY)?;
        }
        Ok(base)
    }

    /// The space for the files at and below a path.
    pub(super) fn needed_bytes(&self, top: &Path) -> u64 {
        let below = self.files.range(top.to_owned()..).take_while(|(path, _)| path.starts_with(top));
        below.fold(0, |sum, (_, plan)| sum.saturating_add(plan.needed_bytes))
    }

    /// Each directory is checked, because it may have a quota.
    pub(super) fn require_space(&self, destination: &Destination) -> Result<()> {
        let above_files = self.files.keys().flat_map(|path| path.ancestors().skip(1));
        let directories: BTreeSet<_> = above_files.filter(|directory| directory.starts_with(&destination.path)).collect();
        let patience = if destination.volume.is_some() { FREEING_DELAY } else { Duration::ZERO };
        directories.into_iter().try_for_each(|directory| require_free(directory, self.needed_bytes(directory), patience))
    }
}

/// Waits for as long as the free space keeps growing.
fn require_free(directory: &Path, needed_bytes: u64, patience: Duration) -> Result<()> {
    let mut earlier_bytes = None;
    loop {
        let Some(space) = rustix::fs::statvfs(nearest_existing(directory)).ok().filter(|space| space.f_blocks > 0) else { return Ok(()) };
        let free_bytes = space.f_bavail.saturating_mul(space.f_frsize);
        if free_bytes >= needed_bytes {
            return Ok(());
        }
        ensure!(
            earlier_bytes.replace(free_bytes) < Some(free_bytes),
            "the restore needs about {} of space in {}, but only {} is free",
            human(needed_bytes),
            escaped(directory),
            human(free_bytes)
        );
        std::thread::sleep(patience);
    }
}
