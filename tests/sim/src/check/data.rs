//! Checks that no write is lost or misplaced.
//!
//! Each lock name has a block with a counter. A host that has the lock exclusively (PW, EX) reads the counter and writes it plus one. A
//! write may reach the disk late, also after its host has failed.
//!
//! Violations: a write reaches the disk after the FENCED record of its host; a write replaces another value than its host had read (a
//! lost update: two hosts held the lock at the same time); the block changes while a member reads it under PR. A host that is evicted
//! and does not know it yet may read old data until its lease ends. This is counted, not reported, because the protocol releases locks
//! for reading with EVICT, not with FENCED.

use super::{HostId, membership::Membership};
use luna_dlm::Name;
use std::collections::BTreeMap;

/// The counters on the LUN, by lock name.
#[derive(Default)]
pub(crate) struct Data {
    blocks: BTreeMap<Name, u64>,
    pub(crate) writes: u64,
    pub(crate) stale_reads: u64,
}

impl Data {
    pub(crate) fn read(&self, name: &Name) -> u64 {
        self.blocks.get(name).copied().unwrap_or(0)
    }

    /// A write of `base + 1`, submitted by `who` earlier, reaches the disk now.
    pub(crate) fn apply_write(&mut self, who: HostId, name: Name, base: u64, members: &Membership) -> Result<(), String> {
        if members.is_fenced(who) {
            return Err(format!("data: a write of {who:?} to {name} reached the disk after FENCED (I2)"));
        }
        let now = self.read(&name);
        if now != base {
            return Err(format!("data: {who:?} wrote {name} over {now}, but had read {base}: lost update"));
        }
        self.writes += 1;
        self.blocks.insert(name, base + 1);
        Ok(())
    }

    /// A hold under PR ends; the reader had read `base`.
    pub(crate) fn read_ended(&mut self, who: HostId, name: Name, base: u64, members: &Membership) -> Result<(), String> {
        let now = self.read(&name);
        if now == base {
            return Ok(());
        }
        if members.is_member(who) {
            return Err(format!("data: {name} changed from {base} to {now} while {who:?} held it for reading"));
        }
        self.stale_reads += 1;
        Ok(())
    }
}
