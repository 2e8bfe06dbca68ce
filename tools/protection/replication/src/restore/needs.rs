//! Adds what the images of a recovery point need from elsewhere, and finds out whether QEMU could open them.

use super::doubts::{Choice, require_no_doubt};
use super::files::{Layout, RestoredImage, apply, compare_image, create_directory};
use super::options::RestoreOptions;
use crate::catalog::{Catalog, Point};
use crate::list::{self, At};
use crate::register::whole_mount;
use crate::store::Store;
use crate::{fingerprint, neighbors};
use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::images::{data_files, references};
use luna_client::progress;
use luna_client::snapshots::changes::is_unchanged;
use luna_client::snapshots::names::dir_of;
use luna_client::snapshots::new_file::make_durable;
use luna_guests::recovery::Recovery;
use luna_inventory::links;
use luna_inventory::vm_files::resolve_reference;
use luna_recovery::Step;
use std::{
    collections::HashSet,
    path::{Path, PathBuf},
};

/// The other site has chosen the target, so it must not lead out of the volume or the test directory.
pub(super) fn restore_link(
    options: &RestoreOptions,
    layout: Layout<'_>,
    store: &Store,
    point: &Point,
    link: &str,
    target: &str,
) -> Result<()> {
    let root = if let Layout::Tree(directory) = layout { directory.canonicalize()? } else { whole_mount(store)? };
    let path = layout.place_of(store, link)?;
    let target = links::target_below(&root, point.paths_and_needs().chain(point.manifest.gaps.links.keys().map(String::as_str)), target);
    if !resolve_reference(&path, &target).starts_with(&root) {
        progress::warn(format!(
            "the symbolic link {} to {} is not restored, because it leaves the volume",
            escaped(&path),
            escaped(&target)
        ));
        return Ok(());
    }
    create_directory(dir_of(&path), None)?;
    links::write(&path, &target, options.replace)?;
    make_durable(&path)
}

/// A sentence for each file that QEMU would open with the images of a recovery point, and that is missing or is not the original.
pub(super) fn broken_references(
    layout: Layout<'_>,
    store: &Store,
    point: &Point,
    images: &[RestoredImage],
    recovery: &Recovery,
) -> Vec<String> {
    let is_rebased = |file: &Path| recovery.plan.steps.iter().any(|step| matches!(step, Step::Rebase { image, .. } if image == file));
    let advice =
        if matches!(layout, Layout::Flat(_)) { " (with 'luna replica test DIR VM', test copies keep their directories)" } else { "" };
    let root = whole_mount(store).unwrap_or_else(|_| store.mount.dir.clone());
    let mut pending: Vec<_> = images.iter().zip(point.paths()).map(|(restored, path)| (restored.image.clone(), Some(path))).collect();
    let mut seen: HashSet<PathBuf> = pending.iter().map(|(image, _)| image.clone()).collect();
    let expected =
        |path| fingerprint::expected(&point.manifest, path).cloned().or_else(|| fingerprint::of_snapshot(store, &point.manifest, path));
    let mut defects = Vec::new();
    while let Some((image, image_origin)) = pending.pop() {
        let names = references(&image, &image).unwrap_or_else(|error| {
            defects.push(one_line(&error));
            Vec::new()
        });
        for name in names {
            let file = resolve_reference(&image, &name);
            if !seen.insert(file.clone()) {
                continue;
            }
            let origin = image_origin.and_then(|path| origin_of(point, path, &name));
            let need = format!("{} needs the backing or data file {}", escaped(&image), escaped(&file));
            let differs = || origin.and_then(expected).is_some_and(|expected| fingerprint::of_file(&file) != Some(expected));
            if !file.exists() {
                defects.push(format!("{need}, which does not exist{advice}"));
            } else if !is_rebased(&file) && differs() {
                defects.push(format!("{need}, which differs from the original or cannot be read"));
            } else if file.starts_with(&root) && file.is_file() {
                pending.push((file, origin));
            }
        }
    }
    defects
}

/// The path on the sender's volume to which a name in the header of `image` led. An absolute name begins with an unknown mount point.
fn origin_of<'a>(point: &'a Point, image: &str, name: &Path) -> Option<&'a str> {
    let target = resolve_reference(Path::new(image), name);
    point.paths_and_needs().filter(|path| target.ends_with(path)).max_by_key(|path| path.len())
}

/// A sentence for each existing data file of a test copy that is not a test copy itself, because the header has its absolute path.
pub(super) fn writes_outside(test_directory: &Path, image: &Path) -> Vec<String> {
    let files = data_files(image).unwrap_or_default().into_iter().filter_map(|name| dir_of(image).join(name).canonicalize().ok());
    let describe =
        |file| format!("do not start {}: it would write to {}; change that path in its header first", escaped(image), escaped(file));
    files.filter(|file| !file.starts_with(test_directory)).map(describe).collect()
}

/// Creates a file from the set that has it. That set does not fail over, and no existing file is replaced.
pub(super) fn restore_need(
    options: &RestoreOptions,
    layout: Layout<'_>,
    store: &Store,
    clone: &Point,
    path: &str,
    recovery: &Recovery,
) -> Result<Option<RestoredImage>> {
    let image = layout.place_of(store, path)?;
    // Each set shows a shared disk at another instant, so any version of it fits.
    let is_shared_disk = recovery.is_disk(&image);
    if is_shared_disk && image.is_file() {
        if matches!(layout, Layout::Failover)
            && let Some(holder) = neighbors::holder_of(store, path, |set| !set.is_primary())
        {
            progress::warn(format!(
                "the shared disk {path} has its newest data only after {} has failed over too",
                holder.store.path.display()
            ));
        }
        return Ok(None);
    }
    let create = |restored: RestoredImage| {
        let mut images = vec![restored];
        if !options.is_dry_run {
            apply(&mut images, clone.name())?;
        }
        Ok(images.pop())
    };
    let matching = neighbors::holder_of(store, path, |set| !set.is_primary() && set.has_version_for(&clone.manifest, path));
    let Some(holder) = matching.or_else(|| neighbors::holder_of(store, path, |set| !set.is_primary())) else {
        ensure!(
            !fingerprint::differs_here(store, &clone.manifest, path),
            "this site has another file at that path; put the original there"
        );
        let original = whole_mount(store)?.join(path);
        if matches!(layout, Layout::NewVm(..)) && original.is_file() && !image.exists() {
            return create(RestoredImage::clone_of(original, image)?);
        }
        ensure!(!is_shared_disk, "no set has this shared disk");
        // A set that has just failed over has no newest recovery point of its own yet.
        let is_replicated = || neighbors::all(store).any(|set| set.is_primary() && set.state.known_paths.iter().any(|known| known == path));
        if original.exists() && !is_replicated() {
            progress::warn(format!("{} was not replicated; make sure that it is an exact copy of the original", escaped(path)));
        }
        return Ok(None);
    };
    let _lock = holder.store.lock_state()?;
    let mut points = Catalog::default().points(&holder.store)?;
    points.retain(|point| point.is_complete && point.manifest.image_at(path).is_some());
    points.retain(|point| is_shared_disk || !fingerprint::differs_in(&holder.store, &point.manifest, &clone.manifest, path));
    let point = match &options.at {
        // A template may have been sent only after its clone.
        Some(At::Time(time)) => list::not_later_than(&points, *time).pop().or(points.first()),
        Some(At::Name(_)) => points.iter().rfind(|point| point.time_ms <= clone.time_ms).or(points.first()),
        None => points.last(),
    };
    let Some((point, entry)) = point.and_then(|point| Some((point, point.manifest.image_at(path)?))) else {
        ensure!(
            fingerprint::of_file(&image).as_ref() == fingerprint::expected(&clone.manifest, path),
            "{} has only other versions of it; send that set again, or put the original at that path",
            escaped(&holder.store.path)
        );
        return Ok(None);
    };
    let file = point.open(&holder.store, &entry.name)?.context("its snapshot has been deleted or replaced")?;
    if image.symlink_metadata().is_ok() {
        ensure!(
            is_unchanged(&file, &image)?,
            "it exists, but may have other content; unless other VMs of this site build on it, restore {} with --replace",
            escaped(&holder.store.path)
        );
        return Ok(None);
    }
    if matches!(layout, Layout::Failover) {
        require_no_doubt(options, &holder.store, &holder.state, point, Choice::Deliberate)?;
    }
    create(compare_image(layout, &holder.store, point, entry, &file)?)
}
