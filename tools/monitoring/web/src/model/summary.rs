//! What every view begins with: the volume and its health.
//!
//! Invariant: the health is OK only if all that `luna status` judges has been read recently.

use crate::observations::{Observations, Verdict};
use luna_client::duration::approximate;
use luna_client::escape::escaped;
use luna_client::local_time::now_ms;
use luna_health::verdict::{Health, Problem};
use serde::Serialize;

#[derive(Serialize)]
pub(crate) struct Summary<'a> {
    format: u32,
    pub time_ms: i64,
    /// The label, or else the mount point.
    pub volume: String,
    pub dir: String,
    /// The host that serves the dashboard.
    pub host: Option<String>,
    /// `None` while it is unknown.
    pub health: Option<Health>,
    /// Why the health is unknown.
    pub unknown: Option<String>,
    pub problems: &'a [Problem],
    /// Hosts that have failed and not returned. Like the failed paths of other hosts, they do not affect the health of the volume.
    pub hosts_down: usize,
    pub paths_down: usize,
}

impl<'a> Summary<'a> {
    pub(crate) fn new(seen: &'a Observations) -> Self {
        let status = seen.status();
        let unknown = why_unknown(seen);
        let current = seen.daemon_obstacle().is_none().then_some(status);
        let paths = current.iter().flat_map(|status| &status.members).flat_map(|host| &host.paths);
        Self {
            format: 1,
            time_ms: now_ms(),
            volume: if status.volume.label.is_empty() { escaped(&seen.dir) } else { escaped(&status.volume.label) },
            dir: escaped(&seen.dir),
            host: status.slot.and_then(|slot| status.member(slot)).map(|host| escaped(&host.name)),
            health: unknown.is_none().then_some(seen.verdict.value.health),
            unknown,
            problems: &seen.verdict.value.problems,
            hosts_down: current.map_or(0, |status| status.lost.len()),
            paths_down: paths.filter(|path| path.failure.is_some()).count(),
        }
    }
}

fn why_unknown(seen: &Observations) -> Option<String> {
    let freshness = seen.verdict.freshness(None);
    let Some(age_seconds) = freshness.age_seconds else { return Some("waiting for the first reply of the daemon".into()) };
    if freshness.stale {
        return Some(format!("the daemon has not replied for {}", approximate(age_seconds)));
    }
    let Verdict { health, is_complete, .. } = seen.verdict.value;
    (health == Health::Ok && !is_complete).then(|| match seen.protection.freshness(seen.volume_obstacle()).reason {
        Some(reason) => format!("the protection of VMs cannot be checked: {reason}"),
        None => "the protection of VMs is being checked".into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn ok_needs_a_recent_and_complete_verdict() {
        let mut seen = Observations::new("/srv/vms".as_ref());
        assert_eq!(Summary::new(&seen).health, None);
        for (health, is_complete, max_age, shown) in [
            (Health::Ok, true, Duration::MAX, Some(Health::Ok)),
            (Health::Ok, false, Duration::MAX, None),
            (Health::Ok, true, Duration::ZERO, None),
            (Health::Degraded, false, Duration::MAX, Some(Health::Degraded)),
        ] {
            seen.verdict.set(Verdict { health, problems: Vec::new(), is_complete }, max_age);
            std::thread::sleep(Duration::from_millis(1));
            assert_eq!(Summary::new(&seen).health, shown);
        }
    }
}
