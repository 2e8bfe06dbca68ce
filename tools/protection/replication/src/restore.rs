//! Turns a recovery point into disk images, for a failover, a failback or a test.
//!
//! Invariants:
//! - No content is lost: an image is replaced only after a snapshot of it is durable.
//! - The new epoch is durable before the first image is touched, so the old site is refused from then on.

use super::catalog::{Catalog, DamagedState, Point, STATE_FILE, describe, read_state, set_id, snapshot_name, this_site};
use super::decision::NeedsDecision;
use super::list::{self, At, RecoveryPoint};
use super::register::{register, whole_mount};
use super::status::Status;
use super::store::{StateLock, Store, split_at_existing};
use super::{defects, fingerprint, neighbors, regrouping};
use crate::rules::manifest::Image;
use crate::rules::primary::{Member, Role, SetState};
use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::{escaped, lossy_optional_path, lossy_path};
use luna_client::failure::one_line;
use luna_client::images::vm::{FileId, resolve_reference};
use luna_client::images::{Policy, data_files, links, references};
use luna_client::progress;
use luna_client::snapshots::changes::is_unchanged;
use luna_client::snapshots::names::dir_of;
use luna_client::snapshots::new_file::{self, NewFile, NewKind, make_durable};
use luna_client::snapshots::rollback::{keep_content, roll_back};
use luna_client::snapshots::source::Source;
use luna_client::snapshots::users::require_unused;
use luna_client::vms::description::{Description, is_description};
use luna_format::image::{MIN_IMAGE_BYTES, Temporary};
use luna_guests::{Host, Registration, RestoredFiles};
use std::{
    collections::HashSet,
    fs::{File, Permissions},
    io::{ErrorKind, Read},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

const DAMAGED_STATE_FILE: &str = "set.json.damaged";

/// Which recovery point to restore, and what may be overridden for it.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// The replica directory.
    pub dir: PathBuf,
    /// `None` selects the newest recovery point.
    pub at: Option<At>,
    /// Create test copies in this directory instead of failing over.
    pub into: Option<PathBuf>,
    /// Replace existing images, after taking a snapshot of each.
    pub replace: bool,
    /// Restore even if the other site may have newer data, if the paths are new to the set, or if the test directory has other files.
    pub force: bool,
    /// Define the guests on this host after a failover.
    pub registers: bool,
}

/// A restore that is complete and durable.
pub struct Restored {
    /// The recovery point that was chosen.
    pub point: RecoveryPoint,
    /// Its images, in the order of the manifest, and then the files that it needed from other sets.
    pub images: Vec<RestoredImage>,
    /// A sentence for everything that keeps the VM from starting.
    pub defects: Vec<String>,
    /// The paths of the disks that had left the set without an acknowledgment.
    pub departed: Vec<String>,
    /// What has become of its definitions. Test copies have none.
    pub guests: Vec<Registration>,
}

/// Where the images go.
#[derive(Clone, Copy)]
enum Layout<'a> {
    /// To their real paths.
    Failover,
    /// Directly into this directory.
    Flat(&'a Path),
    /// Below this directory, which stands for the root of the volume.
    Tree(&'a Path),
}

/// How an image gets the content of the recovery point.
#[derive(Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// It did not exist.
    Created,
    /// It had other content.
    Replaced,
    /// It already had this content.
    Unchanged,
}

/// What happens to one image. The serialized names are keys of `luna restore --json`.
#[derive(serde::Serialize)]
pub struct RestoredImage {
    /// Where the image is restored to.
    #[serde(rename = "path", serialize_with = "lossy_path")]
    pub image: PathBuf,
    /// What that takes.
    pub action: Action,
    /// The snapshot with the previous content of a replaced image.
    #[serde(serialize_with = "lossy_optional_path")]
    pub kept_as: Option<PathBuf>,
    #[serde(skip)]
    snapshot: PathBuf,
    #[serde(skip)]
    mode: u32,
    #[serde(skip)]
    directory_mode: Option<u32>,
}

/// Creates the images of a recovery point as clones. Unless they are test copies, this site becomes the primary one.
pub fn restore(options: &RestoreOptions) -> Result<Restored> {
    if options.registers && !options.replace && options.at.is_none() && is_own(&options.dir, false).unwrap_or(false) {
        return register_only(&options.dir);
    }
    let layout = options.into.as_deref().map_or(Layout::Failover, Layout::Flat);
    require_no_other_files(options, layout, std::slice::from_ref(&options.dir))?;
    let (point, images) = restore_set(options, layout, &options.dir)?;
    complete(options, layout, &options.dir, &point, images)
}

/// Defines the guests of a set that has already failed over. Its images may have newer data by now, so they are left alone.
fn register_only(set: &Path) -> Result<Restored> {
    let store = Store::open(set)?;
    let points = Catalog::default().points(&store)?;
    let point = list::choose(&store, &points, None)?;
    let root = whole_mount(&store)?;
    let paths: Vec<PathBuf> = point.paths().map(|path| root.join(path)).collect();
    let read = |index: usize| read_definition(&paths[index]);
    let guests = Host::default()
        .reconcile(&RestoredFiles { paths: paths.iter().map(AsRef::as_ref).collect(), read: &read, has_replaced: false }, true)?;
    Ok(Restored { point: RecoveryPoint::of(point), images: Vec::new(), defects: Vec::new(), departed: Vec::new(), guests })
}

/// Restores every set in and below the directory, and continues after a failure. Test copies keep their paths, below [`RestoreOptions::into`].
pub fn restore_all(options: &RestoreOptions) -> Result<Vec<(PathBuf, Result<Restored>)>> {
    let layout = options.into.as_deref().map_or(Layout::Failover, Layout::Tree);
    // Only --at repeats a failover. The VM may have run here since.
    let is_repeatable = options.at.is_some() || options.into.is_some();
    let (mut own, mut sets): (Vec<PathBuf>, Vec<PathBuf>) =
        list::sets_below(&options.dir)?.into_iter().partition(|set| is_own(set, is_repeatable).unwrap_or(false));
    // Before its files were regrouped, such a set is the only one that has them.
    let claimed: Vec<String> = sets.iter().chain(&own).flat_map(|set| paths_to_restore(options, set).unwrap_or_default()).collect();
    let has_rival = |set: &Path| {
        paths_to_restore(options, set).is_ok_and(|paths| paths.iter().any(|path| claimed.iter().filter(|other| *other == path).count() > 1))
    };
    let contested: Vec<&PathBuf> = sets.iter().filter(|set| has_rival(set)).collect();
    let mut regrouped = if contested.is_empty() { Vec::new() } else { regrouping::regrouped_among(sets.iter().chain(&own)) };
    regrouped.retain(|set| contested.contains(&set));
    for set in sets.extract_if(.., |set| regrouped.contains(set)) {
        progress::notice(format!("skipping {}, because its disks now belong to other VMs", escaped(set)));
    }
    let taken_over = own.extract_if(.., |set| options.registers && is_own(set, true).is_ok_and(|has_sent| !has_sent));
    let mut all: Vec<_> = taken_over.map(|set| (set.clone(), register_only(&set))).collect();
    let all_own = || {
        format!(
            "this is already the primary site of all sets in {}; to fail over from here, run the command at the other site",
            escaped(&options.dir)
        )
    };
    ensure!(!sets.is_empty() || !all.is_empty(), NeedsDecision(all_own()));
    own.iter().for_each(|set| progress::notice(format!("skipping {}, because this is its primary site", escaped(set))));
    require_no_other_files(options, layout, &sets)?;
    // A clone can be judged only after its template has been restored.
    let claims: Vec<Vec<String>> = sets.iter().map(|set| paths_to_restore(options, set).unwrap_or_default()).collect();
    let restore_one = |(set, paths): (&PathBuf, &Vec<String>)| {
        let mut rivals = sets.iter().zip(&claims).filter(|(other, theirs)| *other != set && paths.iter().any(|path| theirs.contains(path)));
        if let Some((other, _)) = rivals.next() {
            bail!(NeedsDecision(format!("{} has the same images; restore the right set by itself", escaped(other))));
        }
        require_known_images(options, set)?;
        restore_set(options, layout, set)
    };
    let results: Vec<_> = sets.iter().zip(&claims).map(restore_one).collect();
    for (set, result) in sets.into_iter().zip(results) {
        let restored = result.and_then(|(point, images)| complete(options, layout, &set, &point, images));
        all.push((set, restored));
    }
    Ok(all)
}

fn paths_to_restore(options: &RestoreOptions, set: &Path) -> Result<Vec<String>> {
    let store = Store::open(set)?;
    let points = Catalog::default().points(&store)?;
    Ok(list::choose(&store, &points, options.at.as_ref())?.paths().map(String::from).collect())
}

/// Anybody with the sender's key can create a set that names the images of this site's own VMs.
fn require_known_images(options: &RestoreOptions, set: &Path) -> Result<()> {
    let store = Store::open(set)?;
    let is_new_here = || read_state(&store, &[]).ok().flatten().is_none_or(|state| state.disks.is_empty() && !state.is_restoring);
    if options.replace && !options.force && options.into.is_none() && is_new_here() {
        let points = Catalog::default().points(&store)?;
        let steps = plan(options, Layout::Failover, &store, list::choose(&store, &points, options.at.as_ref())?)?;
        if let Some(RestoredImage { image, .. }) = steps.iter().find(|step| step.action == Action::Replaced) {
            bail!(NeedsDecision(format!("{} may belong to another VM; check that, and restore this set by itself", escaped(image))));
        }
    }
    Ok(())
}

/// Two sites may protect each other's VMs. The failover of the other site's must not roll back this site's own.
fn is_own(directory: &Path, only_if_sent: bool) -> Result<bool> {
    let store = Store::open(directory)?;
    let points = Catalog::default().points(&store)?;
    let has_sent = |state: &SetState| {
        state.confirmed_ms.is_some() || points.last().is_none_or(|newest| newest.manifest.primary.is_same(&state.primary))
    };
    Ok(read_state(&store, &points)?
        .is_some_and(|state| state.role(&store.volume) == Role::Primary && !state.is_restoring && (!only_if_sent || has_sent(&state))))
}

/// A test ends with `rm -r` of its directory, so that may hold nothing but earlier test copies of these sets.
fn require_no_other_files(options: &RestoreOptions, layout: Layout<'_>, sets: &[PathBuf]) -> Result<()> {
    let Some(directory) = options.into.as_ref().filter(|directory| !options.force && directory.is_dir()) else { return Ok(()) };
    let mut copies = HashSet::new();
    // An earlier test may have had all VMs.
    let parents: HashSet<&Path> = sets.iter().filter_map(|set| set.parent()).filter(|_| matches!(layout, Layout::Tree(_))).collect();
    let sets: HashSet<PathBuf> = parents.into_iter().flat_map(list::sets_below).flatten().chain(sets.iter().cloned()).collect();
    for point in sets.iter().filter_map(|set| Catalog::default().points(&Store::open(set).ok()?).ok()).flatten() {
        match layout {
            Layout::Flat(_) => copies.extend(point.manifest.images.iter().map(|image| image.name.clone())),
            _ => copies.extend(point.paths().map(String::from).chain(point.manifest.gaps.needs.clone())),
        }
    }
    for file in Policy::Schedule.walk(directory) {
        let path = file?.path;
        let relative = path.strip_prefix(directory)?.to_string_lossy();
        let is_temporary = path.file_name().is_some_and(|name| Temporary::of(name.as_encoded_bytes()).is_some());
        if !is_temporary && !copies.contains(relative.rsplit_once("@before-").map_or(&*relative, |(image, _)| image)) {
            bail!(NeedsDecision(format!("{} is not a test copy; choose an empty directory for --into, or add --force", escaped(&path))));
        }
    }
    Ok(())
}

/// Adds the files that the images need from other sets, and finds out whether QEMU could open them.
fn complete(options: &RestoreOptions, layout: Layout<'_>, set: &Path, point: &Point, mut images: Vec<RestoredImage>) -> Result<Restored> {
    let store = Store::open(set)?;
    let mut defects = defects::describe(&point.manifest, &[]);
    let is_flat = matches!(layout, Layout::Flat(_));
    for path in point.manifest.gaps.needs.iter().filter(|_| !is_flat) {
        match restore_need(options, layout, &store, point, path) {
            Ok(image) => images.extend(image),
            Err(error) => defects.push(format!("cannot restore {path}: {}", one_line(&error))),
        }
    }
    if let Layout::Flat(directory) | Layout::Tree(directory) = layout {
        let directory = directory.canonicalize()?;
        defects.extend(images.iter().flat_map(|restored| writes_outside(&directory, &restored.image)));
    }
    if !is_flat {
        let links = point.manifest.gaps.links.iter();
        defects.extend(
            links
                .filter_map(|(link, target)| restore_link(options, layout, &store, point, link, target).err())
                .map(|error| one_line(&error)),
        );
    }
    let mut guests = Vec::new();
    match matches!(layout, Layout::Failover).then(|| reconcile_guests(&images, options.registers)).transpose() {
        Ok(reconciled) => guests.extend(reconciled.into_iter().flatten()),
        Err(error) if options.registers => defects.push(one_line(&error)),
        Err(error) => progress::warn(one_line(&error)),
    }
    defects.extend(broken_references(layout, &store, point, &images));
    Ok(Restored { point: RecoveryPoint::of(point), images, defects, guests, departed: point.manifest.gaps.departed.clone() })
}

/// The other site has chosen the target, so it must not lead out of the volume or the test directory.
fn restore_link(options: &RestoreOptions, layout: Layout<'_>, store: &Store, point: &Point, link: &str, target: &str) -> Result<()> {
    let root = if let Layout::Tree(directory) = layout { directory.canonicalize()? } else { whole_mount(store)? };
    let path = destination(layout, store, &Image { path: link.to_owned(), ..Image::default() })?;
    let gaps = &point.manifest.gaps;
    let target = links::target_below(&root, point.paths().chain(gaps.needs.iter().chain(gaps.links.keys()).map(String::as_str)), target);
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

fn read_definition(path: &Path) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(MIN_IMAGE_BYTES).read_to_end(&mut bytes))
        .with_context(|| format!("cannot read {}", escaped(path)))?;
    Ok(bytes)
}

fn reconcile_guests(images: &[RestoredImage], registers: bool) -> Result<Vec<Registration>> {
    let read = |index: usize| read_definition(&images[index].snapshot);
    let paths = images.iter().map(|restored| restored.image.as_path()).collect();
    let has_replaced = images.iter().any(|restored| restored.action == Action::Replaced);
    Host::default().reconcile(&RestoredFiles { paths, read: &read, has_replaced }, registers)
}

/// A sentence for each file that QEMU would open with the images of a recovery point, and that is missing or is not the original.
fn broken_references(layout: Layout<'_>, store: &Store, point: &Point, images: &[RestoredImage]) -> Vec<String> {
    let advice =
        if matches!(layout, Layout::Flat(_)) { " (with 'luna replica test DIR VM', test copies keep their directories)" } else { "" };
    let root = whole_mount(store).unwrap_or_else(|_| store.mount.dir.clone());
    let mut pending: Vec<_> = images.iter().zip(point.paths()).map(|(restored, path)| (restored.image.clone(), Some(path))).collect();
    let mut seen: HashSet<PathBuf> = pending.iter().map(|(image, _)| image.clone()).collect();
    let expected =
        |path| fingerprint::expected(&point.manifest, path).cloned().or_else(|| fingerprint::of_snapshot(store, &point.manifest, path));
    let mut defects = Vec::new();
    while let Some((image, image_origin)) = pending.pop() {
        for name in references(&image, &image).map_err(|error| defects.push(one_line(&error))).unwrap_or_default() {
            let file = resolve_reference(&image, &name);
            if !seen.insert(file.clone()) {
                continue;
            }
            let origin = image_origin.and_then(|path| origin_of(point, path, &name));
            let need = format!("{} needs the backing or data file {}", escaped(&image), escaped(&file));
            if !file.exists() {
                defects.push(format!("{need}, which does not exist{advice}"));
            } else if origin.and_then(expected).is_some_and(|expected| fingerprint::of_file(&file) != Some(expected)) {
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
    let known = point.paths().chain(point.manifest.gaps.needs.iter().map(String::as_str));
    known.filter(|path| target.ends_with(path)).max_by_key(|path| path.len())
}

/// A sentence for each existing data file of a test copy that is not a test copy itself, because the header has its absolute path.
fn writes_outside(test_directory: &Path, image: &Path) -> Vec<String> {
    let files = data_files(image).unwrap_or_default().into_iter().filter_map(|name| dir_of(image).join(name).canonicalize().ok());
    let describe =
        |file| format!("do not start {}: it would write to {}; change that path in its header first", escaped(image), escaped(file));
    files.filter(|file| !file.starts_with(test_directory)).map(describe).collect()
}

/// Creates a file from the set that has it. That set does not fail over, and no existing file is replaced.
fn restore_need(options: &RestoreOptions, layout: Layout<'_>, store: &Store, clone: &Point, path: &str) -> Result<Option<RestoredImage>> {
    let matching = neighbors::holder_of(store, path, |set| !set.is_primary() && set.has_version_for(&clone.manifest, path));
    let Some(holder) = matching.or_else(|| neighbors::holder_of(store, path, |set| !set.is_primary())) else {
        ensure!(
            !fingerprint::differs_here(store, &clone.manifest, path),
            "this site has another file at that path; put the original there"
        );
        // A set that has just failed over has no newest recovery point of its own yet.
        let is_replicated = || neighbors::all(store).any(|set| set.is_primary() && set.state.known_paths.iter().any(|known| known == path));
        if whole_mount(store).is_ok_and(|root| root.join(path).exists()) && !is_replicated() {
            progress::warn(format!("{} was not replicated; make sure that it is an exact copy of the original", escaped(path)));
        }
        return Ok(None);
    };
    let _lock = holder.store.lock_state()?;
    let mut points = Catalog::default().points(&holder.store)?;
    points.retain(|point| point.is_complete && point.manifest.image_at(path).is_some());
    points.retain(|point| !fingerprint::differs_in(&holder.store, &point.manifest, &clone.manifest, path));
    let point = match &options.at {
        // A template may have been sent only after its clone.
        Some(At::Time(time)) => list::not_later_than(&points, *time).pop().or(points.first()),
        Some(At::Name(_)) => points.iter().rfind(|point| point.time_ms <= clone.time_ms).or(points.first()),
        None => points.last(),
    };
    let Some((point, entry)) = point.and_then(|point| Some((point, point.manifest.image_at(path)?))) else {
        let root = if let Layout::Tree(directory) = layout { directory.to_owned() } else { whole_mount(store)? };
        ensure!(
            fingerprint::of_file(&root.join(path)).as_ref() == fingerprint::expected(&clone.manifest, path),
            "{} has only other versions of it; send that set again, or put the original at that path",
            escaped(&holder.store.path)
        );
        return Ok(None);
    };
    let file = point.open(&holder.store, &entry.name)?.context("its snapshot has been deleted or replaced")?;
    let image = destination(layout, store, entry)?;
    if image.symlink_metadata().is_ok() {
        ensure!(
            is_unchanged(&file, &image)?,
            "it exists, but may have other content; unless other VMs of this site build on it, restore {} with --replace",
            escaped(&holder.store.path)
        );
        return Ok(None);
    }
    if matches!(layout, Layout::Failover) && !options.force {
        require_no_doubt(&holder.store, &holder.state, point, false)?;
    }
    let mut steps = vec![plan_image(options, layout, &holder.store, point, entry, &file)?];
    apply(&mut steps, point)?;
    Ok(steps.pop())
}

/// Rebuilds a damaged `set.json` from the manifests, if the administrator accepts that its safeguards are lost.
fn usable_state(lock: &StateLock<'_>, points: &[Point], point: &Point, force: bool) -> Result<SetState> {
    let read = || lock.read_or_create_state(points, &set_id(points), &point.manifest.primary);
    match read() {
        Err(error) if error.is::<DamagedState>() => {
            ensure!(
                force,
                NeedsDecision(format!("{}. To restore without knowing which site is the primary one, add --force", one_line(&error)))
            );
            std::fs::rename(lock.store.entry(STATE_FILE), lock.store.entry(DAMAGED_STATE_FILE))?;
            read()
        }
        state => state,
    }
}

/// Nobody wants to fail over to a VM's configuration alone.
fn require_disk(points: &[Point], point: &Point) -> Result<()> {
    let has_disk = |point: &&Point| point.manifest.disks().next().is_some();
    let Some(last) = points.iter().filter(|old| old.is_complete).rfind(has_disk).filter(|_| !has_disk(&point)) else { return Ok(()) };
    let disks: Vec<String> = last.manifest.disks().map(|disk| escaped(&disk.name)).collect();
    bail!(NeedsDecision(format!(
        "the recovery point {} has no disk image; for the last one with {}, add --at {}. To restore anyway, add --force",
        point.name(),
        disks.join(" and "),
        last.name()
    )))
}

fn restore_set(options: &RestoreOptions, layout: Layout<'_>, directory: &Path) -> Result<(Point, Vec<RestoredImage>)> {
    let store = Store::open(directory)?;
    let mut catalog = Catalog::default();
    // The lock would leave its file in a directory that was named by mistake.
    if catalog.points(&store)?.is_empty() {
        list::choose(&store, &[], None)?;
    }
    let lock = store.lock_state()?;
    let points = catalog.points(&store)?;
    let point = list::choose(&store, &points, options.at.as_ref())?;
    if !options.force {
        require_disk(&points, point)?;
    }
    warn_of_dropped_images(&points, point);
    if options.into.is_some() {
        let mut steps = plan(options, layout, &store, point)?;
        apply(&mut steps, point)?;
        return Ok((point.clone(), steps));
    }
    let mut state = usable_state(&lock, &points, point, options.force)?;
    if !options.force {
        require_no_doubt(&store, &state, point, options.at.is_none())?;
    }
    let mut steps = plan(options, layout, &store, point)?;
    warn_of_leftovers(&whole_mount(&store)?, &state, point);
    state.remember_paths(point.paths());
    let takes_over = state.primary.volume != store.volume;
    state.begin_restore(this_site(&store, 0));
    lock.write_state(&state)?;
    apply(&mut steps, point).context("the restore is incomplete; remove the cause, and run the command again")?;
    state.is_restoring = false;
    let disks = point.manifest.images.iter().zip(&steps).filter(|(entry, _)| entry.is_disk());
    state.disks = disks.map(|(entry, step)| Member { path: entry.path.clone(), id: FileId::of(&step.image).ok() }).collect();
    state.departed.clone_from(&point.manifest.gaps.departed);
    lock.write_state(&state)?;
    // The images are usable even if any of this fails.
    if takes_over {
        let _ = lock.update_status(|status| *status = Status { keep_days: status.keep_days, ..Status::default() });
    }
    let _ = register(&store);
    let _ = super::incoming::discard_if_idle(&store);
    Ok((point.clone(), steps))
}

/// Fails if the recovery point may be stale, or if it names paths that the set has never had. A stolen sender key could otherwise choose which
/// files root creates or replaces.
fn require_no_doubt(store: &Store, state: &SetState, point: &Point, is_newest: bool) -> Result<()> {
    let mut doubts = Vec::new();
    if let Some(successor) = &state.successor {
        doubts.push(format!(
            "the other site took over {}, and none of its recovery points has arrived here, so this would restore stale data; run 'luna send' there \
            first, unless that site is lost",
            describe(successor)
        ));
    } else if state.role(&store.volume) == Role::Primary && point.manifest.primary.is_same(&state.primary) {
        doubts.push("this recovery point was taken at this site, so it has none of the other site's changes; to fail back, run 'luna send' there first".into());
    } else if state.role(&store.volume) == Role::Primary && state.confirmed_ms.is_some() && is_newest {
        // The sender has deleted its own recovery points for lack of space.
        doubts.push(
            "this site has sent newer data than this recovery point holds; to fail back, run 'luna replica failover' at the other site"
                .into(),
        );
    }
    let root = whole_mount(store)?;
    for path in point.paths().filter(|path| !state.known_paths.iter().any(|known| known == path)) {
        let image = root.join(path);
        if !state.known_paths.iter().any(|known| Path::new(known).parent() == Path::new(path).parent()) {
            doubts.push(format!("{} is in another directory than the set's earlier images", escaped(&image)));
        } else if image.symlink_metadata().is_ok() {
            doubts.push(format!("{} exists, and has not belonged to this set so far", escaped(&image)));
        }
    }
    ensure!(doubts.is_empty(), NeedsDecision(format!("{}. To restore anyway, add --force", doubts.join("; "))));
    Ok(())
}

/// Somebody may have sent only some disks of the VM by hand.
fn warn_of_dropped_images(points: &[Point], point: &Point) {
    let earlier: Vec<&Point> = points.iter().take_while(|other| other.name() != point.name()).collect();
    let is_dropped =
        |old: &&Image| !point.manifest.images.iter().any(|image| image.path == old.path || old.id.is_some() && image.id == old.id);
    let dropped: Vec<&String> =
        earlier.last().into_iter().flat_map(|previous| &previous.manifest.images).filter(is_dropped).map(|old| &old.path).collect();
    for path in &dropped {
        progress::notice(format!("{} is in the previous recovery point, but not in this one; use --at if the VM needs it", escaped(path)));
    }
    for path in point.manifest.gaps.departed.iter().filter(|path| !dropped.contains(path)) {
        if let Some(last) = earlier.iter().rfind(|old| old.is_complete && old.manifest.image_at(path).is_some()) {
            progress::notice(format!("{} has left the set; use --at {} if the VM needs it", escaped(path), last.name()));
        }
    }
}

/// A file that the other site has deleted or renamed would silently join the set again. It may hold writes that were never replicated.
fn warn_of_leftovers(root: &Path, state: &SetState, point: &Point) {
    let former = state.known_paths.iter().filter(|path| point.manifest.image_at(path).is_none());
    // Another guest may have taken the former name of this one, and with it the names of its saved files.
    let guests = former.clone().filter(|path| is_description(path.as_ref())).filter_map(|path| Description::read(root, &root.join(path)));
    let is_other = |guest: &Description| !guest.images().any(|image| point.paths().any(|path| image == Path::new(path)));
    let taken: HashSet<PathBuf> = guests.filter(is_other).flat_map(|guest| Vec::from_iter(guest.saved_files())).collect();
    for image in former.filter(|path| !taken.contains(Path::new(path))).map(|path| root.join(path)).filter(|image| image.exists()) {
        progress::notice(format!(
            "{} is not in this recovery point, and stays as it is; delete it if the VM no longer has it",
            escaped(image)
        ));
    }
}

/// Finds every obstacle that can be known before the first change.
fn plan(options: &RestoreOptions, layout: Layout<'_>, store: &Store, point: &Point) -> Result<Vec<RestoredImage>> {
    point
        .manifest
        .images
        .iter()
        .zip(point.open_all(store)?)
        .map(|(entry, file)| plan_image(options, layout, store, point, entry, &file))
        .collect()
}

fn plan_image(
    options: &RestoreOptions,
    layout: Layout<'_>,
    store: &Store,
    point: &Point,
    entry: &Image,
    file: &File,
) -> Result<RestoredImage> {
    let snapshot = store.path.join(snapshot_name(&entry.name, point.name()));
    let image = destination(layout, store, entry)?;
    let shown = escaped(&image);
    let (existing, _) = split_at_existing(dir_of(&image))?;
    let is_same_mount = Source::open(&snapshot)?.require_mount_of(&existing).is_ok();
    ensure!(is_same_mount, "{shown} would not be on the volume of {}, so it cannot be a clone", escaped(&store.path));
    ensure!(!image.starts_with(&store.path), "{shown} would be in the replica directory; choose another directory with --into");
    let action = match image.symlink_metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => Action::Created,
        found => {
            let metadata = found.with_context(|| format!("cannot read {shown}"))?;
            ensure!(metadata.is_file(), "{shown} exists, but is not a regular file; move it away");
            if is_unchanged(file, &image)? { Action::Unchanged } else { Action::Replaced }
        }
    };
    if action == Action::Replaced {
        ensure!(options.replace, "{shown} exists with other content; use --replace, which keeps that content as a snapshot");
        luna_client::file_flags::require_unprotected(&image)?;
        require_unused(&image)?;
    }
    Ok(RestoredImage { snapshot, image, mode: entry.mode, directory_mode: entry.directory_mode, action, kept_as: None })
}

fn destination(layout: Layout<'_>, store: &Store, entry: &Image) -> Result<PathBuf> {
    let resolved = |directory| split_at_existing(directory).map(|(existing, missing)| existing.join(missing));
    let image = match layout {
        Layout::Failover => whole_mount(store)?.join(&entry.path),
        Layout::Flat(directory) => resolved(directory)?.join(&entry.name),
        Layout::Tree(directory) => resolved(directory)?.join(&entry.path),
    };
    ensure!(
        matches!(layout, Layout::Failover) || store.mount.path_from_root(&image) != Path::new(&entry.path),
        "{} is the image's real path; choose another directory for a test, or omit --into to fail over",
        escaped(&image)
    );
    // The other site has chosen this path. A policy in Luna's own directory would make root run its commands.
    ensure!(!entry.path.starts_with(".luna"), "{} would be among Luna's own files", escaped(&image));
    ensure!(!dir_of(&image).join(super::catalog::STATE_FILE).exists(), "{} would be in the replica directory of a set", escaped(&image));
    let (existing, missing) = split_at_existing(dir_of(&image))?;
    let is_direct = existing.join(missing) == dir_of(&image) && !dir_of(&image).ancestors().any(Path::is_symlink);
    ensure!(is_direct, "the path {} contains a symbolic link; replace it by a directory", escaped(&image));
    Ok(image)
}

fn apply(steps: &mut [RestoredImage], point: &Point) -> Result<()> {
    for step in steps.iter_mut().filter(|step| step.action == Action::Replaced) {
        step.kept_as = Some(keep_content(&step.image, point.name())?);
    }
    for step in steps.iter() {
        let snapshot = Source::open(&step.snapshot)?;
        let directory = dir_of(&step.image);
        match step.action {
            Action::Created => {
                create_directory(directory, step.directory_mode).with_context(|| format!("cannot create {}", escaped(directory)))?;
                let mut file = NewFile::create(NewKind::Clone, &snapshot, step.image.clone())?;
                file.fill(&snapshot)?;
                // No image is a program.
                file.set_mode(step.mode & 0o666)?;
                file.publish()?;
                NewFile::keep([file]);
            }
            Action::Replaced => roll_back(&step.image, &step.snapshot, &snapshot.token()?)?,
            Action::Unchanged => {}
        }
    }
    new_file::remove_left(steps.iter().map(|step| dir_of(&step.image)));
    steps.last().map_or(Ok(()), |step| make_durable(&step.image))
}

/// An existing directory keeps its permissions. The other site cannot make a new one writable for everybody.
fn create_directory(directory: &Path, mode: Option<u32>) -> std::io::Result<()> {
    if directory.is_dir() {
        return Ok(());
    }
    std::fs::create_dir_all(directory)?;
    mode.map_or(Ok(()), |mode| std::fs::set_permissions(directory, Permissions::from_mode(mode & 0o775 | 0o700)))
}
