//! The membership state machine. A record contains the state of all slots after one decision. Every host computes the
//! same state from the same decisions.
//!
//! Invariants (`fits` checks them; a decision that does not fit changes only the index):
//! - JOIN: only into a free slot, with its next incarnation.
//! - ENTER: only hosts that have joined.
//! - RESTART: only a member, with its next incarnation. It begins a new view, although the slots of the members stay the same.
//! - EVICT and LEAVE: only hosts that have joined or entered.
//! - FENCED: only evicted hosts. The proposer becomes the recoverer.
//! - RECOVERED: only fenced hosts, by their recoverer, and only if no host is evicted and not fenced. So all failed
//!   hosts are fenced before any journal is replayed.
//! - MAP: only the next version, while no host is evicted or fenced, and only if none was evicted since the copy of the chunks began. A
//!   failed host may have written to one location of a chunk and not to the other.
//! - TAKEOVER (another recoverer): only if the old one is not a member. So two hosts never replay one journal at the
//!   same time.
//!
//! ENTER, EVICT and FENCED may include several hosts, because every change of members is a new view.

use crate::types::{ClusterLayout, FailedHost};
use luna_format::cluster::*;
use luna_format::{Block, Epoch, Incarnation, Slot};

/// The newest record and its place in the chain.
#[derive(Clone, Debug)]
pub(crate) struct Membership {
    pub(crate) record: Record,
    /// Hash of the block of `record`. The next record stores it in `prev`.
    pub(crate) chain: [u8; 16],
}

impl Membership {
    /// The state before the first record.
    pub(crate) fn genesis() -> Self {
        Self { record: Record::genesis(), chain: [0; 16] }
    }

    /// The state in a record block that was read.
    pub(crate) fn of(record: Record, block: &Block) -> Self {
        Self { record, chain: chain(block) }
    }

    pub(crate) fn epoch(&self) -> Epoch {
        self.record.index
    }

    pub(crate) fn slot(&self, s: Slot) -> &SlotState {
        &self.record.slots[usize::from(s)]
    }

    /// Whether the last owner of the slot was fenced, and the slot has had no owner since.
    pub(crate) fn was_fenced(&self, s: Slot) -> bool {
        let x = self.slot(s);
        matches!(x.state, SLOT_EVICTED | SLOT_FENCED) || x.state == SLOT_FREE && x.incarnation > 0 && x.died_epoch == 0
    }

    /// All slots in `state`, with their incarnations.
    pub(crate) fn in_state(&self, layout: &ClusterLayout, state: u32) -> impl Iterator<Item = (Slot, Incarnation)> + use<> {
        let slots = self.record.slots.iter().take(usize::from(layout.slots)).enumerate();
        let found: Vec<_> = slots.filter(|(_, s)| s.state == state).map(|(i, s)| (i as Slot, s.incarnation)).collect();
        found.into_iter()
    }

    /// All hosts that own a slot: members, and hosts that joined but are in no view yet.
    pub(crate) fn owners(&self, layout: &ClusterLayout) -> impl Iterator<Item = (Slot, Incarnation)> {
        self.in_state(layout, SLOT_MEMBER).chain(self.in_state(layout, SLOT_JOINED))
    }

    pub(crate) fn is_member(&self, s: Slot, i: Incarnation) -> bool {
        self.record.slots.get(usize::from(s)).is_some_and(|x| x.state == SLOT_MEMBER && x.incarnation == i)
    }

    /// Whether this incarnation owns the slot, as a member or before it entered a view.
    pub(crate) fn is_owner(&self, s: Slot, i: Incarnation) -> bool {
        self.record.slots.get(usize::from(s)).is_some_and(|x| matches!(x.state, SLOT_MEMBER | SLOT_JOINED) && x.incarnation == i)
    }

    /// Members, as a bitmap (bit = slot).
    pub(crate) fn member_bits(&self) -> u64 {
        state_bits(&self.record, SLOT_MEMBER)
    }

    /// Hosts that joined but are in no view yet, as a bitmap.
    pub(crate) fn joined_bits(&self) -> u64 {
        state_bits(&self.record, SLOT_JOINED)
    }

    pub(crate) fn dead(&self) -> Vec<FailedHost> {
        let dead = |(i, s): (usize, &SlotState)| {
            matches!(s.state, SLOT_EVICTED | SLOT_FENCED).then_some(FailedHost {
                slot: i as Slot,
                incarnation: s.incarnation,
                died_epoch: s.died_epoch,
                last_members: s.last_members,
                fenced: s.state == SLOT_FENCED,
            })
        };
        self.record.slots.iter().enumerate().filter_map(dead).collect()
    }

    /// Whether all evicted hosts are fenced. Only then may journals be replayed.
    pub(crate) fn all_fenced(&self, layout: &ClusterLayout) -> bool {
        self.in_state(layout, SLOT_EVICTED).next().is_none()
    }

    /// Whether slot `s` is the recoverer of a fenced host.
    pub(crate) fn has_journal_to_replay(&self, s: Slot) -> bool {
        self.record.slots.iter().any(|x| x.state == SLOT_FENCED && x.recoverer == u32::from(s) + 1)
    }

    /// Whether the recoverer of the fenced slot `s` is no longer a member.
    pub(crate) fn has_lost_recoverer(&self, s: Slot) -> bool {
        let r = self.slot(s).recoverer.checked_sub(1).and_then(|r| self.record.slots.get(r as usize));
        r.is_none_or(|r| r.state != SLOT_MEMBER)
    }

    /// Whether `d` is allowed in this state.
    pub(crate) fn fits(&self, layout: &ClusterLayout, d: &Decision) -> bool {
        if d.slot >= layout.slots {
            return false;
        }
        let s = self.slot(d.slot);
        let same = s.incarnation == d.incarnation;
        let owner = same && matches!(s.state, SLOT_MEMBER | SLOT_JOINED);
        match d.kind {
            DECIDE_JOIN => s.state == SLOT_FREE && d.incarnation == s.incarnation + 1,
            DECIDE_RESTART => {
                let is_successor = s.state == SLOT_MEMBER && s.nonce == d.nonce() && d.incarnation == s.incarnation + 1;
                is_successor && self.record.settings.level >= RESTART_LEVEL
            }
            DECIDE_ENTER => d.slots() & !self.joined_bits() == 0,
            DECIDE_EVICT => owner && d.slots() & !(self.member_bits() | self.joined_bits()) == 0,
            DECIDE_LEAVE => owner && !self.has_journal_to_replay(d.slot),
            DECIDE_FENCED => s.state == SLOT_EVICTED && same && d.slots() & !state_bits(&self.record, SLOT_EVICTED) == 0,
            DECIDE_RECOVERED => s.state == SLOT_FENCED && same && self.all_fenced(layout) && s.recoverer == u32::from(d.by) + 1,
            DECIDE_TAKEOVER => s.state == SLOT_FENCED && same && self.all_fenced(layout) && self.has_lost_recoverer(d.slot),
            DECIDE_MAP => {
                let MapState { version, last_evict, .. } = self.record.map;
                let is_next = d.map_version() == version + 1 && self.record.settings.level >= MAP_LEVEL;
                is_next && self.dead().is_empty() && last_evict <= d.incarnation
            }
            DECIDE_SETTING => self.record.allows_setting(&untext(&d.name), d.setting_value()),
            _ => true,
        }
    }

    /// The state after `d`, and the block that stores it.
    pub(crate) fn after(&self, layout: &ClusterLayout, d: &Decision) -> (Self, Block) {
        let mut r = self.record;
        let members = self.member_bits();
        r.index += 1;
        r.prev = self.chain;
        r.decision = *d;
        if d.kind == DECIDE_SETTING {
            r.store_setting(&untext(&d.name), d.setting_value());
        } else if self.fits(layout, d) {
            let index = r.index;
            if d.kind == DECIDE_EVICT {
                r.count_eviction();
            }
            match d.kind {
                DECIDE_MAP => {
                    let front = if d.method == 1 { d.map_version() } else { r.map.front };
                    r.map = MapState { version: d.map_version(), digest: d.host_id, front, ..r.map };
                }
                // Stored records are not affected, because no volume had a map before this rule.
                DECIDE_EVICT if r.map.version > 0 => r.map.last_evict = index,
                _ => {}
            }
            for (_, s) in r.slots.iter_mut().enumerate().filter(|(i, _)| d.slots() >> i & 1 == 1) {
                match d.kind {
                    DECIDE_JOIN => {
                        let Decision { incarnation, host_id, .. } = *d;
                        let nonce = d.nonce();
                        // A host that claimed the slot itself has just written its register: it is alive, so it is a
                        // member immediately.
                        let state = if d.by == d.slot { SLOT_MEMBER } else { SLOT_JOINED };
                        *s = SlotState { incarnation, host_id, nonce, state, died_epoch: 0, last_members: 0, recoverer: 0 };
                    }
                    DECIDE_ENTER => s.state = SLOT_MEMBER,
                    DECIDE_RESTART => s.incarnation = d.incarnation,
                    DECIDE_EVICT => {
                        s.state = SLOT_EVICTED;
                        s.died_epoch = index;
                        s.last_members = members;
                    }
                    DECIDE_FENCED | DECIDE_TAKEOVER => {
                        s.state = SLOT_FENCED;
                        s.recoverer = u32::from(d.by) + 1;
                    }
                    DECIDE_RECOVERED => {
                        s.state = SLOT_FREE;
                        s.died_epoch = 0;
                        s.last_members = 0;
                        s.recoverer = 0;
                    }
                    DECIDE_LEAVE => {
                        s.state = SLOT_FREE;
                        s.died_epoch = index;
                        s.last_members = 0;
                        s.recoverer = 0;
                    }
                    _ => {}
                }
            }
            if state_bits(&r, SLOT_MEMBER) != members || d.kind == DECIDE_RESTART {
                r.view_epoch = r.index;
            }
        }
        let b = seal_record(&r, layout.volume, layout.log(r.index));
        (Self::of(r, &b), b)
    }
}

/// The newest valid record in `log`, which must contain all blocks of the log.
pub fn newest_record(layout: &ClusterLayout, log: &[Block]) -> Option<Record> {
    newest(layout, log).map(|(record, _)| record)
}

/// The newest valid record, with its block.
pub(crate) fn newest<'a>(layout: &ClusterLayout, log: &'a [Block]) -> Option<(Record, &'a Block)> {
    let record = |(at, b)| Some((read_record(b, layout.volume, layout.log_start, layout.log_blocks, at).ok()??, b));
    (0..layout.log_blocks).zip(log).filter_map(record).max_by_key(|(r, _)| r.index)
}

/// Whether the process with this nonce owns a slot in `record`. `None` if no slot has the nonce: the process never
/// joined, or the slot has a new owner.
pub fn owns_slot(record: &Record, nonce: u64) -> Option<bool> {
    let slot = record.slots.iter().find(|s| s.nonce == nonce)?;
    Some(matches!(slot.state, SLOT_MEMBER | SLOT_JOINED))
}

/// The slots in `state`, as a bitmap.
fn state_bits(r: &Record, state: u32) -> u64 {
    r.slots.iter().enumerate().filter(|(_, s)| s.state == state).fold(0, |b, (i, _)| b | 1 << i)
}

/// The slots of a bitmap, as text.
fn slot_list(slots: u64) -> String {
    let slots: Vec<String> = (0..64).filter(|s| slots >> s & 1 == 1).map(|s: u32| s.to_string()).collect();
    slots.join(", ")
}

/// The additional slots of a decision, as text; empty if there are none.
fn further_slots(d: &Decision) -> String {
    let further = d.slots() & !(1 << d.slot);
    if further == 0 { String::new() } else { format!(" and slots {}", slot_list(further)) }
}

/// One line of text about a decision.
pub(crate) fn describe(d: &Decision) -> String {
    let s = d.slot;
    let i = d.incarnation;
    match d.kind {
        DECIDE_JOIN => format!("JOIN slot {s} incarnation {i} host {}", untext(&d.name)),
        DECIDE_RESTART => format!("RESTART slot {s} incarnation {i} host {}", untext(&d.name)),
        DECIDE_ENTER => format!("ENTER slots {} by slot {}", slot_list(d.slots()), d.by),
        DECIDE_EVICT => format!("EVICT slot {s} incarnation {i}{} by slot {}: {}", further_slots(d), d.by, untext(&d.text)),
        DECIDE_FENCED => format!("FENCED slot {s} incarnation {i}{} by slot {}: {}", further_slots(d), d.by, untext(&d.text)),
        DECIDE_RECOVERED => format!("RECOVERED slot {s} incarnation {i} by slot {}", d.by),
        DECIDE_TAKEOVER => format!("TAKEOVER of slot {s} incarnation {i} by slot {}", d.by),
        DECIDE_LEAVE => format!("LEAVE slot {s} incarnation {i}"),
        DECIDE_SETTING => format!("SETTING {} = {}", untext(&d.name), d.setting_value()),
        DECIDE_MAP => format!("MAP {} by slot {}", d.map_version(), d.by),
        DECIDE_NOTHING => untext(&d.text),
        n => format!("decision of kind {n}"),
    }
}
