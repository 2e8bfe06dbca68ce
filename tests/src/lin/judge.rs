//! Checks the logged history of each object, and finds the operations that prove an error.

use super::{
    log::Event,
    objects::{BROKEN, Judge, OWN, record},
    register::{self, OPEN, Op},
    search::{self, Model, Timed},
    sequence::{self, Placed},
};
use std::{
    collections::{BTreeMap, HashMap},
    fmt::Write,
};

/// A write that takes longer may have been sent twice, because its connection to the LUN was lost.
const SENT_AGAIN: u64 = 10_000_000;
/// A call without a result has left the kernel after this time.
const FAILED_AFTER: u64 = 60_000_000_000;

/// Checks the history of one object. Returns the error, or `None`. `content` is the final content of the file, for appends. `faults`:
/// connections to the LUN were lost during the run.
pub(super) fn judge(judge: Judge, events: &[&Event], content: &[u8], faults: bool) -> Option<String> {
    match judge {
        Judge::Register if keeps_size_in_truncations() && events.iter().any(|e| is_truncation(e)) => registers(&without_kept_sizes(events)),
        Judge::Register if faults => registers(&without_repeats(events)),
        Judge::Register => registers(events),
        Judge::Append => appends(events, content),
        Judge::Count => counts(events),
        Judge::Name => names(events),
        Judge::Listing => listings(events),
    }
}

/// Formats the events as a table, with times relative to the first call.
pub(super) fn show(events: &[&Event]) -> String {
    let mut events = events.to_vec();
    events.sort_by_key(|e| e.call);
    let begin = events.first().map_or(0, |e| e.call);
    let us = |t: u64| if t == OPEN { "never".to_owned() } else { format!("{:.1}", (t as f64 - begin as f64) / 1000.0) };
    events.iter().fold(String::new(), |mut out, e| {
        let answer = if e.ret == OPEN { format!("{}, no answer", e.value) } else { e.answer.to_string() };
        let _ = write!(out, "\n    {:>9} to {:>9} us: process {:>2} on {} {:<16} {answer}", us(e.call), us(e.ret), e.who, e.host, e.verb);
        out
    })
}

/// Removes reads that prove nothing. A whole block that several hosts write with `O_DIRECT` is as atomic as on the LUN, not more: if
/// the connection of a write is lost, the write is sent again, and takes effect twice before it returns, with writes of other hosts in
/// between.
fn without_repeats<'e>(events: &[&'e Event]) -> Vec<&'e Event> {
    let is_repeated = |e: &&&Event| matches!(&*e.verb, "write-direct" | "write-device") && e.ret - e.call > SENT_AGAIN;
    let repeated: HashMap<u64, &Event> = events.iter().filter(is_repeated).map(|e| (e.value, *e)).collect();
    let says = |e: &&&Event| e.is_change() || repeated.get(&e.answer).is_none_or(|w| e.call > w.ret || e.ret < w.call);
    events.iter().filter(says).copied().collect()
}

fn is_truncation(e: &Event) -> bool {
    e.verb.ends_with("truncate")
}

/// Whether this kernel ignores the size in replies of the daemon while one of its programs truncates the file (`docs/reference/semantics.md`, "Caches").
/// Linux 6.18 does not, 7.3 does.
fn keeps_size_in_truncations() -> bool {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let numbers: Vec<u32> = release.split(|c: char| !c.is_ascii_digit()).take(2).filter_map(|n| n.parse().ok()).collect();
    numbers[..] > [6, 18][..]
}

/// Removes reads of a size during a truncation on the same host. They say what its kernel knew last, so only those of a size that the file has had.
fn without_kept_sizes<'e>(events: &[&'e Event]) -> Vec<&'e Event> {
    // by host: the calls in order, each with the latest return so far
    let mut truncations: HashMap<char, Vec<(u64, u64)>> = HashMap::new();
    let mut sorted: Vec<&Event> = events.iter().copied().filter(|e| is_truncation(e)).collect();
    sorted.sort_by_key(|e| e.call);
    // by size: the first call that has set it
    let mut sizes = HashMap::from([(0, 0)]);
    for e in sorted {
        sizes.entry(e.value).or_insert(e.call);
        let all = truncations.entry(e.host).or_default();
        let ret = if e.ret == OPEN { e.call + FAILED_AFTER } else { e.ret };
        all.push((e.call, all.last().map_or(ret, |last| last.1.max(ret))));
    }
    let is_kept = |e: &Event| {
        let all = truncations.get(&e.host).map_or(&[][..], Vec::as_slice);
        sizes.get(&e.answer).is_some_and(|call| *call <= e.ret)
            && all[..all.partition_point(|(call, _)| *call <= e.ret)].last().is_some_and(|(_, ret)| *ret >= e.call)
    };
    events.iter().copied().filter(|e| is_truncation(e) || !is_kept(e)).collect()
}

fn registers(events: &[&Event]) -> Option<String> {
    let op = |(id, e): (usize, &&Event)| {
        let is_write = e.is_change();
        Op { id, call: e.call, ret: e.ret, is_write, value: if is_write { e.value } else { e.answer } }
    };
    let history: Vec<Op> = events.iter().enumerate().map(op).collect();
    let violation = register::check(&history, 0).err()?;
    let proof: Vec<&Event> = violation.ops.iter().map(|o| events[o.id]).collect();
    Some(format!("{}{}", violation.why, show(&proof)))
}

fn in_order(events: &[&Event], placed: &[Placed]) -> Option<String> {
    let [late, early] = sequence::check(placed).err()?;
    Some(format!(
        "the first of these returned before the second was called, but comes after it{}",
        show(&[events[early.id], events[late.id]])
    ))
}

/// Checks appends: every record exists once and completely, the order of the records fits the times, and every reported size is the end
/// of a record.
fn appends(events: &[&Event], content: &[u8]) -> Option<String> {
    // Positions: records have odd numbers, the ends between them have even numbers.
    let (mut places, mut ends) = (HashMap::new(), BTreeMap::from([(0, 0)]));
    let mut end = 0;
    for (n, line) in content.split_inclusive(|b| *b == b'\n').enumerate() {
        let value = line.split(|b| *b == b' ').next().and_then(|v| std::str::from_utf8(v).ok()?.parse::<u64>().ok());
        let whole = value.filter(|v| record(*v).as_bytes() == line);
        let Some(value) = whole else { return Some(format!("a torn record at {end}: '{}'", String::from_utf8_lossy(line).trim_end())) };
        if places.insert(value, n as u64 * 2 + 1).is_some() {
            return Some(format!("the record {value} is there twice"));
        }
        end += line.len() as u64;
        ends.insert(end, n as u64 * 2 + 2);
    }
    let mut placed = Vec::new();
    for (id, e) in events.iter().enumerate() {
        let place = match e.verb.as_str() {
            "append" => places.get(&e.value),
            _ if e.ret == OPEN => continue,
            _ => ends.get(&e.answer),
        };
        match place {
            Some(place) => placed.push(Placed { place: *place, call: e.call, ret: e.ret, id }),
            None if e.ret == OPEN => {}
            None if e.verb == "append" => return Some(format!("a lost record{}", show(&[e]))),
            None => return Some(format!("a size that is not the end of a record{}", show(&[e]))),
        }
    }
    in_order(events, &placed)
}

/// Checks a counter: each increment returned its own number, no number is missing, and the order fits the times.
fn counts(events: &[&Event]) -> Option<String> {
    let (mut seen, mut placed, mut open) = (BTreeMap::new(), Vec::new(), 0);
    for (id, e) in events.iter().enumerate() {
        if e.ret == OPEN {
            open += u64::from(e.verb == "add");
            continue;
        }
        if e.verb == "add"
            && let Some(other) = seen.insert(e.answer, *e)
        {
            return Some(format!("one of two changes is lost{}", show(&[other, e])));
        }
        placed.push(Placed { place: e.answer * 2 + u64::from(e.verb != "add"), call: e.call, ret: e.ret, id });
    }
    let last = seen.last_key_value().map_or(0, |(n, _)| *n);
    if last > seen.len() as u64 + open {
        return Some(format!("counted to {last} in {} steps", seen.len()));
    }
    in_order(events, &placed)
}

/// A name that exists or not, with its initial state.
struct Name(bool);

impl Model for Name {
    type State = bool;
    type Op = (String, u64);

    fn start(&self) -> bool {
        self.0
    }

    fn apply(&self, there: &bool, (verb, answer): &(String, u64), is_open: bool) -> Option<bool> {
        // The state after the operation, if it was successful.
        let after = match verb.as_str() {
            "create" | "mkdir" | "link" | "forth" => true,
            "unlink" | "rmdir" | "back" => false,
            _ => return (is_open || *answer == u64::from(*there)).then_some(*there),
        };
        (is_open || *answer == u64::from(*there != after)).then_some(after)
    }

    fn are_alike(&self, a: &Self::Op, b: &Self::Op) -> bool {
        self.apply(&false, a, true) == self.apply(&false, b, true) && self.apply(&true, a, true) == self.apply(&true, b, true)
    }
}

fn names(events: &[&Event]) -> Option<String> {
    let history = |events: &[&Event]| -> Vec<_> {
        events.iter().map(|e| Timed { call: e.call, ret: e.ret, op: (e.verb.clone(), e.answer) }).collect()
    };
    // A read without a result proves nothing.
    let events: Vec<&Event> = events.iter().filter(|e| e.ret != OPEN || e.is_change()).copied().collect();
    let stuck = search::check(&Name(false), &history(&events)).err()?;
    let mut proof: Vec<&Event> = stuck.since.iter().map(|n| events[*n]).collect();
    // Remove operations that changed nothing, if the rest is still a proof.
    for n in (0..proof.len()).rev() {
        let rest: Vec<&Event> = proof.iter().enumerate().filter(|(m, _)| *m != n).map(|(_, e)| *e).collect();
        if !proof[n].is_change() && search::check(&Name(stuck.before), &history(&rest)).is_err() {
            proof = rest;
        }
    }
    let there = if stuck.before { "there" } else { "not there" };
    Some(format!(
        "no order explains these results (1: successful, or the name exists; 0: not); at first the name is {there}{}",
        show(&proof)
    ))
}

/// Checks directory listings: entries that existed all the time must be listed, and others must not.
fn listings(events: &[&Event]) -> Option<String> {
    // Changes by entry. Only one process changes an entry, so they do not overlap.
    let mut changes: BTreeMap<u64, Vec<&Event>> = BTreeMap::new();
    for e in events.iter().filter(|e| e.verb == "flip") {
        changes.entry(u64::from(e.who) * OWN + e.value / 64 % OWN).or_default().push(e);
    }
    for list in events.iter().filter(|e| e.verb == "list" && e.ret != OPEN) {
        if list.answer == BROKEN {
            return Some(format!("an entry that is always there is missing, or one came twice{}", show(&[list])));
        }
        for (entry, changes) in &changes {
            let listed = list.answer & (1 << entry) != 0;
            let before = changes.partition_point(|c| c.ret < list.call);
            // A listing may or may not contain a change that runs at the same time.
            if changes.get(before).is_some_and(|c| c.call <= list.ret) {
                continue;
            }
            let last = before.checked_sub(1).map(|n| changes[n]);
            if last.is_some_and(|c| c.answer % 2 == 1) != listed {
                let around = last.into_iter().chain([*list]).chain(changes.get(before).copied()).collect::<Vec<_>>();
                return Some(format!("own-{entry} was{} listed; its changes around{}", if listed { "" } else { " not" }, show(&around)));
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(who: u32, verb: &str, value: u64, answer: u64, (call, ret): (u64, u64)) -> Event {
        Event { who, host: 'a', object: 0, verb: verb.into(), value, answer, call, ret, error: None }
    }

    fn verdict(kind: Judge, events: &[Event], content: &str) -> Option<String> {
        judge(kind, &events.iter().collect::<Vec<_>>(), content.as_bytes(), false)
    }

    #[test]
    fn appends_are_whole_once_and_in_order() {
        let (a, b) = (record(65), record(66));
        let events = [event(1, "append", 65, 65, (1, 4)), event(2, "append", 66, 66, (5, 8)), event(3, "size", 0, a.len() as u64, (6, 7))];
        let verdict = |content: &str| verdict(Judge::Append, &events, content);
        assert_eq!(verdict(&format!("{a}{b}")), None);
        for bad in [a.clone(), format!("{b}{a}"), format!("{a}{b}{a}"), format!("{a}{}", &b[1..]), format!("{a}{b}\0\0")] {
            assert!(verdict(&bad).is_some(), "{bad}");
        }
    }

    #[test]
    fn a_write_that_was_sent_again_may_take_effect_twice_until_it_returns() {
        let ms = |n: u64| n * 1_000_000;
        let write = |who, value, times| event(who, "write-direct", value, value, times);
        let read = |value, at| event(3, "read-direct", 0, value, (ms(at), ms(at) + 1));
        let verdict = |events: &[Event], faults| judge(Judge::Register, &events.iter().collect::<Vec<_>>(), b"", faults);
        let twice = [write(1, 7, (0, ms(50))), read(7, 5), write(2, 8, (ms(10), ms(11))), read(8, 12), read(7, 60)];
        assert!(verdict(&twice, false).is_some());
        assert_eq!(verdict(&twice, true), None);
        let after = [write(1, 7, (0, ms(50))), write(2, 8, (ms(60), ms(61))), read(8, 62), read(7, 70)];
        let quick = [write(1, 7, (0, ms(9))), read(7, 5), write(2, 8, (ms(6), ms(7))), read(8, 8), read(7, 60)];
        assert!(verdict(&after, true).is_some() && verdict(&quick, true).is_some());
    }

    #[test]
    fn counting_loses_nothing() {
        let good = [event(1, "add", 0, 1, (1, 5)), event(2, "add", 0, 2, (2, 6)), event(1, "look", 0, 2, (7, 8))];
        assert_eq!(verdict(Judge::Count, &good, ""), None);
        let lost = [event(1, "add", 0, 1, (1, 5)), event(2, "add", 0, 1, (2, 6))];
        let stale = [good[0].clone(), good[1].clone(), event(1, "look", 0, 1, (7, 8))];
        let skipped = [event(1, "add", 0, 2, (1, 5))];
        assert!([&lost[..], &stale, &skipped].iter().all(|bad| verdict(Judge::Count, bad, "").is_some()));
    }

    #[test]
    fn one_wins_a_name() {
        let good = [
            event(1, "create", 0, 1, (1, 5)),
            event(2, "create", 0, 0, (1, 5)),
            event(1, "stat", 0, 1, (6, 7)),
            // An operation without a return that took effect.
            event(2, "unlink", 0, 0, (8, OPEN)),
            event(1, "stat", 0, 1, (9, 10)),
            event(1, "create", 0, 1, (11, 12)),
        ];
        assert_eq!(verdict(Judge::Name, &good, ""), None);
        let two = [event(1, "create", 0, 1, (1, 5)), event(2, "create", 0, 1, (1, 5))];
        let gone = [good[0].clone(), event(2, "stat", 0, 0, (6, 7))];
        assert!([&two[..], &gone].iter().all(|bad| verdict(Judge::Name, bad, "").is_some()));
    }

    #[test]
    fn listings_have_what_was_there_all_the_time() {
        let (made, gone) = (event(1, "flip", 64, 11, (1, 4)), event(1, "flip", 64, 10, (20, 24)));
        // Entry 5 is number 1 of process 1.
        let with = |listed: u64, times| [made.clone(), gone.clone(), event(2, "list", 0, listed, times)];
        for (listed, times, good) in [
            (1 << 5, (5, 9), true),
            (0, (5, 9), false),
            (0, (3, 9), true),
            (0, (5, 21), true),
            (0, (25, 26), true),
            (1 << 5, (25, 26), false),
            (BROKEN, (5, 9), false),
        ] {
            assert_eq!(verdict(Judge::Listing, &with(listed, times), "").is_none(), good, "{listed} {times:?}");
        }
    }

    #[test]
    fn only_a_truncation_on_the_same_host_excuses_an_old_size() {
        let on = |host, e: Event| Event { host, ..e };
        let before = [on('a', event(1, "write-truncate", 5, 5, (1, 2))), on('b', event(2, "write-truncate", 6, 6, (3, 4)))];
        let old = on('a', event(3, "read-fstat", 0, 5, (7, 8)));
        for (host, times, is_excused) in [('a', (6, 9), true), ('b', (6, 9), false), ('a', (9, 10), false)] {
            let truncation = on(host, event(4, "write-ftruncate", 7, 7, times));
            let events = [&before[0], &before[1], &old, &truncation];
            assert_eq!(registers(&without_kept_sizes(&events)).is_none(), is_excused, "{host} {times:?}");
        }
        let (truncation, later) =
            (on('a', event(4, "write-ftruncate", 7, 7, (6, 9))), on('b', event(5, "write-ftruncate", 8, 8, (20, 21))));
        for size in [8, 99] {
            let wrong = on('a', event(3, "read-fstat", 0, size, (7, 8)));
            assert!(registers(&without_kept_sizes(&[&truncation, &later, &wrong])).is_some(), "the file has not had the size {size}");
        }
    }
}
