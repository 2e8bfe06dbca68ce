//! The cause and the recommended action for each replication set that needs attention.
//!
//! Invariant: these problems say nothing about whether this host can use the volume, so the metric `luna_health` leaves them out. It would
//! otherwise raise an alert for every host.

use super::sets::{Replication, Set, SetHealth};
use crate::verdict::{Health, Kind, Problem};
use luna_client::duration::{approximate, in_whole_units};
use luna_client::escape::escaped;
use luna_client::paste;

/// Further sets with the same kind of problem are only counted, because one broken link makes all sets late.
const MAX_PROBLEMS_PER_KIND: usize = 3;
const BY_URGENCY: [SetHealth; 9] = [
    SetHealth::SplitBrain,
    SetHealth::Superseded,
    SetHealth::Late,
    SetHealth::NoFirstCopy,
    SetHealth::Unreadable,
    SetHealth::Incomplete,
    SetHealth::DiskDeparted,
    SetHealth::WrongClock,
    SetHealth::LowSpace,
];

/// The problems of the sets that lag the most.
pub fn find(replication: &Replication) -> Vec<Problem> {
    let mut problems = Vec::new();
    for health in BY_URGENCY {
        let mut affected = replication.sets.iter().filter(|set| set.health() == Some(health));
        problems.extend(affected.by_ref().take(MAX_PROBLEMS_PER_KIND).filter_map(problem));
        let further = Vec::from_iter(affected.map(|set| set.name.clone()));
        if let (count @ 1.., Some(last)) = (further.len(), problems.last_mut()) {
            last.why = format!("{} (and likewise for {count} more)", last.why);
            last.affected.extend(further);
        }
    }
    problems.extend(replication.unknown.iter().filter(|_| replication.has_listing_failed).map(|cause| {
        Problem::new(
            Kind::ReplicationUnreadable,
            Health::Degraded,
            format!("cannot read the replication state of this volume: {}", escaped(cause)),
            "correct the cause; until then, no replication set is monitored".to_owned(),
        )
    }));
    problems
}

fn problem(set: &Set) -> Option<Problem> {
    let dir = paste::path(&set.directory);
    let error = set.short_error();
    let last_error = error.as_ref().map_or_default(|error| format!("; last error: {error}"));
    let age = approximate(set.unprotected_seconds().unwrap_or(0));
    let degraded = |kind, why, action| Problem::new(kind, Health::Degraded, why, action).affecting(&set.name);
    Some(match set.health()? {
        SetHealth::Ok => return None,
        SetHealth::Late => {
            let interval = set.report()?.interval_seconds.map_or("day, because the set has no schedule".to_owned(), in_whole_units);
            let why = format!("replication is late for {dir}: its newest recovery point is {age} old, but one is due every {interval}");
            degraded(Kind::ReplicationLate, why + &last_error, check_sender(set))
        }
        SetHealth::NoFirstCopy => {
            let why = format!("{dir} has not completed its first copy after {age}{last_error}");
            degraded(Kind::ReplicationNoFirstCopy, why, check_sender(set))
        }
        SetHealth::Superseded => {
            let why = format!("another site has taken over as the primary site of {dir}, so the images here are outdated");
            let action = "do not run their VMs on this site. To prepare the failback, run 'luna protect DIR --replicate HOST:DIR' on the other site, with this site as the target. If the failover was a mistake, send once from this site with --claim";
            degraded(Kind::ReplicationSuperseded, why, action.into())
        }
        SetHealth::Unreadable => {
            let why = format!("cannot read the replication state of {dir}: {}", error.unwrap_or_default());
            degraded(Kind::ReplicationUnreadable, why, format!("see which recovery points are usable: luna replica list {dir}"))
        }
        SetHealth::SplitBrain => {
            let why =
                format!("a VM is running at the replica site of {dir}: an image is open for writing there, and nothing replicates that");
            let action = "find it with 'luna disks' at the replica site, and stop it. If its data is the right one, stop the VM at the primary site instead, and send once from the replica site with --claim";
            degraded(Kind::ReplicationSplitBrain, why, action.into())
        }
        SetHealth::Incomplete => {
            let concerns = &set.report()?.concerns;
            let departed = if concerns.departed.is_empty() {
                String::new()
            } else {
                format!("; no longer in the set: {}", first_of(&concerns.departed))
            };
            let why = format!("a VM could not start from the newest recovery point of {dir}: {}{departed}", first_of(&concerns.defects));
            let action = "at the primary site, move the missing files into the VM's directory, or replicate their directory too. If the VM is gone, end its replication, and remove its replica directory at both sites";
            degraded(Kind::ReplicationIncomplete, why, action.into())
        }
        SetHealth::DiskDeparted => {
            let why = format!("a disk has left the replication set {dir}: {}", first_of(&set.report()?.concerns.departed));
            let action = "its last recovery point is kept. If the disk is gone on purpose, run 'luna protect VM --forget' with the VM's path at the primary site, or 'luna send' once with --acknowledge";
            degraded(Kind::ReplicationDiskDeparted, why, action.into())
        }
        SetHealth::WrongClock => {
            let error = approximate(set.report()?.concerns.clock_error_seconds?);
            let why = format!("a wrong clock affects the replication of {dir}: the times differ by {error}, so the lag may be wrong");
            degraded(Kind::ReplicationWrongClock, why, format!("run timedatectl on the hosts of both sites; then {}", check_sender(set)))
        }
        SetHealth::LowSpace => {
            let why = format!("the replica site is nearly full for {dir}: {} % is free", set.report()?.concerns.low_free_percent?);
            let action =
                "enlarge the volume or the quota at the replica site, or delete old recovery points there with 'luna replica prune'";
            degraded(Kind::ReplicationLowSpace, why, action.into())
        }
    })
}

/// The JSON output has the whole list.
fn first_of(texts: &[String]) -> String {
    let first = texts.first().map_or_default(escaped);
    if texts.len() > 1 { format!("{first} (and {} more)", texts.len() - 1) } else { first }
}

fn check_sender(set: &Set) -> String {
    let site = if set.role() == "primary" { "this site" } else { "the primary site" };
    format!(
        "check that luna-protect is running on a host of {site}, and read its log: journalctl -u luna-protect. If no policy replicates the VM, add one there with 'luna protect --replicate'; the replicas continue if the replica directory is named after the VM at both sites"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_state_has_its_problem() {
        let problems = find(&Replication::new(Set::samples(), None));
        let kinds: Vec<Kind> = problems.iter().map(|problem| problem.kind).collect();
        assert_eq!(kinds.len(), BY_URGENCY.len());
        assert_eq!(
            kinds[1..5],
            [Kind::ReplicationSuperseded, Kind::ReplicationLate, Kind::ReplicationNoFirstCopy, Kind::ReplicationUnreadable]
        );
        assert!(problems.iter().all(|problem| problem.why.contains(problem.kind.words())), "{problems:?}");
        assert!(problems[2].why.ends_with("is 2 h old, but one is due every 15min"), "{problems:?}");
    }

    #[test]
    fn many_late_sets_are_counted() {
        let late = |n: u64| Set::sample(&format!("vm {n}"), |report| report.lag_seconds = Some(10_000 + n));
        let problems = find(&Replication::new((0..1000).map(late).collect(), None));
        assert_eq!(problems.len(), MAX_PROBLEMS_PER_KIND);
        assert!(problems[0].why.contains("'/srv/vms/vm 999'") && problems[2].why.ends_with("for 997 more)"), "{problems:?}");
    }
}
