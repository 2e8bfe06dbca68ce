//! The timeline: the events of `luna events`, with those of one host failure joined into a story.

use super::query::{Paged, Query};
use crate::observations::{Freshness, Observations};
use luna_client::escape::escaped;
use luna_client::events::Event;
use serde::Serialize;
use std::collections::HashMap;

const TROUBLE_KINDS: [&str; 13] = [
    "evicted",
    "two-writers",
    "lun-away",
    "damage",
    "bad-block",
    "defrag-failed",
    "full",
    "storage-full",
    "freeze-broken",
    "not-resumed",
    "vm-down",
    "vm-killed",
    "vm-restarted",
];

#[derive(Serialize)]
pub(crate) struct Step<'a> {
    pub time_ms: Option<u64>,
    pub kind: &'a str,
    pub text: String,
}

impl<'a> Step<'a> {
    fn of(event: &'a Event) -> Self {
        Self { time_ms: event.time_ms, kind: &event.kind, text: escaped(&event.text) }
    }
}

#[derive(Serialize)]
pub(crate) struct Entry<'a> {
    pub record: u64,
    pub time_ms: Option<u64>,
    pub kind: &'a str,
    pub text: String,
    pub is_trouble: bool,
    /// The course of a host failure, in order. Empty for other events.
    pub steps: Vec<Step<'a>>,
}

impl<'a> Entry<'a> {
    fn of(event: &'a Event) -> Self {
        let Step { time_ms, kind, text } = Step::of(event);
        Self { record: event.record, time_ms, kind, text, is_trouble: TROUBLE_KINDS.contains(&kind), steps: Vec::new() }
    }

    fn of_failure(seen: &Observations, eviction: &'a Event) -> Self {
        let host = escaped(&eviction.host);
        let departure =
            seen.departures.iter().find(|departure| departure.host == eviction.host && departure.records.contains(&eviction.record));
        let heartbeat = departure.map(|departure| Step {
            time_ms: Some(departure.last_heartbeat_ms),
            kind: "last-heartbeat",
            text: match &departure.images[..] {
                [] => format!("the last heartbeat of {host} was seen"),
                images => format!("the last heartbeat of {host} was seen while it was using {}", escaped(images.join(", "))),
            },
        });
        Self { text: format!("{host} failed"), steps: heartbeat.into_iter().chain([Step::of(eviction)]).collect(), ..Self::of(eviction) }
    }
}

/// The newest entry comes first.
pub(super) fn timeline(seen: &Observations) -> Vec<Entry<'_>> {
    let mut entries: Vec<Entry<'_>> = Vec::new();
    let mut unrecovered = HashMap::new();
    let mut absent = HashMap::new();
    for event in &seen.events.value {
        let story = match &*event.kind {
            "evicted" => {
                // Without `by`, the rest of the story has been overwritten, and later events belong to another one.
                if !event.by.is_empty() {
                    unrecovered.insert(&event.host, entries.len());
                }
                // A host that evicts its own earlier mount has already returned.
                if !event.by.is_empty() && event.by != event.host {
                    absent.insert(&event.host, entries.len());
                }
                entries.push(Entry::of_failure(seen, event));
                continue;
            }
            "fenced" | "recovery-moved" => unrecovered.get(&event.host).copied(),
            "recovered" => unrecovered.remove(&event.host).inspect(|story| entries[*story].text += " and its files were recovered"),
            "joined" => absent.remove(&event.host).inspect(|story| entries[*story].text += "; it has returned"),
            "left" => absent.remove(&event.host).and(None),
            _ => None,
        };
        match story {
            Some(story) => entries[story].steps.push(Step::of(event)),
            None => entries.push(Entry::of(event)),
        }
    }
    entries.reverse();
    entries
}

#[derive(Serialize)]
pub(crate) struct Events<'a> {
    pub freshness: Freshness,
    pub events: Paged<Entry<'a>>,
}

impl<'a> Events<'a> {
    pub(crate) fn new(seen: &'a Observations, query: &Query) -> Self {
        let text = |entry: &Entry<'_>| entry.steps.iter().fold(entry.text.clone(), |text, step| text + " " + &step.text);
        Self { freshness: seen.events.freshness(seen.lun_obstacle()), events: query.select(timeline(seen), text) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observations::Departure;

    #[test]
    fn overlapping_and_repeated_failures_are_separate_stories() {
        let log = "evicted a,evicted b,fenced b,full c,fenced a,recovered a,joined a,evicted a,recovered b";
        let event = |(record, line): (u64, &str)| {
            let (kind, host) = line.split_once(' ').expect("two words");
            Event { record, time_ms: None, kind: kind.into(), host: host.into(), by: "c".into(), text: line.into() }
        };
        let mut seen = Observations::new("/srv/vms".as_ref());
        seen.events.value = (1..).zip(log.split(',')).map(event).collect();
        seen.departures.push_back(Departure { host: "a".into(), records: 7..=9, last_heartbeat_ms: 1, images: Vec::new() });
        let outline = |entry: &Entry<'_>| entry.steps.iter().fold(entry.text.clone(), |text, step| text + ", " + step.kind);
        assert_eq!(
            timeline(&seen).iter().map(outline).collect::<Vec<_>>(),
            [
                "a failed, last-heartbeat, evicted",
                "full c",
                "b failed and its files were recovered, evicted, fenced, recovered",
                "a failed and its files were recovered; it has returned, evicted, fenced, recovered, joined"
            ]
        );
    }
}
