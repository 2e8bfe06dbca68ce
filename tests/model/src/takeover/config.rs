//! The parameters of the takeover model: its size, its fencing method, and the rule that a mutant leaves out.

/// How a mutant deviates from the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Mutant {
    /// The complete protocol.
    None,
    /// FENCED is chosen, but the host is not fenced.
    NoFence,
    /// The fence rejects new writes, but queued writes still run (PREEMPT without ABORT).
    NoAbort,
    /// Replay does not compare versions.
    NoVersionCheck,
    /// The lock of a failed host is granted after EVICT.
    GrantBeforeFence,
    /// The lock of a failed host is granted after FENCED.
    GrantBeforeReplay,
    /// A lock is released before its blocks are written back.
    ReleaseEarly,
    /// A change is acknowledged before its record is durable.
    AckEarly,
    /// Records leave the journal before their blocks are written back.
    RetireEarly,
    /// Replay does not restore torn home blocks.
    TornIsLeft,
    /// A host does not check its lease before a write.
    GateSkipped,
    /// A replay is taken over before its recoverer is fenced, and replays start although an evicted host is not fenced.
    ReplayBeforeAllFenced,
    /// A recoverer does not check its lease before each write of a replay.
    ReplayUngated,
}

/// How the writes of an evicted host are stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Fence {
    /// Exactly: the storage target completes the writes in flight and rejects all others.
    Exact,
    /// By time: the lease has expired, and every write that the host had sent has reached the disk or never will.
    Lease,
}

/// The blocks that a replay must not write (rule R6).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Skip {
    /// All blocks whose lock the failed host did not hold when it was evicted.
    NotHeld,
    /// Blocks whose lock a running member holds at the moment of the check.
    HeldByLive,
    /// None.
    Nothing,
}

/// The size of the model, what can happen in it, and its mutant.
#[derive(Clone, Copy, Debug)]
pub struct Takeover {
    /// Number of hosts.
    pub hosts: u8,
    /// Maximum version: how often the blocks are changed.
    pub changes: u8,
    /// Number of blocks under the lock, 1 or 2. Each change writes all of them.
    pub blocks: u8,
    /// How often the slot of a recovered host is given to a new incarnation, in total.
    pub joins: u8,
    /// How failed hosts are fenced.
    pub fence: Fence,
    /// Whether a write of a failing host may leave a torn block.
    pub torn: bool,
    /// Whether a read may find a block torn while another host writes it.
    pub torn_reads: bool,
    /// The blocks that a replay must not write.
    pub skip: Skip,
    /// Whether only one journal is replayed at a time.
    pub serial: bool,
    /// The mutant; `None` for the complete protocol.
    pub mutant: Mutant,
}

/// Identifies a replay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ReplayId {
    /// The current replay of the journal of this slot.
    Current(u8),
    /// A replay that was taken over while its old recoverer can still write: index in `State::superseded`.
    Superseded(u8),
}
