//! Decides when a message is due. No I/O.
//!
//! Invariant: a problem is resolved only if it was absent from complete verdicts. One that cannot be seen during an outage stays open.

use crate::verdict::{Health, Kind, Problem};
use luna_client::escape::escaped;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

const REMINDER_INTERVAL: Duration = Duration::from_hours(24);
/// A full share makes one VM after the other fail. So further ones are collected for this many delays after a message.
const DELAYS_BETWEEN_ADDITIONS: u32 = 10;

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

fn victim(problem: &Problem, name: &str) -> String {
    format!("{} of {name}", topic(problem))
}

fn title(problem: &Problem) -> String {
    let title = problem.kind.explanation().title;
    if problem.subject.is_empty() { title.to_owned() } else { format!("{title}: {}", escaped(&problem.subject)) }
}

/// What the last message has said about a topic.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Reported {
    pub title: String,
    pub why: String,
    kinds: BTreeSet<String>,
    affected: BTreeSet<String>,
}

/// The problems that were reported and are not resolved.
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
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Occasion {
    #[default]
    Problem,
    Reminder,
    Resolved,
    Test,
}

impl Occasion {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Problem => "problem",
            Self::Reminder => "reminder",
            Self::Resolved => "resolved",
            Self::Test => "test",
        }
    }
}

/// What a message has to say besides the present verdict.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct News {
    pub occasion: Occasion,
    pub title: String,
    pub ended: Vec<Reported>,
    /// The VMs, jobs and sets to which a reported problem has spread.
    pub added: BTreeSet<String>,
}

/// Since when the topics, phases and victims have been present, and the reported topics absent, at every look.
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
    pub(super) fn is_empty(&self) -> bool {
        self.topics.is_empty()
    }

    /// A VM that has recovered is news again if it fails once more.
    fn forget_recovered(&mut self, problems: &[Problem]) {
        let present =
            BTreeSet::from_iter(problems.iter().flat_map(|problem| problem.affected.iter().map(move |name| (topic(problem), name))));
        for (topic, reported) in &mut self.topics {
            reported.affected.retain(|name| present.contains(&(topic.clone(), name)));
        }
    }

    /// The names that a reported problem affects, and that no message has counted.
    fn unreported<'a>(&self, problem: &'a Problem) -> impl Iterator<Item = &'a String> {
        let reported = self.topics.get(&topic(problem));
        problem.affected.iter().filter(move |name| reported.is_some_and(|reported| !reported.affected.contains(*name)))
    }

    fn enter(&mut self, problem: &Problem) {
        let reported = self.topics.entry(topic(problem)).or_default();
        reported.kinds.insert(problem.kind.name().into());
        reported.affected.extend(problem.affected.iter().cloned());
        reported.title = title(problem);
        reported.why.clone_from(&problem.why);
    }

    /// If a message is due, the ledger counts it as sent.
    pub(super) fn advance(&mut self, timers: &mut Timers, look: &Look<'_>, delay: Duration) -> Option<News> {
        let stages = look.problems.iter().flat_map(|problem| [topic(problem), phase(problem)]);
        let victims = look.problems.iter().flat_map(|problem| problem.affected.iter().map(|name| victim(problem, name)));
        keep_timing(&mut timers.present, stages.chain(victims), look.time);
        let absent = self.topics.keys().filter(|topic| look.view == View::Complete && !timers.present.contains_key(*topic));
        keep_timing(&mut timers.absent, absent.cloned(), look.time);
        if look.view == View::Complete {
            self.forget_recovered(look.problems);
        }
        let has_lasted = |since: &Instant| look.time - *since >= delay;
        let silence = Duration::from_millis(look.unix_ms.abs_diff(self.sent_ms));
        let has_spread = |problem| {
            silence >= delay * DELAYS_BETWEEN_ADDITIONS
                && self.unreported(problem).any(|name| has_lasted(&timers.present[&victim(problem, name)]))
        };
        let is_new = |problem| match self.topics.get(&topic(problem)) {
            None => has_lasted(&timers.present[&topic(problem)]),
            Some(reported) if reported.kinds.contains(problem.kind.name()) => has_spread(problem),
            // A later phase is news only if it needs the administrator.
            Some(_) => problem.health >= Health::Degraded && has_lasted(&timers.present[&phase(problem)]),
        };
        let lasting = look.problems.iter().find(|problem| self.topics.contains_key(&topic(problem)));
        // Problems that end together get one message.
        let first_ended = timers.absent.keys().next().filter(|_| timers.absent.values().all(has_lasted));
        let (occasion, title) = match (look.problems.iter().find(|problem| is_new(*problem)), first_ended, lasting) {
            (Some(new), ..) => (Occasion::Problem, title(new)),
            (_, Some(ended), _) => (Occasion::Resolved, self.topics[ended].title.clone()),
            (.., Some(lasting)) if silence >= REMINDER_INTERVAL => (Occasion::Reminder, title(lasting)),
            _ => return None,
        };
        let ended =
            timers.absent.iter().filter(|(_, since)| has_lasted(since)).filter_map(|(topic, _)| self.topics.remove(topic)).collect();
        let added = look.problems.iter().flat_map(|problem| self.unreported(problem)).cloned().collect();
        // Nobody looks for a new problem in an all-clear, so that keeps waiting for its own message.
        if occasion == Occasion::Problem {
            for problem in look.problems.iter().rev() {
                self.enter(problem);
            }
        }
        self.messages += 1;
        self.sent_ms = look.unix_ms;
        Some(News { occasion, title, ended, added })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A look is a letter for each problem, and `?` if it is partial. Looks are 30 s apart, and `+` skips a day. Returns the numbers of the
    /// looks that send a message, with `-` for an all-clear and `+` for a reminder.
    fn messages(looks: &str) -> String {
        let problem = |letter: char| {
            let (kind, health, host) = match letter {
                'f' => (Kind::LowSpace, Health::Degraded, ""),
                'b' | 'B' => (Kind::VmUnprotected, Health::Degraded, ""),
                's' => (Kind::Silent, Health::Degraded, "a"),
                'r' => (Kind::BeingReplayed, Health::Recovering, "a"),
                'c' => (Kind::CannotBeFenced, Health::Degraded, "a"),
                'm' => (Kind::Missing, Health::Ok, "a"),
                'M' => (Kind::Missing, Health::Ok, "b"),
                _ => return None,
            };
            let name = if letter == 'B' { "db" } else { "web" };
            Some(Problem { subject: host.into(), ..Problem::new(kind, health, String::new(), String::new()).affecting(name) })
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
            sent.extend(ledger.advance(&mut timers, &look, Duration::from_mins(1)).map(|news| match news.occasion {
                Occasion::Resolved => format!("-{number}"),
                Occasion::Reminder => format!("+{number}"),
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
            ("one that begins during an all-clear", "b b b . f f f f", "2 -5 6"),
            ("a second VM", &format!("b b b {}B B B B B . . .", "bB ".repeat(18)), "2 22 -28"),
            ("two problems together", "f fb fb fb b . . . .", "2 -7"),
        ] {
            assert_eq!(messages(looks), expected, "{case}");
        }
    }
}
