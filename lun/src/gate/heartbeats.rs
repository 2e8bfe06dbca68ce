//! Tells a LUN that refuses all writes from one that fails a single write.
//!
//! The error of a write does not show which it is, but the heartbeats do: a write-protected LUN refuses them too. The lease then expires, and
//! the host pauses as if the LUN were unreachable.
//!
//! Invariant: a refused write is repeated only behind the lease gate, so never by a host that has been evicted meanwhile.

/// The first heartbeat that completes after a refusal may have been written before it.
const HEARTBEATS_AS_PROOF: u64 = 2;

/// The outcomes of this host's heartbeat writes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Heartbeats {
    written: u64,
    written_in_a_row: u64,
}

impl Heartbeats {
    pub(super) fn note(&mut self, is_written: bool) {
        self.written += u64::from(is_written);
        self.written_in_a_row = if is_written { self.written_in_a_row + 1 } else { 0 };
    }

    pub(super) fn are_failing(self) -> bool {
        self.written > 0 && self.written_in_a_row == 0
    }

    /// Whether the whole LUN may be to blame for a write that has been failing since `first_refusal`. Without heartbeats, nothing could tell.
    pub(super) fn excuse_refusal(self, first_refusal: Self) -> bool {
        self.written > 0 && self.written_in_a_row.min(self.written - first_refusal.written) < HEARTBEATS_AS_PROOF
    }
}
