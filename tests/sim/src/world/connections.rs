//! The state of the network: the connections, the cuts between hosts, and what a process knows about a peer. `net` acts on it.

use luna_node::links::link::Link;
use std::collections::{BTreeMap, BTreeSet};

/// The state that a process keeps for another host.
pub(crate) struct Peer {
    pub(super) incarnation: u64,
    pub(super) target: Option<usize>,
    pub(super) link: Link<u64>,
}

pub(super) struct Conn {
    pub(super) ends: [(usize, u64); 2],
    /// Slot and incarnation of both ends, as exchanged in the hello.
    pub(super) names: [(u16, u64); 2],
    pub(super) busy_until: [u64; 2],
}

/// All connections, and the pairs of hosts without a network path.
#[derive(Default)]
pub(crate) struct Net {
    pub(super) conns: BTreeMap<u64, Conn>,
    pub(super) next: u64,
    cut: BTreeSet<(usize, usize)>,
    /// The hosts whose link is down, once for each fault that causes it.
    unplugged: Vec<usize>,
}

impl Net {
    pub(crate) fn cut(&mut self, a: usize, b: usize) {
        self.cut.insert((a.min(b), a.max(b)));
    }

    /// Ends the cut of one pair, or of all pairs.
    pub(crate) fn heal(&mut self, pair: Option<(usize, usize)>) {
        match pair {
            Some((a, b)) => drop(self.cut.remove(&(a.min(b), a.max(b)))),
            None => self.cut.clear(),
        }
    }

    pub(super) fn is_cut(&self, a: usize, b: usize) -> bool {
        self.cut.contains(&(a.min(b), a.max(b))) || self.is_unplugged(a, b)
    }

    pub(super) fn is_unplugged(&self, a: usize, b: usize) -> bool {
        self.unplugged.contains(&a) || self.unplugged.contains(&b)
    }

    pub(crate) fn unplug(&mut self, host: usize) {
        self.unplugged.push(host);
    }

    pub(crate) fn plug(&mut self, host: usize) {
        if let Some(position) = self.unplugged.iter().position(|other| *other == host) {
            self.unplugged.remove(position);
        }
    }

    /// All connections between two hosts.
    pub(crate) fn between(&self, a: usize, b: usize) -> Vec<u64> {
        let is = |c: &Conn| [c.ends[0].0, c.ends[1].0] == [a, b] || [c.ends[0].0, c.ends[1].0] == [b, a];
        self.conns.iter().filter(|(_, c)| is(c)).map(|(id, _)| *id).collect()
    }
}
