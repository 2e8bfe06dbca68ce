//! Lists the recovery points of a set, and chooses one.

use super::catalog::{Catalog, DamagedState, Point, STATE_FILE, describe, newest_point, point_of_manifest, read_state};
use super::defects;
use super::guests::{ReplicatedGuest, description_in, guests_of};
use super::report::{Role, seconds_since};
use super::store::Store;
use crate::rules::manifest::{Image, is_point_name};
use anyhow::{Context, Result, anyhow, ensure};
use jiff::Timestamp;
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::images::Policy;
use luna_client::local_time::{DayBound, from_unix_ms, is_in_future, is_latest, now_ms, parse_local, warn_if_in_future};
use luna_client::progress;
use luna_inventory::vms::Description;
use luna_inventory::vms::selection::{Candidate, Reach, VmSelector, require_unambiguous_among};
use std::path::{Path, PathBuf};

/// The images of a VM at one instant.
#[derive(Clone, Debug)]
pub struct RecoveryPoint {
    /// The same on both sites.
    pub name: String,
    /// When it was taken, by the clock of this site.
    pub time_ms: i64,
    /// Their paths are relative to the root of the volume.
    pub images: Vec<Image>,
}

impl RecoveryPoint {
    pub(crate) fn of(point: &Point) -> Self {
        Self { name: point.name().to_owned(), time_ms: point.time_ms, images: point.manifest.images.clone() }
    }

    /// How much of the VM's work a restore would lose.
    pub fn age_seconds(&self) -> u64 {
        seconds_since(self.time_ms)
    }
}

/// The content of a replica directory.
pub struct History {
    /// The role of this site in the set.
    pub role: Role,
    /// The complete recovery points, oldest first.
    pub points: Vec<RecoveryPoint>,
    /// The number of those that have lost a snapshot.
    pub incomplete: usize,
    /// When and where the other site took over, in words, if it has sent nothing since.
    pub takeover: Option<String>,
    /// What would keep the newest recovery point from starting at this site.
    pub defects: Vec<String>,
    /// The paths of the disks that have left the set without an acknowledgment.
    pub departed: Vec<String>,
}

/// The value of `--at`.
#[derive(Clone, Debug)]
pub enum At {
    /// The recovery point with this name.
    Name(String),
    /// The newest recovery point that is not later than this.
    Time(Timestamp),
}

impl At {
    /// Reads `latest`, a name or a time. A time without an offset is in the time zone of this host, and a day stands for its end.
    pub fn parse(text: &str) -> Result<Self> {
        warn_if_in_future(Some(text));
        if is_latest(text) { Ok(Self::Time(Timestamp::MAX)) } else { Self::parse_with(text, DayBound::End) }
    }

    pub(crate) fn parse_with(text: &str, bound: DayBound) -> Result<Self> {
        if is_point_name(text) {
            return Ok(Self::Name(text.to_owned()));
        }
        parse_local(text, bound)
            .map(Self::Time)
            .ok_or_else(|| anyhow!("expected the name of a recovery point, or a time such as '2026-12-22 10:15'"))
    }
}

/// The recovery points up to a time. Their order is certain and their times are not, so a slow clock must not pass off new data as old.
pub(crate) fn not_later_than(points: &[Point], time: Timestamp) -> Vec<&Point> {
    // Times are shown in whole seconds, and the time that is shown must select its recovery point.
    let is_later = |time_ms: i64| time_ms.div_euclid(1000) > time.as_second();
    let mut matches = Vec::new();
    let mut reached_ms = i64::MIN;
    for point in points {
        let has_gone_back = point.time_ms < reached_ms;
        let time_ms = if has_gone_back { reached_ms.max(point.manifest.time_ms) } else { point.time_ms };
        if !is_later(time_ms) {
            matches.push(point);
        }
        // A fast clock must not hide all recovery points that follow.
        let agreed_ms = point.time_ms.min(point.manifest.time_ms);
        if !is_in_future(agreed_ms, now_ms()) {
            reached_ms = reached_ms.max(agreed_ms);
        }
    }
    matches
}

/// The newest complete recovery point that matches.
pub(crate) fn choose<'a>(store: &Store, points: &'a [Point], at: Option<&At>) -> Result<&'a Point> {
    let directory = luna_client::paste::path(&store.path);
    ensure!(!points.is_empty(), "there is no recovery point in {directory}; wait until the first copy has finished");
    let matches: Vec<&Point> = match at {
        None => points.iter().collect(),
        Some(At::Name(name)) => points.iter().filter(|point| point.name() == name).collect(),
        Some(At::Time(time)) => not_later_than(points, *time),
    };
    let mut candidates = matches.into_iter().rev().peekable();
    while let Some(point) = candidates.next_if(|point| !point.is_complete) {
        progress::notice(format!("skipping the recovery point {}, because one of its snapshots has been deleted", point.name()));
    }
    let oldest = from_unix_ms(points[0].time_ms).unwrap_or_default();
    candidates.next().with_context(|| {
        format!("no complete recovery point matches, and the oldest is from {oldest}; see 'luna replica list {directory}'")
    })
}

/// Lists what a replica directory can restore. Changes nothing.
pub fn history(directory: &Path) -> Result<History> {
    let store = &Store::open(directory)?;
    let mut points = Catalog::default().points(store)?;
    require_replica_directory(store, &points)?;
    let state = match read_state(store, &points) {
        Err(error) if error.is::<DamagedState>() => {
            progress::warn(format!("{}; the recovery points do not depend on it", one_line(&error)));
            None
        }
        state => state?,
    };
    let incomplete = points.iter().filter(|point| !point.is_complete).count();
    points.retain(|point| point.is_complete);
    let role = state.as_ref().map_or(Role::Replica, |state| state.role(&store.volume));
    let takeover = state.as_ref().and_then(|state| state.successor.as_ref()).map(describe);
    let defects = points.last().map_or_default(|newest| defects::at_this_site(store, &newest.manifest));
    let departed = points.last().map_or_default(|newest| newest.manifest.gaps.departed.clone());
    Ok(History { role, defects, departed, points: points.iter().map(RecoveryPoint::of).collect(), incomplete, takeover })
}

pub(crate) fn require_replica_directory(store: &Store, points: &[Point]) -> Result<()> {
    ensure!(
        !points.is_empty() || store.entry(STATE_FILE).exists(),
        "{} is not a replica directory; specify the directory to which the VMs are replicated",
        escaped(&store.path)
    );
    Ok(())
}

/// The replica directories in and below `root`, sorted. A directory that cannot be read is among them, so that its VM is not overlooked.
pub fn sets_below(root: &Path) -> Result<Vec<PathBuf>> {
    let is_set_file = |name: &str| name == STATE_FILE || point_of_manifest(name).is_some();
    let mut sets = Vec::new();
    let mut pending = vec![Store::open(root)?.path];
    while let Some(directory) = pending.pop() {
        let Ok(listing) = Policy::Schedule.list(&directory) else {
            sets.push(directory);
            continue;
        };
        if listing.files.iter().filter_map(|file| file.path.file_name()?.to_str()).any(is_set_file) {
            sets.push(directory);
        }
        pending.extend(listing.directories);
    }
    ensure!(!sets.is_empty(), "there is no replica directory in or below {}", escaped(root));
    sets.sort();
    Ok(sets)
}

/// Whose names select a replica directory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Guests {
    /// Only that of its newest recovery point. A deletion would affect the others too.
    Present,
    /// Also the guests that have had its ID or path before.
    PresentAndFormer,
}

/// The replica directory in or below `root` of the VM with this ID, name or path.
pub fn set_of_vm(root: &Path, vm: &Path, scope: Guests) -> Result<PathBuf> {
    let mut sets = sets_below(root)?;
    let describe_vm = |set: &Path| {
        let store = Store::open(set).ok()?;
        let mut guests = guests_of(&store, &Catalog::default().points(&store).ok()?);
        let present = guests.pop()?;
        if scope == Guests::PresentAndFormer
            && !present.is_called(vm)
            && let Some(former) = guests.into_iter().rfind(|guest| guest.is_called(vm))
        {
            let Description { source, names, .. } = former.description?;
            return Some(Candidate { source, names, is_discontinued: true, ..Candidate::default() });
        }
        let Description { source, names, .. } = present.description.or_else(|| without_definition(set, present.points.last()?))?;
        Some(Candidate { source, names, ..Candidate::default() })
    };
    let candidate = |set: &PathBuf| Candidate { directory: Some(set.clone()), ..describe_vm(set).unwrap_or_default() };
    let candidates: Vec<Candidate> = sets.iter().map(candidate).collect();
    let selector = VmSelector { candidates: &candidates, reach: Reach::Single };
    let index = selector.select(vm)?.indexes.pop().with_context(|| {
        format!("there is no replica of {}; 'luna replica list {}' shows the VMs", escaped(vm), luna_client::paste::path(root))
    })?;
    selector.point_out_guest(vm, &candidates[index], &[]);
    Ok(sets.swap_remove(index))
}

/// Narrows `--at` to the recovery points of the guest with this name, if the set also has those of other guests.
pub fn point_of_guest(set: &Path, vm: &Path, at: Option<At>) -> Result<Option<At>> {
    let store = Store::open(set)?;
    let mut points = Catalog::default().points(&store)?;
    let (named, others): (Vec<ReplicatedGuest>, Vec<ReplicatedGuest>) =
        guests_of(&store, &points).into_iter().partition(|guest| guest.is_called(vm));
    let is_of_other = |point: &Point| others.iter().any(|guest| guest.has(point));
    if named.is_empty() || others.is_empty() || !is_of_other(choose(&store, &points, at.as_ref())?) {
        return Ok(at);
    }
    points.retain(|point| !is_of_other(point));
    Ok(Some(At::Name(choose(&store, &points, at.as_ref())?.name().to_owned())))
}

/// Fails if the replica directory of one VM is given as a plain word, and that is the name of the guest in a directory beside it.
pub fn require_unambiguous_directory(given: &Path) -> Result<()> {
    // The command itself reports a directory that cannot be read.
    let Ok(path) = given.canonicalize() else { return Ok(()) };
    let has_other_name = |guest: Description| !guest.names.iter().any(|name| path.ends_with(name));
    let Some(parent) = path.parent().filter(|_| newest_description(&path).is_some_and(has_other_name)) else { return Ok(()) };
    let candidate = |set: PathBuf| Some(Candidate { names: newest_description(&set)?.names, source: set, ..Candidate::default() });
    let neighbors = Policy::Schedule.list(parent).unwrap_or_default().directories;
    require_unambiguous_among(given, &path, neighbors.into_iter().filter_map(candidate).collect())
}

/// A point does not record the path of a VM that no platform knows, but a policy names the replica directory after the end of that path.
fn without_definition(set: &Path, newest: &Point) -> Option<Description> {
    let name = set.file_name()?.to_str()?;
    let mut paths = newest.manifest.images.iter().flat_map(|image| Path::new(&image.path).ancestors());
    let source = paths.find(|path| path.ends_with(name) || path.ends_with(name.replace('+', "/")))?;
    Some(Description { source: source.to_owned(), ..Description::default() })
}

/// That of the guest in the newest recovery point.
fn newest_description(set: &Path) -> Option<Description> {
    description_in(set, &newest_point(set)?.1)
}
