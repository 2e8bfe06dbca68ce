//! The rules for versions that tests can switch off.

/// A rule that tests and the simulator leave out, to show that they notice it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Lent tree nodes are copied before a change.
    CopyLentNodes,
    /// Lent blocks that are mapped no longer are noted.
    NoteDropped,
    /// After a snapshot, the disk owns nothing of what it maps.
    RaiseOwnFrom,
    /// The list of a deleted version goes to its heir.
    HandOverList,
    /// Only own blocks are freed.
    SweepOwnOnly,
    /// No write to a disk is in flight when its snapshot is made.
    KeepWritesAway,
    /// The tree of a disk is on the LUN before its snapshot is made.
    WriteTreeBefore,
    /// A snapshot is durable when its command returns.
    SyncAtEnd,
}
