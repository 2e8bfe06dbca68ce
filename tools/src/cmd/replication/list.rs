//! `luna restore --list`, and the choice of a recovery point.

use super::catalog::{Catalog, Point, describe, read_state};
use super::report::{Report, Role, seconds_since};
use super::store::Store;
use crate::cmd::local_time::from_unix_ms;
use crate::escape::{escaped, print_json};
use crate::size::human;
use anyhow::{Context, Result, ensure};
use jiff::{Timestamp, civil::DateTime, tz::TimeZone};
use luna_replication::manifest::{Image, is_point_name};
use serde_json::json;

/// The value of `--at`.
#[derive(Clone, Debug)]
pub enum At {
    Name(String),
    Time(Timestamp),
}

impl At {
    pub fn parse(text: &str) -> Result<Self, String> {
        if is_point_name(text) {
            return Ok(Self::Name(text.to_owned()));
        }
        let local = || TimeZone::system().to_timestamp(text.parse::<DateTime>()?);
        let time = text.parse::<Timestamp>().or_else(|_| local());
        time.map(Self::Time).map_err(|_| "expected the name of a recovery point, or a time such as '2026-12-22 10:15'".to_owned())
    }
}

/// The time of a recovery point in RFC 3339.
pub fn rfc3339(point: &Point) -> Option<String> {
    Timestamp::from_millisecond(point.time_ms).ok().map(|time| format!("{time:.3}"))
}

/// Its time in this host's time zone, and its age.
pub fn time_and_age(point: &Point) -> (String, String) {
    (from_unix_ms(point.time_ms).unwrap_or_default(), crate::duration::approximate(seconds_since(point.time_ms)))
}

/// The newest complete recovery point that matches.
pub fn choose<'a>(store: &Store, points: &'a [Point], at: Option<&At>) -> Result<&'a Point> {
    let directory = luna_node::paste::path(&store.path);
    ensure!(
        !points.is_empty(),
        "there is no recovery point in {directory}; specify the replica directory of one VM, as in 'luna send --to'"
    );
    let is_match = |point: &&Point| match at {
        None => true,
        Some(At::Name(name)) => point.name() == name,
        // Times are shown in whole seconds, and the time that is shown must select its recovery point.
        Some(At::Time(time)) => point.time_ms.div_euclid(1000) <= time.as_second(),
    };
    let mut candidates = points.iter().rev().filter(is_match).peekable();
    while let Some(point) = candidates.next_if(|point| !point.is_complete) {
        eprintln!("luna: skipping the recovery point {}, because one of its snapshots has been deleted", point.name());
    }
    let (oldest, _) = time_and_age(&points[0]);
    candidates.next().with_context(|| {
        format!("no complete recovery point matches, and the oldest is from {oldest}; see 'luna restore {directory} --list'")
    })
}

/// Prints the recovery points.
pub fn print(store: &Store, is_json: bool) -> Result<()> {
    let mut points = Catalog::default().points(store)?;
    let state = read_state(store, &points)?;
    ensure!(
        state.is_some() || !points.is_empty(),
        "{} is not a replica directory; specify that of one VM, as in 'luna send --to'",
        escaped(&store.path)
    );
    let incomplete = points.iter().filter(|point| !point.is_complete).count();
    points.retain(|point| point.is_complete);
    let role = state.as_ref().map_or(Role::Replica, |state| state.role(&store.volume));
    if is_json {
        let lag_seconds = match role {
            Role::Replica => points.last().map(|newest| seconds_since(newest.time_ms)),
            _ => Report::read(&store.path)?.lag_seconds,
        };
        let image = |image: &Image| json!({ "name": image.name, "path": image.path, "size": image.size });
        let entry = |point: &Point| {
            let images: Vec<_> = point.manifest.images.iter().map(image).collect();
            json!({ "name": point.name(), "time": rfc3339(point), "age_seconds": seconds_since(point.time_ms), "images": images })
        };
        print_json(&json!({ "role": role, "lag_seconds": lag_seconds, "recovery_points": points.iter().map(entry).collect::<Vec<_>>() }));
        return Ok(());
    }
    println!("{:<25}  {:<19}  {:>7}  {:>10}  IMAGES", "RECOVERY POINT", "TAKEN", "AGE", "SIZE");
    for point in &points {
        let (time, age) = time_and_age(point);
        let size = human(point.manifest.images.iter().fold(0, |sum: u64, image| sum.saturating_add(image.size)));
        let names: Vec<String> = point.manifest.images.iter().map(|image| escaped(&image.name)).collect();
        println!("{}  {time:<19}  {age:>7}  {size:>10}  {}", point.name(), names.join(", "));
    }
    if incomplete > 0 {
        println!("Not listed, because one of their snapshots has been deleted: {incomplete}.");
    }
    match state.as_ref().and_then(|state| state.successor.as_ref()) {
        Some(successor) => println!("The other site took over {}, and has not sent a recovery point yet.", escaped(describe(successor))),
        None if role == Role::Primary => println!("This is the primary site. The other site has the full list."),
        None if points.is_empty() => println!("The first copy has not finished yet."),
        None => {}
    }
    Ok(())
}
