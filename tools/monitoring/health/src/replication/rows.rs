//! The rows of `luna status` about replication.

use super::sets::{Replication, Set, SetHealth};
use luna_client::duration::{approximate, in_whole_units};

/// Further sets are summarized.
const MAX_LISTED_SETS: usize = 10;

/// The text of each row, which is not escaped yet.
pub fn of(replication: &Replication) -> Vec<String> {
    let (listed, further) = replication.sets.split_at(replication.sets.len().min(MAX_LISTED_SETS));
    let mut rows: Vec<String> = replication.unknown.iter().map(|why| format!("unknown: {why}")).collect();
    rows.extend(listed.iter().map(describe));
    rows.extend((!further.is_empty()).then(|| summarize(further)));
    rows
}

fn describe(set: &Set) -> String {
    format!("{}: {}", set.name, details(set))
}

/// The role, lag, schedule and troubles of a set.
pub fn details(set: &Set) -> String {
    let mut parts = vec![set.role().to_owned()];
    if let Some(report) = set.report() {
        let direction = if set.role() == "primary" { "to" } else { "from" };
        parts.extend(report.peer.iter().filter(|_| set.role() != "superseded").map(|peer| format!("{direction} {peer}")));
        let late = if set.health() == Some(SetHealth::Late) { " (late)" } else { "" };
        parts.push(match report.lag_seconds {
            Some(lag) => format!("lag {}{late}", approximate(lag)),
            None => format!("no recovery point after {}", approximate(report.idle_seconds)),
        });
        parts.push(report.interval_seconds.map_or("no schedule".into(), |interval| format!("every {}", in_whole_units(interval))));
        let concerns = &report.concerns;
        let notes = [
            (concerns.has_writer_at_replica, "split brain"),
            (!concerns.defects.is_empty(), "incomplete"),
            (!concerns.departed.is_empty(), "a disk has left"),
            (concerns.clock_error_seconds.is_some(), "wrong clock"),
            (concerns.low_free_percent.is_some(), "low space"),
        ];
        parts.extend(notes.into_iter().filter(|(applies, _)| *applies).map(|(_, note)| note.to_owned()));
    }
    parts.extend(set.short_error().map(|error| format!("last error: {error}")));
    parts.join(", ")
}

fn summarize(sets: &[Set]) -> String {
    let troubled = sets.iter().filter(|set| set.needs_attention()).count();
    let unknown = sets.iter().filter(|set| set.health().is_none()).count();
    let counts = [(troubled, "in need of attention"), (unknown, "unknown"), (sets.len() - troubled - unknown, "OK")];
    let mut parts: Vec<String> = counts.iter().filter(|(count, _)| *count > 0).map(|(count, state)| format!("{count} {state}")).collect();
    parts.extend(sets.iter().filter_map(Set::unprotected_seconds).max().map(|lag| format!("lag up to {}", approximate(lag))));
    format!("and {} more: {}; --json lists all sets", sets.len(), parts.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sets_that_need_attention_come_first_and_the_rest_is_summarized() {
        let healthy = (0..989).map(|n| Set::sample(&format!("vm{n}"), |report| report.lag_seconds = Some(n)));
        let rows = of(&Replication::new(healthy.chain(Set::samples()).collect(), Some("too slow".into())));
        let expected = [
            "unknown: too slow",
            "late: primary, to dr:/srv/vms/replica, lag 2 h (late), every 15min",
            "new: primary, to dr:/srv/vms/replica, no recovery point after 60 min, every 15min, last error: no route to host",
            "old: superseded, lag 12 s, every 15min",
            "partial: primary, to dr:/srv/vms/replica, lag 12 s, every 15min, incomplete",
            "reduced: primary, to dr:/srv/vms/replica, lag 12 s, every 15min, a disk has left",
            "skewed: primary, to dr:/srv/vms/replica, lag 12 s, every 15min, wrong clock",
            "tight: primary, to dr:/srv/vms/replica, lag 12 s, every 15min, low space",
            "twice: primary, to dr:/srv/vms/replica, lag 12 s, every 15min, split brain",
            "damaged: unknown, last error: set.json is invalid",
            "slow: unknown",
        ];
        assert_eq!(rows[..expected.len()], expected);
        assert_eq!(rows[MAX_LISTED_SETS + 1..], ["and 990 more: 990 OK, lag up to 16 min; --json lists all sets"]);
        assert!(of(&Replication::default()).is_empty());
    }
}
