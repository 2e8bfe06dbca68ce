//! Decides when a message is due. No I/O.
//!
//! Invariant: a problem has ended only if it was absent from complete verdicts. One that cannot be seen during an outage stays open.

use crate::verdict::{Health, Kind, Problem};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

const REMINDER_MS: u64 = 24 * 3600 * 1000;

/// Who reports a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    /// Each host that has it.
    Host,
    /// One host for all.
    Cluster,
}

/// `None` for the notes that need no attention.
pub(super) fn scope(kind: Kind) -> Option<Scope> {
    use Kind::*;
    match kind {
        UpgradePending | CacheTooSmall | AttachIneffective => None,
        LunAway | LunSlow | WriteProtected | Stopped | NotMounted | SocketLost | PathDown | PathWithoutKey | NoLogin | BypassStuck
        | Damage | FenceInDoubt | StartRefused | CannotResume | NotResumed => Some(Scope::Host),
        _ => Some(Scope::Cluster),
    }
}

/// The phases of one incident have one topic.
fn topic(problem: &Problem) -> String {
    use Kind::*;
    let family = match problem.kind {
        LunAway | LunSlow | WriteProtected | Stopped | NotMounted | SocketLost => "access",
        Silent | BeingFenced | BeingReplayed | ReplayFailing | WriteInStorage | CannotBeFenced | MayResume | Missing | Restarting => "host",
        kind => kind.name(),
    };
    format!("{family} {}", problem.subject)
}

fn phase(problem: &Problem) -> String {
    format!("{} {}", topic(problem), problem.kind.name())
}

/// What the last message has said about a topic.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Reported {
    pub title: String,
    pub why: String,
    kinds: BTreeSet<String>,
}

/// The problems that were reported and have not ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Ledger {
    /// The number of messages so far. Of two copies, the one with more is current.
    pub messages: u64,
    sent_ms: i64,
    topics: BTreeMap<String, Reported>,
}

/// Whether a verdict would show every problem of the scope.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum View {
    Complete,
    Partial,
}

/// The reason for a message.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct News {
    pub headline: String,
    pub ended: Vec<Reported>,
}

/// Since when the topics and phases have been present, and the reported topics absent, at every look.
#[derive(Default)]
pub(super) struct Timers {
    present: BTreeMap<String, Instant>,
    absent: BTreeMap<String, Instant>,
}

fn keep_timing(timers: &mut BTreeMap<String, Instant>, keys: impl Iterator<Item = String>, now: Instant) {
    *timers = keys.map(|key| (timers.get(&key).copied().unwrap_or(now), key)).map(|(since, key)| (key, since)).collect();
}

/// One look at the problems of a scope, the worst first.
pub(super) struct Look<'a> {
    pub problems: &'a [Problem],
    pub view: View,
    pub time: Instant,
    pub unix_ms: i64,
}

impl Ledger {
    /// If a message is due, the ledger counts it as sent.
    pub(super) fn advance(&mut self, timers: &mut Timers, look: &Look<'_>, delay: Duration) -> Option<News> {
        keep_timing(&mut timers.present, look.problems.iter().flat_map(|problem| [topic(problem), phase(problem)]), look.time);
        let absent = self.topics.keys().filter(|topic| look.view == View::Complete && !timers.present.contains_key(*topic));
        keep_timing(&mut timers.absent, absent.cloned(), look.time);
        let has_lasted = |since: &Instant| look.time - *since >= delay;
        let is_new = |problem: &&Problem| match self.topics.get(&topic(problem)) {
            None => has_lasted(&timers.present[&topic(problem)]),
            Some(reported) if reported.kinds.contains(problem.kind.name()) => false,
            // A later phase is news only if it needs the administrator.
            Some(_) => problem.health >= Health::Degraded && has_lasted(&timers.present[&phase(problem)]),
        };
        let title = |problem: &Problem| problem.kind.explanation().title;
        let lasting = look.problems.iter().find(|problem| self.topics.contains_key(&topic(problem)));
        // Problems that end together get one message.
        let first_ended = timers.absent.keys().next().filter(|_| timers.absent.values().all(has_lasted));
        let headline = match (look.problems.iter().find(is_new), first_ended, lasting) {
            (Some(new), ..) => title(new).to_owned(),
            (_, Some(ended), _) => format!("Resolved: {}", self.topics[ended].title),
            (.., Some(lasting)) if look.unix_ms.abs_diff(self.sent_ms) >= REMINDER_MS => format!("Reminder: {}", title(lasting)),
            _ => return None,
        };
        let ended =
            timers.absent.iter().filter(|(_, since)| has_lasted(since)).filter_map(|(topic, _)| self.topics.remove(topic)).collect();
        for problem in look.problems.iter().rev() {
            let reported = self.topics.entry(topic(problem)).or_default();
            reported.kinds.insert(problem.kind.name().into());
            reported.title = title(problem).into();
            reported.why.clone_from(&problem.why);
        }
        self.messages += 1;
        self.sent_ms = look.unix_ms;
        Some(News { headline, ended })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A look is a letter for each problem, and `?` if it is partial. Looks are 30 s apart, and `+` skips a day. Returns the numbers of the
    /// looks that send a message, with `-` for an all-clear and `+` for a reminder.
    fn messages(looks: &str) -> String {
        let problem = |letter| {
            let (kind, health, host) = match letter {
                'f' => (Kind::LowSpace, Health::Degraded, ""),
                'b' => (Kind::VmUnprotected, Health::Degraded, ""),
                's' => (Kind::Silent, Health::Degraded, "a"),
                'r' => (Kind::BeingReplayed, Health::Recovering, "a"),
                'c' => (Kind::CannotBeFenced, Health::Degraded, "a"),
                'm' => (Kind::Missing, Health::Ok, "a"),
                'M' => (Kind::Missing, Health::Ok, "b"),
                _ => return None,
            };
            Some(Problem { subject: host.into(), ..Problem::new(kind, health, String::new(), String::new()) })
        };
        let (mut ledger, mut timers) = (Ledger::default(), Timers::default());
        let start = Instant::now();
        let mut seconds = 0;
        let mut sent = Vec::new();
        for (number, letters) in looks.split(' ').enumerate() {
            seconds += if letters.contains('+') { 86_400 } else { 30 };
            let problems = Vec::from_iter(letters.chars().filter_map(problem));
            let view = if letters.contains('?') { View::Partial } else { View::Complete };
            let look = Look { problems: &problems, view, time: start + Duration::from_secs(seconds), unix_ms: seconds as i64 * 1000 };
            sent.extend(ledger.advance(&mut timers, &look, Duration::from_mins(1)).map(|news| match news.headline.split(':').next() {
                Some("Resolved") => format!("-{number}"),
                Some("Reminder") => format!("+{number}"),
                _ => number.to_string(),
            }));
        }
        sent.join(" ")
    }

    #[test]
    fn each_incident_gets_one_message_and_one_all_clear() {
        for (case, looks, expected) in [
            ("a problem", "f f f f . . . .", "2 -6"),
            ("one that flaps", "f f . f . f f . .", ""),
            ("one that pauses", "f f f . . f f . . .", "2 -9"),
            ("one that lasts", "f f f f+ f f+", "2 +3 +5"),
            ("one that cannot be seen", "b b b ? ? ?+ ? b . . .", "2 +7 -10"),
            ("the phases of a failure", "s r m m m . . .", "2 -7"),
            ("a failure that is slow", "s s s r r r m m m . . .", "2 -11"),
            ("one that needs help", "s s s c c c c", "2 5"),
            ("a second host", "m m m mM mM mM M M M", "2 5 -8"),
            ("two problems together", "f fb fb fb b . . . .", "2 -7"),
        ] {
            assert_eq!(messages(looks), expected, "{case}");
        }
    }
}
