//! Deletes received recovery points: by the retention rule, to get out of a full state, or on request.
//!
//! Invariant: none of these deletes a last good copy; see `last_copies`.

use super::catalog::{Catalog, Point};
use super::defects;
use super::list::{self, At, RecoveryPoint};
use super::status::Status;
use super::store::{StateLock, Store};
use crate::rules::retention::{self, Arrival, DAY_MS};
use anyhow::Result;
use luna_client::local_time::{DayBound, is_in_future, now_ms};
use std::collections::HashSet;
use std::path::Path;

/// The names of the newest recovery point, the newest complete one, the newest with a disk, the newest without defects, and the last one of
/// each disk whose departure has not been acknowledged.
fn last_copies<'a>(store: &Store, points: &'a [Point]) -> HashSet<&'a str> {
    let Some(newest) = points.last() else { return HashSet::new() };
    let last = |is_match: &dyn Fn(&Point) -> bool| points.iter().rfind(|point| point.is_complete && is_match(point));
    let usable = [
        Some(newest),
        last(&|_| true),
        last(&|point| point.manifest.disks().next().is_some()),
        last(&|point| defects::is_whole_here(store, &point.manifest)),
    ];
    let departed = newest.manifest.gaps.departed.iter().map(|path| last(&|point| point.manifest.image_at(path).is_some()));
    usable.into_iter().chain(departed).flatten().map(Point::name).collect()
}

/// Returns what remains.
fn delete_if(lock: &StateLock<'_>, points: &[Point], is_expired: impl Fn(&Point) -> bool) -> Result<Vec<Point>> {
    let spared = last_copies(lock.store, points);
    let (expired, kept): (Vec<Point>, Vec<Point>) =
        points.iter().cloned().partition(|point| is_expired(point) && !spared.contains(point.name()));
    lock.delete(&expired)?;
    Ok(kept)
}

fn kept_by_rule<'a>(points: impl Iterator<Item = &'a Point>, keep_days: u32) -> HashSet<&'a str> {
    let points: Vec<&Point> = points.collect();
    let arrival = |(index, point): (usize, &&Point)| Arrival {
        time_ms: point.time_ms,
        epoch: point.manifest.primary.epoch,
        loses_disk: points.get(index + 1).is_some_and(|next| point.manifest.loses_disk_in(&next.manifest)),
    };
    let arrivals: Vec<Arrival> = points.iter().enumerate().map(arrival).collect();
    points.into_iter().zip(retention::kept(&arrivals, keep_days)).filter(|(_, is_kept)| *is_kept).map(|(point, _)| point.name()).collect()
}

/// Applies the retention rule, and returns what remains. A recovery point that is incomplete or has no disk displaces no usable one.
pub(crate) fn by_rule(lock: &StateLock<'_>, points: &[Point], keep_days: u32) -> Result<Vec<Point>> {
    let mut kept = kept_by_rule(points.iter(), keep_days);
    kept.extend(kept_by_rule(points.iter().filter(|point| point.is_complete && point.manifest.disks().next().is_some()), keep_days));
    delete_if(lock, points, |point| !kept.contains(point.name()))
}

/// Nothing arrives at a full target, so nothing would ever expire. This goes by the calendar instead, and returns what remains. `now_ms` is
/// the earlier of the two sites' clocks.
pub(crate) fn by_calendar(lock: &StateLock<'_>, points: &[Point], keep_days: u32, now_ms: i64) -> Result<Vec<Point>> {
    delete_if(lock, points, |point| is_overdue(point, keep_days, now_ms))
}

/// Whether [`by_calendar`] might delete something.
pub(crate) fn has_overdue(points: &[Point], keep_days: u32) -> bool {
    points.iter().any(|point| is_overdue(point, keep_days, now_ms()))
}

fn is_overdue(point: &Point, keep_days: u32, now_ms: i64) -> bool {
    now_ms.saturating_sub(point.time_ms.max(point.manifest.time_ms)) > (i64::from(keep_days) + 1) * DAY_MS
}

/// The limit of a deletion. It differs from [`At`] in that a day stands for its start, so that the day itself is kept.
#[derive(Clone, Debug)]
pub struct Before(At);

impl Before {
    /// Reads the name of a recovery point, a time or a day.
    pub fn parse(text: &str) -> Result<Self> {
        At::parse_with(text, DayBound::Start).map(Self)
    }

    /// Its time, if that has not come yet. Such a limit selects the whole history.
    pub fn future_ms(&self) -> Option<i64> {
        let At::Time(time) = &self.0 else { return None };
        Some(time.as_millisecond()).filter(|time_ms| is_in_future(*time_ms, now_ms()))
    }
}

/// The result of [`prune`].
pub struct Pruned {
    /// Oldest first.
    pub deleted: Vec<RecoveryPoint>,
    /// Those that are old enough, but are a last good copy, the sender's base, or immutable.
    pub spared: Vec<RecoveryPoint>,
}

/// Deletes the recovery points before the one that `oldest_kept` selects, so that a restore to that time remains possible.
pub fn prune(directory: &Path, Before(oldest_kept): &Before, is_dry_run: bool) -> Result<Pruned> {
    let store = Store::open(directory)?;
    let mut catalog = Catalog::default();
    list::require_replica_directory(&store, &catalog.points(&store)?)?;
    let lock = store.lock_state()?;
    let points = catalog.points(&store)?;
    let limit = match oldest_kept {
        At::Name(_) => Some(list::choose(&store, &points, Some(oldest_kept))?),
        At::Time(time) => list::not_later_than(&points, *time).into_iter().rfind(|point| point.is_complete),
    };
    let is_old = |point: &Point| limit.is_some_and(|limit| point.manifest.order() < limit.manifest.order());
    let base = Status::read(&store)?.newest;
    let is_expired = |point: &Point| is_old(point) && Some(point.name()) != base.as_deref();
    let remaining = if is_dry_run {
        let spared = last_copies(&store, &points);
        points.iter().filter(|point| !is_expired(point) || spared.contains(point.name())).cloned().collect()
    } else {
        delete_if(&lock, &points, is_expired)?;
        store.sync()?;
        catalog.points(&store)?
    };
    let old = points.iter().filter(|point| is_old(point)).map(RecoveryPoint::of);
    let (spared, deleted) = old.partition(|point| remaining.iter().any(|other| other.name() == point.name));
    Ok(Pruned { deleted, spared })
}
