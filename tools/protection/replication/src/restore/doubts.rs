//! The reasons not to use a recovery point that follow from the state of its set. Each has a flag that overrides it.

use super::files::Layout;
use super::options::RestoreOptions;
use crate::catalog::{Catalog, DamagedState, Point, STATE_FILE, describe, read_state, set_id};
use crate::decision::NeedsDecision;
use crate::list;
use crate::register::whole_mount;
use crate::rules::manifest::Image;
use crate::rules::primary::{Role, SetState};
use crate::store::{StateLock, Store};
use anyhow::{Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::images::Policy;
use luna_client::progress;
use luna_format::image::Temporary;
use luna_inventory::test_copies::TEST_COPY_MARK;
use luna_inventory::vms::description::{Description, is_description};
use std::{
    collections::HashSet,
    path::{Path, PathBuf},
};

const DAMAGED_STATE_FILE: &str = "set.json.damaged";

/// A test ends with `rm -r` of its directory, so that may hold nothing but earlier test copies of these sets.
pub(super) fn require_no_other_files(options: &RestoreOptions, layout: Layout<'_>, sets: &[PathBuf]) -> Result<()> {
    let Some(directory) = layout.test_directory() else { return Ok(()) };
    if options.allows.other_files || !directory.is_dir() {
        return Ok(());
    }
    let mut copies = HashSet::from([TEST_COPY_MARK.to_owned()]);
    let mut sets: HashSet<PathBuf> = sets.iter().cloned().collect();
    if matches!(layout, Layout::Tree(_)) {
        // An earlier test may have had all VMs.
        let parents: HashSet<PathBuf> = sets.iter().filter_map(|set| set.parent()).map(Path::to_owned).collect();
        sets.extend(parents.iter().flat_map(|parent| list::sets_below(parent)).flatten());
    }
    for point in sets.iter().filter_map(|set| Catalog::default().points(&Store::open(set).ok()?).ok()).flatten() {
        match layout {
            Layout::Flat(_) => copies.extend(point.manifest.images.iter().map(|image| image.name.clone())),
            Layout::NewVm(_, new_vm) => copies.extend(new_vm.file_names.values().cloned()),
            _ => copies.extend(point.paths_and_needs().map(String::from)),
        }
    }
    for file in Policy::Schedule.walk(directory) {
        let path = file?.path;
        let relative = path.strip_prefix(directory)?.to_string_lossy();
        let is_temporary = path.file_name().is_some_and(|name| Temporary::of(name.as_encoded_bytes()).is_some());
        if !is_temporary && !copies.contains(relative.rsplit_once("@before-").map_or(&*relative, |(image, _)| image)) {
            bail!(NeedsDecision(format!(
                "{} is not a test copy; choose an empty directory for --into, or add --allow-other-files or --force",
                escaped(&path)
            )));
        }
    }
    Ok(())
}

/// Rebuilds a damaged `set.json` from the manifests, if the administrator accepts that its safeguards are lost. Only a dry run
/// can get `None`.
pub(super) fn usable_state(lock: &StateLock<'_>, points: &[Point], point: &Point, options: &RestoreOptions) -> Result<Option<SetState>> {
    let create = || lock.read_or_create_state(points, &set_id(points), &point.manifest.primary).map(Some);
    let read = || if options.is_dry_run { read_state(lock.store, points) } else { create() };
    match read() {
        Err(error) if error.is::<DamagedState>() => {
            ensure!(
                options.allows.damaged_state,
                NeedsDecision(format!(
                    "{}. To restore without knowing which site is the primary one, add --allow-damaged-state or --force",
                    one_line(&error)
                ))
            );
            if options.is_dry_run {
                return Ok(None);
            }
            std::fs::rename(lock.store.entry(STATE_FILE), lock.store.entry(DAMAGED_STATE_FILE))?;
            read()
        }
        state => state,
    }
}

/// Nobody wants to fail over to a VM's configuration alone.
pub(super) fn require_disk(points: &[Point], point: &Point) -> Result<()> {
    let has_disk = |point: &&Point| point.manifest.disks().next().is_some();
    if has_disk(&point) {
        return Ok(());
    }
    let Some(last) = points.iter().filter(|old| old.is_complete).rfind(has_disk) else { return Ok(()) };
    let disks: Vec<String> = last.manifest.disks().map(|disk| escaped(&disk.name)).collect();
    bail!(NeedsDecision(format!(
        "the recovery point {} has no disk image; for the last one with {}, add --at {}. To restore anyway, add --allow-incomplete or --force",
        point.name(),
        disks.join(" and "),
        last.name()
    )))
}

/// Why a recovery point is restored.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Choice {
    /// The administrator expects the newest data.
    Newest,
    /// The administrator has named it, or another recovery point needs it.
    Deliberate,
}

/// Why newer data than that of the recovery point may exist.
fn staleness(store: &Store, state: &SetState, point: &Point, choice: Choice) -> Option<String> {
    if let Some(successor) = &state.successor {
        return Some(format!(
            "the other site took over {}, and none of its recovery points has arrived here, so this would restore stale data; run 'luna replica handover DIR' \
            there first, unless that site is lost",
            describe(successor)
        ));
    }
    if state.role(&store.volume) != Role::Primary {
        None
    } else if point.manifest.primary.is_same(&state.primary) {
        Some("this recovery point was taken at this site, so it has none of the other site's changes; to fail back, run 'luna replica handover DIR' there first".into())
    } else if state.confirmed_ms.is_some() && choice == Choice::Newest {
        // The sender has deleted its own recovery points for lack of space.
        Some(
            "this site has sent newer data than this recovery point holds; to fail back, run 'luna replica failover DIR' at the other site"
                .into(),
        )
    } else {
        None
    }
}

/// A sentence for each doubtful path that the set has never had. A stolen sender key could otherwise choose which files root creates or replaces.
fn new_paths(root: &Path, state: &SetState, point: &Point) -> Vec<String> {
    let mut doubts = Vec::new();
    for path in point.paths().filter(|path| !state.known_paths.iter().any(|known| known == path)) {
        let image = root.join(path);
        if !state.known_paths.iter().any(|known| Path::new(known).parent() == Path::new(path).parent()) {
            doubts.push(format!("{} is in another directory than the set's earlier images", escaped(&image)));
        } else if image.symlink_metadata().is_ok() {
            doubts.push(format!("{} exists, and has not belonged to this set so far", escaped(&image)));
        }
    }
    doubts
}

/// Fails if the recovery point may be stale, or if it names paths that the set has never had.
pub(super) fn require_no_doubt(options: &RestoreOptions, store: &Store, state: &SetState, point: &Point, choice: Choice) -> Result<()> {
    let root = whole_mount(store)?;
    let stale = if options.allows.stale { None } else { staleness(store, state, point, choice) };
    let paths = if options.allows.new_paths { Vec::new() } else { new_paths(&root, state, point) };
    let flags = match (&stale, &paths[..]) {
        (None, []) => return Ok(()),
        (Some(_), []) => "--allow-stale",
        (None, _) => "--allow-new-paths",
        (Some(_), _) => "--allow-stale --allow-new-paths",
    };
    let doubts = Vec::from_iter(stale.into_iter().chain(paths)).join("; ");
    bail!(NeedsDecision(format!("{doubts}. To restore anyway, add {flags} or --force")))
}

/// Somebody may have sent only some disks of the VM by hand.
pub(super) fn warn_of_dropped_images(points: &[Point], point: &Point) {
    let earlier: Vec<&Point> = points.iter().take_while(|other| other.name() != point.name()).collect();
    let Some(previous) = earlier.last() else { return };
    let is_renamed = |old: &Image| old.id.is_some() && point.manifest.images.iter().any(|image| image.id == old.id);
    let is_dropped = |old: &&Image| point.manifest.image_at(&old.path).is_none() && !is_renamed(old);
    let dropped: Vec<&String> = previous.manifest.images.iter().filter(is_dropped).map(|old| &old.path).collect();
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
pub(super) fn warn_of_leftovers(root: &Path, state: &SetState, point: &Point) {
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
