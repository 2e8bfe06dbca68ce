//! A faulty member sends records that the receiving master must refuse.
#![allow(clippy::unwrap_used)]

use luna_dlm::posix::{Owner, PosixLock, Space};
use luna_dlm::{Body, Core, History, Input, Member, Mode, Msg, Name, Record, ValueBlock, View, master_of};

/// Regression: a master kept records of names with another master forever, and its own check failed. It also kept byte
/// ranges in the name of another host, and ranges that end before they start. It must refuse and count all of them.
#[test]
fn a_master_refuses_records_that_a_member_may_not_send() {
    let members: Vec<Member> = (0..3).map(|slot| Member { slot, incarnation: 1 }).collect();
    let mut core = Core::new(members[0]);
    let mut out = Vec::new();
    core.step(0, Input::View(View { epoch: 1, members: members.clone(), dead: Vec::new() }), &mut out);
    let names: Vec<Name> = (0..64).map(|n| Name([n; 16])).collect();
    let mine: Vec<Name> = names.iter().filter(|n| master_of(n, &members) == Some(members[0])).copied().collect();
    assert!(!mine.is_empty() && mine.len() < names.len());
    let lock = |slot, start| PosixLock { space: Space::Range, owner: Owner { slot, id: 1 }, write: true, start, end: 100, pid: 1 };
    let held = names.iter().map(|n| Record::Held { name: *n, mode: Mode::Ex, value: ValueBlock::default() });
    let ranges = [lock(1, 0), lock(2, 0), lock(1, 101)].map(|lock| Record::PosixHeld { name: mine[0], lock });
    let body = Body::Records(held.chain(ranges).collect());
    core.step(1, Input::Message { from: 1, msg: Msg { epoch: 1, body } }, &mut out);
    for (from, sent) in [(1, vec![(0, 1)]), (2, Vec::new())] {
        let msg = Msg { epoch: 1, body: Body::Marker { sent, history: History::default() } };
        core.step(2, Input::Message { from, msg }, &mut out);
    }
    assert_eq!(core.check(), Ok(()));
    assert_eq!(core.dump().iter().map(|d| d.name).collect::<Vec<_>>(), mine);
    assert_eq!(core.counters().refused, (names.len() - mine.len() + 2) as u64);
}

/// A master that opened early would grant locks before it knows who holds them.
#[test]
fn only_the_first_open_message_of_the_collector_counts() {
    let members: Vec<Member> = (0..3).map(|slot| Member { slot, incarnation: 1 }).collect();
    let mut core = Core::new(members[1]);
    let mut out = Vec::new();
    core.step(0, Input::View(View { epoch: 1, members, dead: Vec::new() }), &mut out);
    let mut is_open_after = |from, records| {
        let msg = Msg { epoch: 1, body: Body::Open { records, history: History::default() } };
        core.step(0, Input::Message { from, msg }, &mut out);
        let (_, is_open, _) = core.status();
        is_open
    };
    assert!(!is_open_after(2, Vec::new()), "slot 0 is the collector");
    assert!(!is_open_after(0, vec![(2, 1)]), "the records of slot 2 are missing");
    assert!(!is_open_after(0, Vec::new()), "they are still missing");
    assert_eq!(core.counters().refused, 2);
}
