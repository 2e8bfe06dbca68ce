//! Turns a recovery point into disk images, for a failover, a failback or a test.
//!
//! Invariants:
//! - No content is lost: an image is replaced only after a snapshot of it is durable.
//! - The new epoch is durable before the first image is touched, so the old site is refused from then on.

mod doubts;
mod files;
mod needs;
mod options;

use crate::catalog::{Catalog, Point, read_state, this_site};
use crate::decision::NeedsDecision;
use crate::list::{self, At, RecoveryPoint};
use crate::register::{register, whole_mount};
use crate::rules::primary::{Member, Role, SetState};
use crate::status::Status;
use crate::store::{Store, split_at_existing};
use crate::{defects, regrouping};
use anyhow::{Context, Result, bail, ensure};
use doubts::{require_disk, require_no_doubt, require_no_other_files, usable_state, warn_of_dropped_images, warn_of_leftovers};
pub use files::{Action, RestoredImage};
use files::{Layout, apply, compare, plan};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::images::test_copies;
use luna_client::images::vm::FileId;
use luna_client::jobs::JobStore;
use luna_client::progress;
use luna_guests::recovery::{NewVm, Outcome, Recovery, Site, register_restored};
use luna_recovery::{Kind, Request};
use needs::{broken_references, restore_link, restore_need, writes_outside};
pub use options::{Allowances, RestoreOptions};
use std::path::{Path, PathBuf};
use std::rc::Rc;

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
    /// What has become of its guests.
    pub outcome: Outcome,
}

/// A set whose own images are in place.
struct RestoredSet {
    point: Point,
    images: Vec<RestoredImage>,
    recovery: Recovery,
}

/// `claimed` has the paths of all sets that the command restores.
fn open_site(options: &RestoreOptions, layout: Layout<'_>, claimed: &[String]) -> Result<Rc<Site>> {
    let kind = match layout {
        Layout::Failover => Kind::Failover,
        Layout::Flat(_) | Layout::Tree(_) => Kind::Copy,
        Layout::NewVm(..) => Kind::NewVm,
    };
    let request =
        Request { kind, replaces: options.replace, registers: options.registers || kind == Kind::NewVm, overrides: options.overrides };
    let root = JobStore::holding(&options.dir).ok().map(|(store, _)| store.root);
    let (existing, missing) = split_at_existing(layout.test_directory().or(root.as_deref()).unwrap_or(&options.dir))?;
    let directory = existing.join(missing);
    let mut site = Site::new(root.as_deref(), &directory, request)?;
    site.new_name.clone_from(&options.new_name);
    site.all_files = claimed.iter().map(|path| directory.join(path)).collect();
    Ok(site.into())
}

/// Creates the images of a recovery point as clones. Unless they are test copies, this site becomes the primary one.
pub fn restore(options: &RestoreOptions) -> Result<Restored> {
    if options.registers && !options.replace && options.at.is_none() && is_own(&options.dir, false).unwrap_or(false) {
        return register_only(options, &open_registry(options, &options.dir)?, &options.dir);
    }
    let Some((name, directory)) = options.new_name.as_ref().zip(options.into.as_ref()) else {
        return restore_alone(options, options.into.as_deref().map_or(Layout::Failover, Layout::Flat));
    };
    let store = Store::open(&options.dir)?;
    let points = Catalog::default().points(&store)?;
    let point = list::choose(&store, &points, options.at.as_ref())?;
    let origins: Vec<&str> = point.paths().chain(point.manifest.gaps.needs.iter().map(String::as_str)).collect();
    let new_vm = NewVm::new(name, origins.iter().copied());
    restore_alone(&RestoreOptions { at: Some(At::Name(point.name().to_owned())), ..options.clone() }, Layout::NewVm(directory, &new_vm))
}

fn restore_alone(options: &RestoreOptions, layout: Layout<'_>) -> Result<Restored> {
    require_no_other_files(options, layout, std::slice::from_ref(&options.dir))?;
    let site = open_site(options, layout, &[])?;
    complete(options, &site, layout, &options.dir, restore_set(options, &site, layout, &options.dir)?)
}

fn open_registry(options: &RestoreOptions, set: &Path) -> Result<Rc<Site>> {
    let root = whole_mount(&Store::open(set)?)?;
    let request = Request { kind: Kind::Registration, replaces: options.replace, registers: true, overrides: options.overrides };
    Ok(Site::new(Some(&root), &root, request)?.into())
}

/// Defines the guests of a set that has already failed over. Its images may have newer data by now, so they are left alone.
fn register_only(options: &RestoreOptions, registry: &Rc<Site>, set: &Path) -> Result<Restored> {
    let store = Store::open(set)?;
    let points = Catalog::default().points(&store)?;
    let point = list::choose(&store, &points, None)?;
    let outcome = register_restored(registry, &Vec::from_iter(point.paths()), options.is_dry_run)?;
    Ok(Restored { point: RecoveryPoint::of(point), images: Vec::new(), defects: outcome.defects.clone(), departed: Vec::new(), outcome })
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
    let chosen = sets.iter().chain(&own).filter_map(|set| Some((set.clone(), chosen_point(options, set).ok()?)));
    for (set, successor) in regrouping::superseded_among(&Vec::from_iter(chosen)) {
        progress::warn(format!("skipping {}, because {} has a newer copy of its guest", escaped(&set), escaped(successor)));
        sets.retain(|other| *other != set);
        own.retain(|other| *other != set);
    }
    let taken_over: Vec<_> = own.extract_if(.., |set| options.registers && is_own(set, true).is_ok_and(|has_sent| !has_sent)).collect();
    let mut all = Vec::new();
    if let Some(first) = taken_over.first() {
        let registry = open_registry(options, first)?;
        all.extend(taken_over.iter().map(|set| (set.clone(), register_only(options, &registry, set))));
    }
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
    let site = open_site(options, layout, &claims.concat())?;
    let restore_one = |(set, paths): (&PathBuf, &Vec<String>)| {
        let mut rivals = sets.iter().zip(&claims).filter(|(other, theirs)| *other != set && paths.iter().any(|path| theirs.contains(path)));
        if let Some((other, _)) = rivals.next() {
            bail!(NeedsDecision(format!("{} has the same images; restore the right set by itself", escaped(other))));
        }
        require_known_images(options, set)?;
        restore_set(options, &site, layout, set)
    };
    let results: Vec<_> = sets.iter().zip(&claims).map(restore_one).collect();
    for (set, result) in sets.into_iter().zip(results) {
        let restored = result.and_then(|restored| complete(options, &site, layout, &set, restored));
        all.push((set, restored));
    }
    Ok(all)
}

fn chosen_point(options: &RestoreOptions, set: &Path) -> Result<Point> {
    let store = Store::open(set)?;
    list::choose(&store, &Catalog::default().points(&store)?, options.at.as_ref()).cloned()
}

fn paths_to_restore(options: &RestoreOptions, set: &Path) -> Result<Vec<String>> {
    Ok(chosen_point(options, set)?.paths().map(String::from).collect())
}

/// Anybody with the sender's key can create a set that names the images of this site's own VMs.
fn require_known_images(options: &RestoreOptions, set: &Path) -> Result<()> {
    let store = Store::open(set)?;
    let is_new_here = || read_state(&store, &[]).ok().flatten().is_none_or(|state| state.disks.is_empty() && !state.is_restoring);
    if options.replace && !options.allows.new_paths && !options.is_test() && is_new_here() {
        let points = Catalog::default().points(&store)?;
        let steps = compare(Layout::Failover, &store, list::choose(&store, &points, options.at.as_ref())?)?;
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

/// Adds the files that the images need from other sets, and then prepares the guests.
fn complete(options: &RestoreOptions, site: &Rc<Site>, layout: Layout<'_>, set: &Path, restored: RestoredSet) -> Result<Restored> {
    let RestoredSet { point, mut images, mut recovery } = restored;
    let store = Store::open(set)?;
    let gaps = &point.manifest.gaps;
    let mut defects = defects::describe(&point.manifest, &[]);
    for path in gaps.needs.iter().filter(|_| !matches!(layout, Layout::Flat(_))) {
        match restore_need(options, layout, &store, &point, path, &recovery) {
            Ok(image) => images.extend(image),
            Err(error) => defects.push(format!("cannot restore {path}: {}", one_line(&error))),
        }
    }
    let outcome = if options.is_dry_run {
        recovery.preview()
    } else {
        for (link, target) in gaps.links.iter().filter(|_| layout.has_links()) {
            defects.extend(restore_link(options, layout, &store, &point, link, target).err().as_ref().map(one_line));
        }
        if let Some(directory) = layout.test_directory().map(Path::canonicalize).transpose()? {
            defects.extend(images.iter().flat_map(|restored| writes_outside(&directory, &restored.image)));
        }
        if let Layout::NewVm(directory, _) = layout {
            test_copies::add_guest(directory, images.iter().map(|restored| restored.image.as_path()))?;
            // Only now can the headers of its templates be read.
            recovery = plan(site, layout, &store, &point, &mut compare(layout, &store, &point)?, false)?;
        }
        let finished = recovery.finish();
        defects.extend(broken_references(layout, &store, &point, &images, &recovery));
        if !options.is_test() && !recovery.plan.steps.is_empty() {
            end_restore(&store)?;
        }
        let advice = if options.is_test() { "delete them, and try again" } else { "remove the cause, and run 'luna vm register'" };
        finished.map_err(|error| anyhow::anyhow!("the files are restored, but {}; {advice}", one_line(&error)))?
    };
    defects.extend_from_slice(&outcome.defects);
    // A new VM gets no copy of the original's definition.
    images.retain(|restored| restored.action != Action::Unchanged || restored.image.exists());
    Ok(Restored { point: RecoveryPoint::of(&point), images, defects, outcome, departed: gaps.departed.clone() })
}

/// Until then, a repeated command does all steps again, instead of taking the old firmware state of this host for the current one.
fn end_restore(store: &Store) -> Result<()> {
    let lock = store.lock_state()?;
    let Some(mut state) = read_state(store, &[])? else { return Ok(()) };
    state.is_restoring = false;
    lock.write_state(&state)
}

fn restore_set(options: &RestoreOptions, site: &Rc<Site>, layout: Layout<'_>, directory: &Path) -> Result<RestoredSet> {
    let store = Store::open(directory)?;
    let mut catalog = Catalog::default();
    // The lock would leave its file in a directory that was named by mistake.
    if catalog.points(&store)?.is_empty() {
        list::choose(&store, &[], None)?;
    }
    let lock = store.lock_state()?;
    let points = catalog.points(&store)?;
    let point = list::choose(&store, &points, options.at.as_ref())?;
    if !options.allows.incomplete {
        require_disk(&points, point)?;
    }
    warn_of_dropped_images(&points, point);
    let state = if options.is_test() { None } else { usable_state(&lock, &points, point, options)? };
    state.iter().try_for_each(|state| require_no_doubt(options, &store, state, point, options.at.is_none()))?;
    let mut images = compare(layout, &store, point)?;
    let recovery = plan(site, layout, &store, point, &mut images, state.as_ref().is_some_and(|state| state.is_restoring))?;
    if let Some(directory) = layout.test_directory().filter(|_| !options.is_dry_run) {
        test_copies::mark(directory)?;
        apply(&mut images, point.name())?;
    }
    let Some(mut state) = state.filter(|_| !options.is_dry_run) else { return Ok(RestoredSet { point: point.clone(), images, recovery }) };
    let occasion = recovery.keep_present_state(point.name())?;
    warn_of_leftovers(&whole_mount(&store)?, &state, point);
    state.remember_paths(point.paths());
    let takes_over = state.primary.volume != store.volume;
    state.begin_restore(this_site(&store, 0));
    lock.write_state(&state)?;
    apply(&mut images, &occasion).context("the restore is incomplete; remove the cause, and run the command again")?;
    state.is_restoring = !recovery.plan.steps.is_empty();
    let disks = point.manifest.images.iter().zip(&images).filter(|(entry, _)| entry.is_disk());
    state.disks = disks.map(|(entry, step)| Member { path: entry.path.clone(), id: FileId::of(&step.image).ok() }).collect();
    state.departed.clone_from(&point.manifest.gaps.departed);
    lock.write_state(&state)?;
    // The images are usable even if any of this fails.
    if takes_over {
        let _ = lock.update_status(|status| *status = Status { keep_days: status.keep_days, ..Status::default() });
    }
    let _ = register(&store);
    let _ = crate::incoming::discard_if_idle(&store);
    Ok(RestoredSet { point: point.clone(), images, recovery })
}
