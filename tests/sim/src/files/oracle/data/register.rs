//! One register (a cell, or the size of a file): the operations on it, and the values that a read may return.

use super::cell::File;
use super::moments::Copied;
use crate::check::HostId;
use std::collections::BTreeMap;

/// Effect of an operation on a register.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    Set(u64),
    AtLeast(u64),
    /// The value that this register of another file had; see [`Copied::values`].
    Copied(usize),
}

impl Effect {
    /// The possible values after the operation `by`.
    fn on(self, before: &[(u64, u64)], by: &Operation) -> Vec<u64> {
        let mut all: Vec<u64> = match self {
            Self::Set(v) => vec![v],
            Self::AtLeast(v) => before.iter().map(|(old, _)| v.max(*old)).collect(),
            Self::Copied(at) => by.copy.iter().flat_map(|c| c.values(at)).copied().collect(),
        };
        all.sort_unstable();
        all.dedup();
        all
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Pending,
    Done,
    /// It may have happened or not, and it will not change any more.
    Maybe,
}

#[derive(Clone, Debug)]
pub(super) struct Operation {
    pub(super) who: HostId,
    pub(super) file: File,
    pub(super) start: u64,
    pub(super) end: u64,
    pub(super) seq: u64,
    pub(super) state: State,
    pub(super) stable: bool,
    pub(super) copy: Option<Copied>,
    /// The session of the attached disk through whose device it went.
    pub(super) device: Option<u64>,
}

impl Operation {
    pub(super) fn new(who: HostId, file: File, start: u64) -> Self {
        Self { who, file, start, end: u64::MAX, seq: 0, state: State::Pending, stable: false, copy: None, device: None }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Register {
    pub(super) base: Vec<u64>,
    pub(super) log: Vec<(Effect, u64)>,
}

/// Adds the values that are possible if some of these operations happened, in any order.
fn spread<'a>(all: &mut Vec<(u64, u64)>, perhaps: impl Iterator<Item = &'a (&'a Operation, Effect)> + Clone) {
    for (p, e) in perhaps.clone().chain(perhaps) {
        for v in e.on(all, p) {
            match all.iter_mut().find(|(old, _)| *old == v) {
                Some((_, end)) => *end = (*end).max(p.end),
                None => all.push((v, p.end)),
            }
        }
    }
}

impl Register {
    /// Values that a read may return now.
    pub(super) fn visible(&self, operations: &BTreeMap<u64, Operation>) -> Vec<u64> {
        let mut all: Vec<(u64, u64)> = if self.base.is_empty() { vec![(0, 0)] } else { self.base.iter().map(|v| (*v, 0)).collect() };
        let mut over: Vec<(&Operation, Effect)> = self.log.iter().filter_map(|(e, id)| operations.get(id).map(|d| (d, *e))).collect();
        over.sort_by_key(|(d, _)| d.end);
        let (done, perhaps): (Vec<_>, Vec<_>) = over.into_iter().partition(|(d, _)| d.state == State::Done);
        for (d, e) in done {
            // Uncertain operations may have happened before this one, if they had started.
            spread(&mut all, perhaps.iter().filter(|(p, _)| p.start < d.end));
            let add = e.on(&all, d);
            all.retain(|(_, end)| *end > d.start);
            all.extend(add.into_iter().map(|v| (v, d.end)));
        }
        spread(&mut all, perhaps.iter());
        let mut values: Vec<u64> = all.into_iter().map(|(v, _)| v).collect();
        values.sort_unstable();
        values.dedup();
        values
    }

    /// [`Self::visible`] of each register. Most have the same history as the one before.
    pub(super) fn all_visible<'a>(registers: impl Iterator<Item = &'a Self>, operations: &BTreeMap<u64, Operation>) -> Vec<Vec<u64>> {
        let (mut before, mut all) = (None, Vec::<Vec<u64>>::new());
        for r in registers {
            let same = all.last().filter(|_| before == Some(r)).cloned();
            all.push(same.unwrap_or_else(|| r.visible(operations)));
            before = Some(r);
        }
        all
    }

    /// The operations on this register, for an error message.
    pub(super) fn history(&self, operations: &BTreeMap<u64, Operation>) -> String {
        let line = |(e, id): &(Effect, u64)| {
            operations.get(id).map_or_default(|d| {
                format!("{id} {e:?} by {:?} {:?} {}..{} batch {} stable {}", d.who, d.state, d.start, d.end as i64, d.seq, d.stable)
            })
        };
        let all: Vec<String> = self.log.iter().map(line).collect();
        format!("history: base {:?}; {}", self.base, all.join("; "))
    }

    /// A read returned `v`. If no operation can change the register any more, this is its only value from now on.
    pub(super) fn collapse(&mut self, v: u64, start: u64, operations: &BTreeMap<u64, Operation>) {
        let settled = |id: &u64| {
            operations.get(id).is_none_or(|d| d.state != State::Pending && d.end < start && (d.stable || d.state == State::Maybe))
        };
        if self.log.iter().all(|(_, id)| settled(id)) {
            self.base = vec![v];
            self.log.clear();
        }
    }
}

/// A read that began at `start` found `v` in a register. If a copy was its last change, this excludes moments of the copy. Returns
/// `false` if none is left.
pub(super) fn exclude_moments(operations: &mut BTreeMap<u64, Operation>, register: &Register, at: usize, v: u64, start: u64) -> bool {
    let Some(((Effect::Copied(_), id), earlier)) = register.log.split_last() else { return true };
    let Some(d) = operations.get(id).filter(|d| d.state != State::Pending && d.end < start) else { return true };
    if earlier.iter().any(|(_, other)| operations.get(other).is_some_and(|o| o.end >= d.start)) {
        return true;
    }
    let is_old = || Register { base: register.base.clone(), log: earlier.to_vec() }.visible(operations).contains(&v);
    let may_be_old = d.state == State::Maybe && is_old();
    let Some(d) = operations.get_mut(id) else { return true };
    let Some(copy) = d.copy.as_mut() else { return true };
    let may_be_new = copy.values(at).contains(&v);
    match (may_be_old, may_be_new) {
        (true, true) => {}
        // it has not happened
        (true, false) => copy.retain(|_| false),
        (false, true) => {
            d.state = State::Done;
            copy.retain(|m| m[at].contains(&v));
        }
        (false, false) => return false,
    }
    true
}
