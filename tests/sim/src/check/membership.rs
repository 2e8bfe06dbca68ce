//! Order of the membership records, checked when they reach the LUN.
//!
//! - One record per index, in one hash chain (I1).
//! - For each (slot, incarnation): JOIN < EVICT < FENCED < RECOVERED, or JOIN < LEAVE. RESTART is a LEAVE and a JOIN.
//! - A replay is ordered only after FENCED, and RECOVERED follows only a successful replay (I3).
//! - No two processes have the same incarnation (I4).
//! - A host gets only views that contain it, with growing epochs (I8).
//! - No host is told about a recovery before the RECOVERED record exists.

use super::HostId;
use luna_format::cluster::*;
use luna_format::{Block, MAX_SLOTS};
use std::collections::{BTreeMap, BTreeSet};

/// The records so far, and what follows from them.
#[derive(Clone, Default)]
pub(crate) struct Membership {
    records: BTreeMap<u64, ([u8; 16], Block)>,
    state: BTreeMap<HostId, u16>,
    joined: BTreeSet<HostId>,
    replayed: BTreeSet<HostId>,
    seen: BTreeMap<HostId, u64>,
    newest: Option<Record>,
    /// Number of evicted members.
    pub(crate) evictions: u64,
}

impl Membership {
    /// A record reached the LUN. Returns the decisions in it, with the hosts that they concern; empty for a known record.
    pub(crate) fn add_record(&mut self, r: &Record, b: &Block) -> Result<Vec<(u16, HostId)>, String> {
        if let Some((_, old)) = self.records.get(&r.index) {
            return if old.0 == b.0 { Ok(Vec::new()) } else { Err(format!("membership: two records have index {} (I1)", r.index)) };
        }
        let before = self.records.get(&(r.index - 1)).map_or([0; 16], |(c, _)| *c);
        if before != r.prev {
            return Err(format!("membership: the hash chain is broken at record {}", r.index));
        }
        self.records.insert(r.index, (chain(b), b.clone()));
        self.newest = Some(*r);
        let d = r.decision;
        if !matches!(d.kind, DECIDE_JOIN | DECIDE_RESTART | DECIDE_EVICT | DECIDE_LEAVE | DECIDE_FENCED | DECIDE_RECOVERED) {
            return Ok(Vec::new());
        }
        let of = |s: u16| (s, if s == d.slot { d.incarnation } else { r.slots[usize::from(s)].incarnation });
        let all: Vec<HostId> = (0..MAX_SLOTS).filter(|s| d.slots() >> s & 1 == 1).map(of).collect();
        all.into_iter().map(|who| self.add_decision(r.index, d.kind, who).map(|()| (d.kind, who))).collect()
    }

    fn add_decision(&mut self, index: u64, kind: u16, who: HostId) -> Result<(), String> {
        if kind == DECIDE_RESTART {
            let (slot, incarnation) = who;
            self.add_decision(index, DECIDE_LEAVE, (slot, incarnation - 1))?;
            return self.add_decision(index, DECIDE_JOIN, who);
        }
        let was = self.state.get(&who).copied();
        let fits = match kind {
            DECIDE_JOIN => was.is_none(),
            DECIDE_EVICT | DECIDE_LEAVE => was == Some(DECIDE_JOIN),
            DECIDE_FENCED => was == Some(DECIDE_EVICT),
            _ => was == Some(DECIDE_FENCED) && self.replayed.contains(&who),
        };
        if !fits {
            return Err(format!("membership: record {index} decides {kind} for {who:?} whose last decision was {was:?}"));
        }
        self.state.insert(who, kind);
        self.evictions += u64::from(kind == DECIDE_EVICT);
        Ok(())
    }

    /// A process starts to use this incarnation.
    pub(crate) fn joined(&mut self, who: HostId) -> Result<(), String> {
        let member = self.state.contains_key(&who);
        if !self.joined.insert(who) || !member {
            return Err(format!("membership: {who:?} is used by a second process, or has no JOIN record (I4)"));
        }
        Ok(())
    }

    /// A host got a view.
    pub(crate) fn check_view(&mut self, who: HostId, epoch: u64, has_it: bool) -> Result<(), String> {
        let seen = self.seen.entry(who).or_default();
        if !has_it || epoch < *seen {
            return Err(format!("membership: {who:?} got view {epoch} after {seen}; contains the host: {has_it} (I8)"));
        }
        *seen = epoch;
        Ok(())
    }

    /// A host is ordered to replay the journal of `who`.
    pub(crate) fn check_replay(&self, who: HostId) -> Result<(), String> {
        if self.is_fenced(who) {
            Ok(())
        } else {
            Err(format!("membership: the replay of the journal of {who:?} was ordered before FENCED (I3)"))
        }
    }

    /// A replay of the journal of `who` succeeded.
    pub(crate) fn replayed(&mut self, who: HostId) {
        self.replayed.insert(who);
    }

    /// A host is told that `who` is recovered.
    pub(crate) fn check_recovered(&self, who: HostId) -> Result<(), String> {
        let now = self.state.get(&who);
        if now == Some(&DECIDE_RECOVERED) {
            Ok(())
        } else {
            Err(format!("membership: the locks of {who:?} were unblocked in state {now:?}"))
        }
    }

    /// FENCED or RECOVERED is on the LUN.
    pub(crate) fn is_fenced(&self, who: HostId) -> bool {
        matches!(self.state.get(&who), Some(&(DECIDE_FENCED | DECIDE_RECOVERED)))
    }

    /// The host has no right to write: it was fenced, or it left.
    pub(crate) fn cannot_write(&self, who: HostId) -> bool {
        self.is_fenced(who) || self.state.get(&who) == Some(&DECIDE_LEAVE)
    }

    /// The host is a member, according to the LUN.
    pub(crate) fn is_member(&self, who: HostId) -> bool {
        self.state.get(&who) == Some(&DECIDE_JOIN)
    }

    /// Index of the newest record, number of members, number of failed hosts that are not recovered.
    pub(crate) fn newest(&self) -> (u64, usize, usize) {
        let Some(r) = &self.newest else { return (0, 0, 0) };
        let count = |states: &[u32]| r.slots.iter().filter(|s| states.contains(&s.state)).count();
        (r.index, count(&[SLOT_MEMBER]), count(&[SLOT_EVICTED, SLOT_FENCED]))
    }
}
