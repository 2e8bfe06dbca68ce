//! Restores one set in two steps: its own images, and then what it needs from other sets, and its guests.

use super::doubts::{Choice, require_disk, require_no_doubt, usable_state, warn_of_dropped_images, warn_of_leftovers};
use super::files::{Action, Layout, RestoredImage, apply, compare, create_directory, plan};
use super::needs::{broken_references, restore_link, restore_need, writes_outside};
use super::options::RestoreOptions;
use crate::catalog::{Catalog, Point, read_state, this_site};
use crate::defects;
use crate::guests::guests_of;
use crate::list::{self, RecoveryPoint};
use crate::register::{register, whole_mount};
use crate::rules::primary::{Member, SetState};
use crate::status::Status;
use crate::store::{StateLock, Store, split_at_existing};
use anyhow::{Context, Result, anyhow};
use luna_client::failure::one_line;
use luna_client::progress;
use luna_guests::recovery::{Outcome, Recovery, Site, Stamps, register_restored};
use luna_inventory::jobs::JobStore;
use luna_inventory::test_copies;
use luna_inventory::vm_files::FileId;
use luna_recovery::{Kind, Request};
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
pub(super) struct Placed {
    directory: PathBuf,
    point: Point,
    images: Vec<RestoredImage>,
    recovery: Recovery,
}

/// What all sets of a command have in common.
pub(super) struct Restore<'a> {
    options: &'a RestoreOptions,
    layout: Layout<'a>,
    site: Rc<Site>,
}

pub(super) fn chosen_point(options: &RestoreOptions, set: &Path) -> Result<Point> {
    let store = Store::open(set)?;
    list::choose(&store, &Catalog::default().points(&store)?, options.at.as_ref()).cloned()
}

/// The site for [`register_only`], on the volume of this set.
pub(super) fn open_registry(options: &RestoreOptions, set: &Path) -> Result<Rc<Site>> {
    let root = whole_mount(&Store::open(set)?)?;
    let request = Request { kind: Kind::Registration, replaces: options.replace, registers: true, overrides: options.overrides };
    Ok(Site::new(Some(&root), &root, request)?.into())
}

/// Defines the guests of a set that has already failed over. Its images may have newer data by now, so they are left alone.
pub(super) fn register_only(options: &RestoreOptions, registry: &Rc<Site>, set: &Path) -> Result<Restored> {
    let point = chosen_point(options, set)?;
    let outcome = register_restored(registry, &Vec::from_iter(point.paths()), options.is_dry_run)?;
    Ok(Restored { point: RecoveryPoint::of(&point), images: Vec::new(), defects: outcome.defects.clone(), departed: Vec::new(), outcome })
}

fn warn_of_earlier_guest(store: &Store, points: &[Point], point: &Point) {
    let mut guests = guests_of(store, points);
    guests.pop();
    if let Some(earlier) = guests.iter().find(|guest| guest.has(point)) {
        let name = earlier.description.as_ref().map_or_default(|guest| format!(" ({})", guest.title()));
        progress::warn(format!("the recovery point {} is of an earlier guest{name} than the newest one", point.name()));
    }
}

impl<'a> Restore<'a> {
    /// `claimed` has the paths of all sets that the command restores.
    pub(super) fn open(options: &'a RestoreOptions, layout: Layout<'a>, claimed: &[&str]) -> Result<Self> {
        let kind = match layout {
            Layout::Failover => Kind::Failover,
            Layout::Flat(_) | Layout::Tree(_) => Kind::Copy,
            Layout::NewVm(..) => Kind::NewVm,
        };
        let registers = options.registers || kind == Kind::NewVm;
        let request = Request { kind, replaces: options.replace, registers, overrides: options.overrides };
        let root = JobStore::holding(&options.dir).ok().map(|(store, _)| store.root);
        let (existing, missing) = split_at_existing(layout.test_directory().or(root.as_deref()).unwrap_or(&options.dir))?;
        let directory = existing.join(missing);
        let mut site = Site::new(root.as_deref(), &directory, request)?;
        site.newcomer = options.new_name.clone().map(|name| luna_guests::recovery::Newcomer { name, is_clone: false }).into();
        site.all_files = claimed.iter().map(|path| directory.join(path)).collect();
        Ok(Self { options, layout, site: site.into() })
    }

    pub(super) fn place_images(&self, directory: &Path) -> Result<Placed> {
        let Self { options, layout, ref site } = *self;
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
        if let Some(state) = &state {
            require_no_doubt(options, &store, state, point, if options.at.is_some() { Choice::Deliberate } else { Choice::Newest })?;
        }
        let stamps = Stamps::take(point.paths().filter_map(|path| layout.place_of(&store, path).ok()));
        let mut images = compare(layout, &store, point)?;
        let was_begun = state.as_ref().is_some_and(|state| state.is_restoring);
        warn_of_earlier_guest(&store, &points, point);
        let recovery = plan(site, layout, &store, point, &mut images, was_begun)?;
        let mut placed = Placed { directory: directory.to_owned(), point: point.clone(), images, recovery };
        if options.is_dry_run {
            return Ok(placed);
        }
        placed.recovery.require_unchanged(&stamps)?;
        if let Some(state) = state {
            placed.take_over(&lock, state)?;
        } else if let Some(directory) = layout.test_directory() {
            create_directory(directory, point.manifest.disks().find_map(|disk| disk.directory_rights()).as_ref())?;
            test_copies::mark(directory)?;
            apply(&mut placed.images, point.name())?;
        }
        Ok(placed)
    }

    pub(super) fn complete(&self, mut placed: Placed) -> Result<Restored> {
        let store = Store::open(&placed.directory)?;
        let mut defects = defects::describe(&placed.point.manifest, &[]);
        for path in self.layout.needs(&placed.point) {
            match restore_need(self.options, self.layout, &store, &placed.point, path, &placed.recovery) {
                Ok(image) => placed.images.extend(image),
                Err(error) => defects.push(format!("cannot restore {path}: {}", one_line(&error))),
            }
        }
        let outcome = if self.options.is_dry_run { placed.recovery.preview() } else { self.finish(&store, &mut placed, &mut defects)? };
        defects.extend_from_slice(&outcome.defects);
        let Placed { point, mut images, .. } = placed;
        // A new VM gets no copy of the original's definition.
        images.retain(|restored| restored.action != Action::Unchanged || restored.image.exists());
        Ok(Restored { point: RecoveryPoint::of(&point), images, defects, outcome, departed: point.manifest.gaps.departed.clone() })
    }

    /// Creates the symbolic links, and prepares the guests.
    fn finish(&self, store: &Store, placed: &mut Placed, defects: &mut Vec<String>) -> Result<Outcome> {
        let Self { options, layout, ref site } = *self;
        let Placed { point, images, recovery, .. } = placed;
        for (link, target) in layout.links(point) {
            if let Err(error) = restore_link(options, layout, store, point, link, target) {
                defects.push(one_line(&error));
            }
        }
        if let Some(directory) = layout.test_directory() {
            let directory = directory.canonicalize()?;
            defects.extend(images.iter().flat_map(|restored| writes_outside(&directory, &restored.image)));
        }
        if let Layout::NewVm(directory, _) = layout {
            test_copies::add_guest(directory, images.iter().map(|restored| restored.image.as_path()))?;
            // Only now can the headers of its templates be read.
            *recovery = plan(site, layout, store, point, &mut compare(layout, store, point)?, false)?;
        }
        let finished = recovery.finish();
        defects.extend(broken_references(layout, store, point, images, recovery));
        if !options.is_test() && !recovery.plan.steps.is_empty() {
            end_restore(store)?;
        }
        let advice = if options.is_test() { "delete them, and try again" } else { "remove the cause, and run 'luna vm register DIR VM'" };
        finished.map_err(|error| anyhow!("the files are restored, but {}; {advice}", one_line(&error)))
    }
}

impl Placed {
    /// Makes this site the primary one, and puts the images at their real paths.
    fn take_over(&mut self, lock: &StateLock<'_>, mut state: SetState) -> Result<()> {
        let Self { point, images, recovery, .. } = self;
        let store = lock.store;
        let occasion = recovery.keep_present_state(point.name())?;
        warn_of_leftovers(&whole_mount(store)?, &state, point);
        state.remember_paths(point.paths());
        let was_replica = state.primary.volume != store.volume;
        state.begin_restore(this_site(store, 0));
        lock.write_state(&state)?;
        apply(images, &occasion).context("the restore is incomplete; remove the cause, and run the command again")?;
        state.is_restoring = !recovery.plan.steps.is_empty();
        let disks = point.manifest.images.iter().zip(images).filter(|(entry, _)| entry.is_disk());
        state.disks = disks.map(|(entry, restored)| Member { path: entry.path.clone(), id: FileId::of(&restored.image).ok() }).collect();
        state.departed.clone_from(&point.manifest.gaps.departed);
        lock.write_state(&state)?;
        // The images are usable even if any of this fails.
        if was_replica {
            let _ = lock.update_status(|status| *status = Status { keep_days: status.keep_days, ..Status::default() });
        }
        let _ = register(store);
        let _ = crate::incoming::discard_if_idle(store);
        Ok(())
    }
}

/// Until this is recorded, a repeated command does all steps again, instead of taking the old firmware state of this host for the current one.
fn end_restore(store: &Store) -> Result<()> {
    let lock = store.lock_state()?;
    let Some(mut state) = read_state(store, &[])? else { return Ok(()) };
    state.is_restoring = false;
    lock.write_state(&state)
}
