//! The event history of a volume. It comes from the membership log on the LUN, so it is the same on every host, and can be read after all
//! hosts have failed.

use crate::luns::{find, open, slots};
use crate::settings::in_words;
use crate::size::human;
use anyhow::Result;
use luna_control::ha::HaEvent;
use luna_format::cluster::*;
use luna_format::past_failure::PastFailure;
use luna_format::retained::Cause;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Earlier releases write several records for one step, all within this distance.
const STEP_RECORDS: u64 = 8;

/// One event. The field names are the JSON keys.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The index of its membership record.
    pub record: u64,
    /// Milliseconds since 1970; `None` if an earlier release has written the record.
    pub time_ms: Option<u64>,
    /// What has happened, in a word on which scripts can rely.
    pub kind: String,
    /// The host that it is about.
    pub host: String,
    /// The host that acted.
    pub by: String,
    /// A sentence, which is not escaped.
    pub text: String,
}

/// The events of the volume on this LUN, the oldest first. Blocks while the LUN is unreachable.
pub fn read(lun: &str) -> Result<Vec<Event>> {
    let lun = open::open(lun, true)?;
    let (id, sb) = luna_label::superblock::read_superblock(&*lun.disk)?;
    let names = slots::beats(&*lun.disk, id, &sb)?.into_iter().map(|(slot, b)| ((slot, b.incarnation), untext(&b.name))).collect();
    Ok(history(&slots::records(&*lun.disk, id, &sb)?, names))
}

/// What the records say about hosts that failed.
#[derive(Default)]
struct Story {
    names: BTreeMap<(u16, u64), String>,
    evicted: BTreeMap<(u16, u64), u64>,
}

impl Story {
    fn name(&self, slot: u16, incarnation: u64) -> String {
        self.names.get(&(slot, incarnation)).cloned().unwrap_or_else(|| format!("the host in slot {slot}"))
    }

    /// How long after the eviction a record was written, as text. Empty if the record seems older, because the clocks disagree.
    fn after(&self, host: (u16, u64), now: Option<u64>) -> String {
        let ms = now.zip(self.evicted.get(&host).copied()).and_then(|(now, then)| now.checked_sub(then));
        ms.map_or_default(|ms| format!(", {:.1} s after eviction", ms as f64 / 1000.0))
    }
}

/// Translates the records. `names` has the hosts whose JOIN records were overwritten.
fn history(records: &[Record], names: BTreeMap<(u16, u64), String>) -> Vec<Event> {
    let mut story = Story { names, ..Story::default() };
    let mut all = overwritten_failures(records);
    all.extend(records.iter().flat_map(|r| events_of(r, &mut story)));
    // earlier versions of Luna write several records for one step
    all.dedup_by(|next, one| next.kind == "grown" && next.text == one.text && next.record - one.record < STEP_RECORDS);
    all
}

/// The evictions that only their repetitions still tell of, oldest first. They keep the index and the time of the original record, so that
/// a script does not take them for new failures.
fn overwritten_failures(records: &[Record]) -> Vec<Event> {
    let oldest = records.first().map_or(0, |r| r.index);
    let repeated = records.iter().filter_map(|r| PastFailure::decode(&r.decision));
    let failures: BTreeMap<_, _> = repeated.filter(|failure| failure.id.record < oldest).map(|failure| (failure.id, failure)).collect();
    let event = |PastFailure { id, time_ms, host, reason }| {
        let host = if host.is_empty() { format!("the host in slot {}", id.slot) } else { host };
        let text = format!("{host} failed and was evicted: {reason}");
        Event { record: id.record, time_ms, kind: "evicted".into(), host, by: String::new(), text }
    };
    failures.into_values().map(event).collect()
}

/// Whether no host has mounted the volume before: then it gets its newest feature level by itself.
fn is_first_mount(r: &Record) -> bool {
    r.slots.iter().map(|s| s.incarnation).sum::<u64>() == 1
}

/// The events of one record: one for each host that it concerns.
fn events_of(r: &Record, story: &mut Story) -> Vec<Event> {
    let d = &r.decision;
    let time = d.time();
    let incarnation = |slot: u16| r.slots.get(usize::from(slot)).map_or(0, |s| s.incarnation);
    let by = story.name(d.by, incarnation(d.by));
    let event =
        |kind: &str, host: String, text: String| Event { record: r.index, time_ms: time, kind: kind.into(), host, by: by.clone(), text };
    let why = untext(&d.text);
    let each = |story: &Story, kind, text: &dyn Fn(&str, (u16, u64)) -> String| {
        let slots = (0..luna_format::MAX_SLOTS).filter(|s| d.slots() >> s & 1 == 1);
        let one = |slot| {
            let host = story.name(slot, incarnation(slot));
            event(kind, host.clone(), text(&host, (slot, incarnation(slot))))
        };
        slots.map(one).collect::<Vec<_>>()
    };
    match d.kind {
        DECIDE_JOIN => {
            let host = untext(&d.name);
            story.names.insert((d.slot, d.incarnation), host.clone());
            vec![event("joined", host.clone(), format!("{host} mounted the volume (slot {})", d.slot))]
        }
        DECIDE_RESTART => {
            let host = untext(&d.name);
            story.names.insert((d.slot, d.incarnation), host.clone());
            let version = untext(&d.text);
            let with_version = if version.is_empty() { version } else { format!(" with Luna {version}") };
            vec![event("restarted", host.clone(), format!("{host} restarted its daemon{with_version}"))]
        }
        DECIDE_LEAVE => each(story, "left", &|host, _| format!("{host} unmounted the volume")),
        DECIDE_EVICT => {
            let found = each(story, "evicted", &|host, _| {
                let earlier = if host == by { "an earlier mount of " } else { "" };
                format!("{earlier}{host} failed and was evicted by {by}: {why}")
            });
            let slots = (0..luna_format::MAX_SLOTS).filter(|s| d.slots() >> s & 1 == 1);
            story.evicted.extend(slots.filter_map(|s| Some(((s, incarnation(s)), time?))));
            found
        }
        DECIDE_FENCED => {
            each(story, "fenced", &|host, id| format!("{host} was fenced ({}){}", fence_method(d.method), story.after(id, time)))
        }
        DECIDE_RECOVERED => {
            each(story, "recovered", &|host, id| format!("{host} was recovered: {by} replayed its journal{}", story.after(id, time)))
        }
        DECIDE_TAKEOVER => each(story, "recovery-moved", &|host, _| format!("{by} took over the recovery of {host}")),
        DECIDE_SETTING => match &*untext(&d.name) {
            "shape" if d.method == TELLS_GROWTH => vec![],
            "shape" => vec![event("grown", String::new(), "the volume was grown".into())],
            RESUME_KEY => vec![event("setting", String::new(), format!("{by} is the first host to use the mount option resume"))],
            "level" if is_first_mount(r) => vec![],
            key => vec![event("setting", String::new(), format!("{by} changed a setting: {key} {}", in_words(key, d.setting_value())))],
        },
        DECIDE_NOTHING => noticed(r, story).map(|(kind, text)| event(kind, by.clone(), text)).into_iter().collect(),
        _ => Vec::new(),
    }
}

/// Kind and text of what a host has noticed or a repair has done.
fn noticed(r: &Record, story: &Story) -> Option<(&'static str, String)> {
    let d = &r.decision;
    let host = story.name(d.slot, d.incarnation);
    let subject = untext(&d.name);
    match d.method {
        0 if untext(&d.text) == "mkfs" => Some(("made", "luna mkfs created the volume".into())),
        0 => Some(untext(&d.text)).filter(|text| !text.is_empty()).map(|text| ("repair", text)),
        EVENT_TWO_WRITERS => {
            let slots = (0..luna_format::MAX_SLOTS).filter(|s| d.event_value() >> s & 1 == 1);
            let hosts: Vec<String> = slots.map(|s| story.name(s, r.slots[usize::from(s)].incarnation)).collect();
            Some(("two-writers", format!("{} wrote to the same image concurrently: {subject}", hosts.join(" and "))))
        }
        EVENT_LUN_AWAY => {
            Some(("lun-away", format!("{host} could not reach the LUN for {:.1} s; its I/O was paused", d.event_value() as f64 / 1000.0)))
        }
        EVENT_DAMAGE => Some(("damage", format!("{host} found damaged metadata"))),
        EVENT_LUN_ADDED => Some(("lun-added", format!("{host} added LUN {} ({subject})", d.event_value()))),
        EVENT_LUN_LEAVES => {
            let number = d.event_value() as u32;
            let into = (d.event_value() >> 32).checked_sub(1);
            let text = match into {
                Some(into) => format!("{host} started replacing LUN {number} ({subject}) with LUN {into}"),
                None => format!("{host} started evacuating LUN {number} ({subject})"),
            };
            Some(("lun-leaves", text))
        }
        EVENT_LUN_LEFT => Some(("lun-left", format!("LUN {} ({subject}) was removed from the volume", d.event_value()))),
        EVENT_GROWN => Some(("grown", format!("{host} grew the volume to {}", human(d.event_value())))),
        EVENT_ROLLBACK => Some(("rollback", format!("{host} rolled back {subject}"))),
        EVENT_IMAGE_DELETED => {
            let cause = Cause::from_u8((d.event_value() >> IMAGE_CAUSE_SHIFT) as u8).unwrap_or(Cause::Deleted);
            let size = human(d.event_value() & ((1 << IMAGE_CAUSE_SHIFT) - 1));
            Some(("image-deleted", format!("{host} {} the image {subject} ({size})", cause.verb())))
        }
        EVENT_IMAGES_DELETED => Some(("images-deleted", format!("{host} deleted more images: {}; see its log", d.event_value()))),
        EVENT_RETAINED_FREED => Some(("retained-freed", format!("{host} freed the retained image {subject}, because space was short"))),
        EVENT_BAD_BLOCK => Some(("bad-block", format!("{host} cannot read block {} ({subject}); check the storage", d.event_value()))),
        EVENT_BAD_BLOCK_REWRITTEN => {
            Some(("bad-block", format!("{host} has rewritten the unreadable block {} ({subject}); check the storage", d.event_value())))
        }
        EVENT_DEFRAG_FAILED => {
            Some(("defrag-failed", format!("{host} could not defragment {subject} at byte {}; see its log", d.event_value())))
        }
        EVENT_RESUMED => {
            Some(("resumed", format!("{host} resumed after {subject}; its I/O was paused for {:.1} s", d.event_value() as f64 / 1000.0)))
        }
        EVENT_NOT_RESUMED => {
            let others = if d.event_value() > 0 { format!(" and {} more", d.event_value()) } else { String::new() };
            Some(("not-resumed", format!("{host} could not resume {subject}{others}; see 'luna status' there")))
        }
        EVENT_HA => Some(ha_event(d.event_value(), &host, &subject)),
        EVENT_FULL => Some(("full", format!("the volume is full: a process on {host} got an error"))),
        EVENT_SPACE => Some(("space", format!("the volume has space again: {} free", human(d.event_value())))),
        EVENT_STORAGE_FULL => {
            Some(("storage-full", format!("the backing storage is out of space for {subject}; allocating writes are paused")))
        }
        EVENT_STORAGE_SPACE => Some(("storage-space", "writes are no longer waiting for space on the backing storage".into())),
        EVENT_FORGET => Some(("forgotten", format!("an administrator on {host} cleared the note about the missing host {subject}"))),
        EVENT_LABEL if subject.is_empty() => Some(("label", format!("{host} removed the volume label"))),
        EVENT_LABEL => Some(("label", format!("{host} set the volume label to {subject}"))),
        EVENT_FREEZE => Some(("freeze", format!("{host} froze the volume and thawed it {}", freeze_duration(d.event_value())))),
        EVENT_FREEZE_BROKEN => {
            Some(("freeze-broken", format!("a freeze by {host} ended early, {}: {subject}", freeze_duration(d.event_value()))))
        }
        EVENT_PAST_FAILURE => None,
        EVENT_RESIGNATURED => Some(("resignatured", format!("this volume was made from a copy of volume {}", find::uuid(&d.host_id)))),
        EVENT_DECLARED_ORIGINAL => Some(("declared-original", "an administrator declared these LUNs the original".into())),
        _ => Some(("other", format!("{host}: {}", untext(&d.text)))),
    }
}

fn ha_event(number: u64, host: &str, subject: &str) -> (&'static str, String) {
    match HaEvent::from_number(number) {
        Some(HaEvent::Enabled) => ("ha-setting", format!("{host} enabled high availability")),
        Some(HaEvent::Disabled) => ("ha-setting", format!("{host} disabled high availability")),
        Some(HaEvent::Drained) => ("ha-setting", format!("an administrator on {host} began to drain {subject}")),
        Some(HaEvent::Undrained) => ("ha-setting", format!("an administrator on {host} let {subject} receive VMs again")),
        Some(HaEvent::Restarted) => ("vm-restarted", format!("{host} restarted the VM {subject}")),
        Some(HaEvent::StartFailed) => ("vm-down", format!("{host} could not start the VM {subject}; see 'luna ha'")),
        Some(HaEvent::Held) => ("vm-down", format!("the VM {subject} is not restarted, because two hosts failed soon after starting it")),
        Some(HaEvent::Killed) => ("vm-killed", format!("{host} killed its old instance of the VM {subject}")),
        None => ("other", format!("{host}: an event of luna ha about {subject}")),
    }
}

/// Describes the value of [`EVENT_FREEZE`].
fn freeze_duration(value: u64) -> String {
    let duration = format!("after {:.1} s", f64::from(value as u32) / 1000.0);
    match value >> 32 {
        0 => duration,
        omitted => format!("{duration} ({omitted} more since the previous such event)"),
    }
}

fn fence_method(method: u16) -> &'static str {
    match method {
        0 => "it confirmed that it had stopped writing",
        1 => "the LUN rejects its writes",
        2 => "the storage target rejects its I/O",
        3 => "it was powered off",
        4 => "its lease has expired",
        5 => "an administrator confirmed that the host is powered off",
        _ => "by a method that this release does not know",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_failure_of_a_host_is_told_with_names_and_times() {
        let start = 1_797_000_000_000;
        let join = |slot, name: &str| Decision { name: text(name), ..Decision::new(DECIDE_JOIN, slot, 1, 0) };
        let evict = Decision { text: text("no heartbeat"), ..Decision::new(DECIDE_EVICT, 1, 1, 0) };
        let fenced = Decision { method: 1, ..Decision::new(DECIDE_FENCED, 1, 1, 0) };
        let writers = Decision { method: EVENT_TWO_WRITERS, argument: 3, name: text("a.raw"), ..Decision::new(DECIDE_NOTHING, 0, 1, 0) };
        let all = [join(0, "kvm1"), join(1, "kvm2"), evict, fenced, Decision::new(DECIDE_RECOVERED, 1, 1, 0), writers];
        let record = |(n, d): (u64, &Decision)| {
            let mut r = Record { index: n + 1, decision: d.at(start + n * 500), ..Record::genesis() };
            r.slots[..2].iter_mut().for_each(|s| s.incarnation = 1);
            r
        };
        let told = history(&(0..).zip(&all).map(record).collect::<Vec<_>>(), BTreeMap::new());
        let text: Vec<&str> = told.iter().map(|e| e.text.as_str()).collect();
        assert_eq!(
            text,
            [
                "kvm1 mounted the volume (slot 0)",
                "kvm2 mounted the volume (slot 1)",
                "kvm2 failed and was evicted by kvm1: no heartbeat",
                "kvm2 was fenced (the LUN rejects its writes), 0.5 s after eviction",
                "kvm2 was recovered: kvm1 replayed its journal, 1.0 s after eviction",
                "kvm1 and kvm2 wrote to the same image concurrently: a.raw",
            ]
        );
        assert_eq!(told[2].time_ms, Some(start + 1000));
    }

    #[test]
    fn a_clock_that_went_back_gives_no_duration() {
        let story = Story { evicted: BTreeMap::from([((1, 1), 5000)]), ..Story::default() };
        assert_eq!([6000, 4000].map(|ms| story.after((1, 1), Some(ms))), [", 1.0 s after eviction", ""]);
    }

    #[test]
    fn a_repeated_failure_is_shown_once_and_in_its_original_place() {
        let evict = Decision { text: text("no heartbeat"), ..Decision::new(DECIDE_EVICT, 1, 1, 0) }.at(1 << 41);
        let record = |index, decision| Record { index, decision, ..Record::genesis() };
        let repetition = PastFailure::all_in(&record(5, evict), &|_, _| "kvm2".into())[0].encode(0, 1).at(1 << 42);
        let records = [record(5, evict), record(6, Decision::new(DECIDE_LEAVE, 0, 1, 0)), record(7, repetition), record(8, repetition)];
        for from in [0, 1] {
            let told = history(&records[from..], BTreeMap::new());
            let summary: Vec<_> = told.iter().map(|event| (event.record, &*event.kind, event.time_ms)).collect();
            assert_eq!(summary, [(5, "evicted", Some(1 << 41)), (6, "left", None)]);
        }
        assert_eq!(history(&records[1..], BTreeMap::new())[0].text, "kvm2 failed and was evicted: no heartbeat");
    }

    fn texts(incarnation: u64, all: &[Decision]) -> Vec<String> {
        let record = |(n, d): (u64, &Decision)| {
            let mut r = Record { index: n, decision: *d, ..Record::genesis() };
            r.slots[0].incarnation = incarnation;
            r
        };
        let names = BTreeMap::from([((0, incarnation), "a".to_owned())]);
        history(&(1..).zip(all).map(record).collect::<Vec<_>>(), names).into_iter().map(|e| e.text).collect()
    }

    #[test]
    fn settings_are_told_in_words_and_only_after_a_command() {
        let set = |key, value, method| Decision { name: text(key), argument: value, method, ..Decision::new(DECIDE_SETTING, 0, 1, 0) };
        let all = [set("level", 4, 1), set("lease", 30_000, 1), set("lease", 0, 1), set("beat", 250, 1), set("fence", 1, 1)];
        let told = ["lease 30 s", "lease default", "beat 250 ms", "fence lease"].map(|what| format!("a changed a setting: {what}"));
        assert_eq!(texts(1, &all), told, "the first host of a new volume sets the level by itself");
        assert_eq!(texts(2, &all)[0], "a changed a setting: level 4");
        // an earlier version
        assert_eq!(texts(1, &[set("shape", 2, 0), set("shape", 3, 0)]), ["the volume was grown"]);
        assert!(texts(1, &[set("shape", 2, 1), set("shape", 3, 1)]).is_empty());
    }

    #[test]
    fn what_happens_to_the_volume_is_told() {
        let event = |method, argument, name| Decision { method, argument, name: text(name), ..Decision::new(DECIDE_NOTHING, 0, 1, 0) };
        for (method, value, name, told) in [
            (EVENT_LUN_ADDED, 1, "/dev/b", "a added LUN 1 (/dev/b)"),
            (EVENT_LUN_LEAVES, 2 << 32, "/dev/a", "a started replacing LUN 0 (/dev/a) with LUN 1"),
            (EVENT_LUN_LEAVES, 3, "/dev/c", "a started evacuating LUN 3 (/dev/c)"),
            (EVENT_LUN_LEFT, 0, "/dev/a", "LUN 0 (/dev/a) was removed from the volume"),
            (EVENT_GROWN, 4 << 40, "", "a grew the volume to 4.0 TiB"),
            (EVENT_ROLLBACK, 0, "web.raw to web.raw@before", "a rolled back web.raw to web.raw@before"),
            (EVENT_FREEZE, 20 << 32 | 1500, "", "a froze the volume and thawed it after 1.5 s (20 more since the previous such event)"),
            (EVENT_FREEZE_BROKEN, 300, "b joined the cluster", "a freeze by a ended early, after 0.3 s: b joined the cluster"),
            (EVENT_FULL, 0, "", "the volume is full: a process on a got an error"),
            (EVENT_SPACE, 9 << 30, "", "the volume has space again: 9.0 GiB free"),
            (EVENT_STORAGE_FULL, 0, "/dev/a", "the backing storage is out of space for /dev/a; allocating writes are paused"),
            (EVENT_STORAGE_SPACE, 0, "", "writes are no longer waiting for space on the backing storage"),
            (EVENT_FORGET, 0, "b", "an administrator on a cleared the note about the missing host b"),
            (EVENT_LABEL, 0, "vms", "a set the volume label to vms"),
            (EVENT_LABEL, 0, "", "a removed the volume label"),
        ] {
            assert_eq!(texts(1, &[event(method, value, name)]), [told]);
        }
        let new = Decision { text: text("something new"), ..event(999, 0, "") };
        assert_eq!(texts(1, &[new]), ["a: something new"], "of a newer version");
    }
}
