//! The cause and the recommended action for each replication set that needs attention.
//!
//! Invariant: these problems appear only in `luna status`. They say nothing about whether this host can use the volume, so `luna doctor` and
//! the metric `luna_health` leave them out; the latter would otherwise raise an alert for every host.

use super::sets::{Replication, Set, SetHealth};
use crate::cmd::status::verdict::{Health, Kind, Problem};
use crate::duration::{approximate, in_whole_units};
use luna_node::paste;

/// Further sets with the same kind of problem are only counted, because one broken link makes all sets late.
const MAX_PROBLEMS_PER_KIND: usize = 3;

/// The problems of the sets that lag the most.
pub fn find(replication: &Replication) -> Vec<Problem> {
    let mut problems = Vec::new();
    for health in [SetHealth::Superseded, SetHealth::Late, SetHealth::NoFirstCopy, SetHealth::Unreadable] {
        let mut affected = replication.sets.iter().filter(|set| set.health() == Some(health));
        problems.extend(affected.by_ref().take(MAX_PROBLEMS_PER_KIND).filter_map(problem));
        if let (further @ 1.., Some(last)) = (affected.count(), problems.last_mut()) {
            last.why = format!("{} (and likewise for {further} more)", last.why);
        }
    }
    problems
}

fn problem(set: &Set) -> Option<Problem> {
    let dir = paste::path(&set.directory);
    let error = set.short_error();
    let last_error = error.as_ref().map_or(String::new(), |error| format!("; last error: {error}"));
    let age = approximate(set.unprotected_seconds().unwrap_or(0));
    let degraded = |kind, why, action| Problem { kind, health: Health::Degraded, why, action };
    Some(match set.health()? {
        SetHealth::Ok => return None,
        SetHealth::Late => {
            let interval = in_whole_units(set.report()?.interval_seconds?);
            let why = format!("replication is late for {dir}: its newest recovery point is {age} old, but one is due every {interval}");
            degraded(Kind::ReplicationLate, why + &last_error, check_sender(set))
        }
        SetHealth::NoFirstCopy => {
            let why = format!("{dir} has not completed its first copy after {age}{last_error}");
            degraded(Kind::ReplicationNoFirstCopy, why, check_sender(set))
        }
        SetHealth::Superseded => {
            let why = format!("another site has taken over as the primary site of {dir}, so the images here are outdated");
            let action = "do not run their VMs on this site. To prepare the failback, run 'luna send' on the other site, with this site as the target. If the failover was a mistake, send once from this site with --claim";
            degraded(Kind::ReplicationSuperseded, why, action.into())
        }
        SetHealth::Unreadable => {
            let why = format!("cannot read the replication state of {dir}: {}", error.unwrap_or_default());
            degraded(Kind::ReplicationUnreadable, why, format!("see which recovery points are usable: luna restore {dir} --list"))
        }
    })
}

fn check_sender(set: &Set) -> String {
    let site = if set.role() == "primary" { "this site" } else { "the primary site" };
    format!("check that 'luna send' is running on a host of {site}, and read its log: journalctl -u 'luna-send@*'")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_state_has_its_problem() {
        let problems = find(&Replication::new(Set::samples(), None));
        let kinds: Vec<Kind> = problems.iter().map(|problem| problem.kind).collect();
        assert_eq!(kinds, [Kind::ReplicationSuperseded, Kind::ReplicationLate, Kind::ReplicationNoFirstCopy, Kind::ReplicationUnreadable]);
        assert!(problems.iter().all(|problem| problem.why.contains(problem.kind.words())), "{problems:?}");
        assert!(problems[1].why.ends_with("is 2 h old, but one is due every 15min"), "{problems:?}");
    }

    #[test]
    fn many_late_sets_are_counted() {
        let late = |n: u64| Set::sample(&format!("vm {n}"), |report| report.lag_seconds = Some(10_000 + n));
        let problems = find(&Replication::new((0..1000).map(late).collect(), None));
        assert_eq!(problems.len(), MAX_PROBLEMS_PER_KIND);
        assert!(problems[0].why.contains("'/srv/vms/vm 999'") && problems[2].why.ends_with("for 997 more)"), "{problems:?}");
    }
}
