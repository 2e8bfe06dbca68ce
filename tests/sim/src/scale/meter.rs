//! What [`crate::scale`] counts, and the latencies that it uses.
//!
//! Invariant: a run without measurement (`World::scale` is `None`) does not depend on this file: it has the same random choices and
//! the same trace. Times are whole milliseconds, the unit of all cores: a request to the LUN takes 1 ms (in reality 0.2 to 1), a
//! network hop 0 ms or, one time in five, 1 ms (in reality 0.1 to 0.3). Messages of both cores and the LUN requests of the membership
//! core are counted. Data written by the load and mailbox blocks are not. A saturated LUN or network is not simulated.

use crate::check::HostId;
use luna_cluster::FenceMethod;

/// Duration of a replay. It is constant, so that the differences come from the protocol.
pub(crate) const REPLAY_MS: u64 = 100;
/// Duration of a fence at the target.
const FENCE_MS: u64 = 20;

/// Sums over all hosts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Raft messages.
    pub raft: u64,
    /// Other messages of the membership protocol.
    pub membership: u64,
    /// Messages between lock managers.
    pub locks: u64,
    /// Bytes of all messages.
    pub bytes: u64,
    /// Packets on connections: messages, repeated messages, acknowledgements.
    pub frames: u64,
    /// Read requests to the LUN.
    pub reads: u64,
    /// Blocks read by these requests.
    pub blocks: u64,
    /// Write requests to the LUN, one block each.
    pub writes: u64,
    /// Locks granted.
    pub grants: u64,
    /// Membership records.
    pub records: u64,
}

impl Counts {
    /// All messages of the protocols.
    pub fn messages(&self) -> u64 {
        self.raft + self.membership + self.locks
    }

    pub(crate) fn since(&self, b: &Self) -> Self {
        Self {
            raft: self.raft - b.raft,
            membership: self.membership - b.membership,
            locks: self.locks - b.locks,
            bytes: self.bytes - b.bytes,
            frames: self.frames - b.frames,
            reads: self.reads - b.reads,
            blocks: self.blocks - b.blocks,
            writes: self.writes - b.writes,
            grants: self.grants - b.grants,
            records: self.records - b.records,
        }
    }
}

/// The counters, and the fencing method of the current case.
#[derive(Default)]
pub(crate) struct Meter {
    pub(crate) counts: Counts,
    /// Records that reached the LUN: time, kind, host.
    pub(crate) records: Vec<(u64, u16, HostId)>,
    pub(crate) exact: bool,
    /// Longest time of a request to the LUN; 0: each one takes 1 ms.
    pub(crate) slow_ms: u64,
    /// Replaces the usual time of a round of the mailboxes.
    pub(crate) mail_round_ms: Option<u64>,
}

impl Meter {
    /// Duration and method of a fence.
    pub(crate) fn fence(&self) -> (u64, FenceMethod) {
        if self.exact { (FENCE_MS, FenceMethod::Target) } else { (1, FenceMethod::Lease) }
    }
}
