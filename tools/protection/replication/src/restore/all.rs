//! Decides which of the sets below a directory are restored together, and restores them.

use super::doubts::require_no_other_files;
use super::files::{Action, Layout, compare};
use super::options::RestoreOptions;
use super::set::{Restore, Restored, chosen_point, open_registry, register_only};
use super::standing::Standing;
use crate::catalog::{Point, read_state};
use crate::decision::NeedsDecision;
use crate::store::Store;
use crate::{list, regrouping};
use anyhow::{Result, bail};
use luna_client::escape::escaped;
use luna_client::progress;
use std::path::{Path, PathBuf};

struct Set {
    directory: PathBuf,
    standing: Standing,
    /// The recovery point that the options select, if there is one.
    point: Option<Point>,
}

impl Set {
    fn paths(&self) -> impl Iterator<Item = &str> {
        self.point.iter().flat_map(Point::paths)
    }

    /// Another one of `sets` that has an image with the same path.
    fn rival<'a>(&self, sets: &'a [Self]) -> Option<&'a Self> {
        sets.iter().find(|other| other.directory != self.directory && other.paths().any(|path| self.paths().any(|own| own == path)))
    }

    fn is_due(&self, options: &RestoreOptions) -> bool {
        match self.standing {
            Standing::Replica => true,
            // The VM may have run here since, so only --at repeats its failover.
            Standing::TakenOver => options.at.is_some() || options.is_test(),
            Standing::Sending => false,
        }
    }
}

/// Restores every set in and below the directory, and continues after a failure. Test copies keep their paths, below [`RestoreOptions::into`].
pub fn restore_all(options: &RestoreOptions) -> Result<Vec<(PathBuf, Result<Restored>)>> {
    let read = |directory: PathBuf| Set { standing: Standing::of(&directory), point: chosen_point(options, &directory).ok(), directory };
    let mut sets: Vec<Set> = list::sets_below(&options.dir)?.into_iter().map(read).collect();
    drop_regrouped(options, &mut sets);
    drop_superseded(&mut sets);
    let (due, mut own): (Vec<Set>, Vec<Set>) = sets.into_iter().partition(|set| set.is_due(options));
    let taken_over: Vec<Set> = own.extract_if(.., |set| options.registers && set.standing == Standing::TakenOver).collect();
    if due.is_empty() && taken_over.is_empty() {
        bail!(NeedsDecision(format!(
            "this is already the primary site of all sets in {}; to fail over from here, run the command at the other site",
            escaped(&options.dir)
        )));
    }
    let mut results = Vec::new();
    if let Some(first) = taken_over.first() {
        let registry = open_registry(options, &first.directory)?;
        results.extend(taken_over.iter().map(|set| (set.directory.clone(), register_only(options, &registry, &set.directory))));
    }
    for set in &own {
        progress::notice(format!("skipping {}, because this is its primary site", escaped(&set.directory)));
    }
    results.extend(restore_together(options, &due)?);
    Ok(results)
}

/// A set stays while no other one has its paths, because it is then the only one with its files at the chosen time.
fn drop_regrouped(options: &RestoreOptions, sets: &mut Vec<Set>) {
    let mut contested =
        Vec::from_iter(sets.iter().filter(|set| set.is_due(options) && set.rival(sets).is_some()).map(|set| set.directory.clone()));
    if contested.is_empty() {
        return;
    }
    let regrouped = regrouping::regrouped_among(sets.iter().map(|set| &set.directory));
    contested.retain(|directory| regrouped.contains(directory));
    for set in sets.extract_if(.., |set| contested.contains(&set.directory)) {
        progress::notice(format!("skipping {}, because its disks now belong to other VMs", escaped(&set.directory)));
    }
}

fn drop_superseded(sets: &mut Vec<Set>) {
    let chosen = Vec::from_iter(sets.iter().filter_map(|set| Some((set.directory.clone(), set.point.clone()?))));
    for (directory, successor) in regrouping::superseded_among(&chosen) {
        progress::warn(format!("skipping {}, because {} has a newer copy of its guest", escaped(&directory), escaped(successor)));
        sets.retain(|set| set.directory != directory);
    }
}

/// The images of all sets are placed before any set is completed, because a clone can be judged only after its template has been restored.
fn restore_together(options: &RestoreOptions, sets: &[Set]) -> Result<Vec<(PathBuf, Result<Restored>)>> {
    let layout = options.into.as_deref().map_or(Layout::Failover, Layout::Tree);
    let directories: Vec<PathBuf> = sets.iter().map(|set| set.directory.clone()).collect();
    require_no_other_files(options, layout, &directories)?;
    let restore = Restore::open(options, layout, &Vec::from_iter(sets.iter().flat_map(Set::paths)))?;
    let place_images = |set: &Set| {
        if let Some(rival) = set.rival(sets) {
            bail!(NeedsDecision(format!(
                "{} has the same images; compare their recovery points with 'luna replica list', and fail over to the right set by itself",
                escaped(&rival.directory)
            )));
        }
        if options.replace && !options.allows.new_paths && !options.is_test() {
            require_known_images(options, &set.directory)?;
        }
        restore.place_images(&set.directory)
    };
    let placed: Vec<_> = sets.iter().map(place_images).collect();
    Ok(directories.into_iter().zip(placed.into_iter().map(|placed| restore.complete(placed?))).collect())
}

/// Anybody with the sender's key can create a set that names the images of this site's own VMs.
fn require_known_images(options: &RestoreOptions, set: &Path) -> Result<()> {
    let store = Store::open(set)?;
    let has_been_here = read_state(&store, &[]).ok().flatten().is_some_and(|state| !state.disks.is_empty() || state.is_restoring);
    if has_been_here {
        return Ok(());
    }
    let images = compare(Layout::Failover, &store, &chosen_point(options, set)?)?;
    if let Some(replaced) = images.iter().find(|image| image.action == Action::Replaced) {
        bail!(NeedsDecision(format!("{} may belong to another VM; check that, and restore this set by itself", escaped(&replaced.image))));
    }
    Ok(())
}
