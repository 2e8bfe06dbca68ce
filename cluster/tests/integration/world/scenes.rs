//! How most tests begin: with short time limits, or with hosts that have joined.

use super::World;
use luna_cluster::Timing;
use luna_format::Block;
use std::collections::BTreeMap;

/// Time limits of about a second.
pub(crate) fn quick() -> Timing {
    Timing {
        beat_ms: 200,
        lease_ms: 1200,
        away_ms: 1200,
        fenced_away_ms: 1200,
        reset_ms: 0,
        margin_ms: 400,
        request_ms: 500,
        pause_ms: 200,
        drift_permille: 10,
        claim_ms: 100,
        poll_ms: 20,
        raft_tick_ms: 20,
    }
}

/// Starts `n` hosts, one after the other.
pub(crate) fn up(n: usize, slots: u16, timing: Timing) -> World {
    up_of(n, n, slots, timing)
}

/// Starts the first `n` of `hosts`, one after the other.
pub(crate) fn up_of(n: usize, hosts: usize, slots: u16, timing: Timing) -> World {
    let mut w = World::new(1, hosts, slots, timing);
    for i in 0..n {
        w.start(i);
        assert!(w.run_until(3000, World::is_healthy), "host {i} did not become a member\n{}", w.tail());
    }
    w
}

impl World {
    /// Like [`World::set_back`], for a test in which hosts go on to choose other records.
    pub(crate) fn fork_from(&mut self, content: BTreeMap<u64, Block>) {
        self.records.retain(|_, record| content.values().any(|block| block.0 == record.0));
        self.set_back(content);
    }
}
