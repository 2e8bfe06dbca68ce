//! Safety rules that tests and the simulator switch off, to prove that they notice the resulting damage.
//!
//! Invariant: a rule can be switched off only in unit tests and with the cargo feature `fault-injection`. In every other build,
//! `DisabledRules` has no state and no setter, and the compiler removes the branches that depend on it.

#[cfg(any(test, feature = "fault-injection"))]
use std::sync::atomic::{AtomicU64, Ordering};

/// A safety rule of the file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Shared tree nodes are copied before a change.
    CopyInheritedNodes,
    /// Shared blocks that are no longer mapped are added to the deadlist.
    NoteDropped,
    /// After a snapshot, the image owns none of the blocks that it maps.
    RaiseOwnFrom,
    /// The deadlist of a deleted snapshot goes to its successor.
    HandOverList,
    /// Only blocks that the file owns are freed.
    SweepOwnOnly,
    /// No write to an image is in flight when its snapshot is created.
    KeepWritesAway,
    /// The extent tree of an image is on the LUN before its snapshot is created.
    WriteTreeBefore,
    /// A snapshot is durable when its command returns.
    SyncAtEnd,
    /// An allocating write is acknowledged only after its blocks are marked as written.
    ReplyAfterMapping,
    /// A write that fills the rest of a block excludes the other writes that could change that block.
    LockPartialBlocks,
    /// So does a write that prepares the next stretch of a log.
    LockPreparedBlocks,
    /// A write-through is acknowledged only after its mapping is durable.
    JournalWriteThrough,
    /// An fsync waits for the mapping of an unacknowledged write-through if another write has used that mapping.
    AwaitOverwrittenMapping,
    /// Releasing a lock writes the buffered appends.
    FlushAppendsOnRelease,
    /// An fsync writes the buffered appends.
    FlushAppendsOnFsync,
    /// While the flushes of a guest bypass FUSE, changes to the extent map wait for the journal.
    JournalBeforeGuestReply,
    /// An fsync flushes what the kernel has written directly to the LUN.
    FlushDirectWritesOnFsync,
    /// The kernel only receives an extent map that is durable.
    MapDurableBeforeBypass,
    /// A segment in the backlog is discarded only if it is still free.
    DiscardOnlyFreeSegments,
    /// After a snapshot, the cached extents of the image count as shared.
    RefreshCachedOwnership,
    /// Of two concurrent copy-on-writes to one block, only the first to complete changes the mapping.
    FirstCopyOnWriteWins,
    /// A defragmentation leaves the blocks alone that were written while it copied them.
    KeepBlocksWrittenDuringMove,
    /// A defragmentation gives up if another operation has had the image to itself during the copy.
    AbandonInterruptedMove,
    /// The copy of a defragmentation is durable before the mapping that leads to it.
    FlushBeforeMove,
    /// Opening a file for writing stores the writer epoch.
    MarkAtOpen,
    /// So does a write.
    MarkAtWrite,
    /// So does a file lock of a writer.
    MarkAtLock,
    /// So do a truncation and fallocate(2).
    MarkAtResize,
    /// So does a rollback.
    MarkAtRollback,
    /// The writer epoch is durable before the file is used.
    MarkDurably,
    /// The ring has the overwrites of a file whose last change is not durable.
    RecordOverwrites,
    /// A buffered append stays in the ring until its data has been written.
    KeepBufferedEntries,
    /// The ring has the writes with O_APPEND that were not buffered.
    RecordUnbufferedAppends,
    /// The ring has the changes of attributes that do not wait for the journal.
    RecordAttributes,
    /// Such a change waits for the journal unless its file has the current writer epoch.
    RecordAttributesOnlyIfMarked,
    /// A change of attributes is repeated only if no other host has changed the inode.
    RedoOnlyUndoneAttributes,
    /// A repeated write leaves the times of its file alone.
    KeepTimesInRedo,
    /// A write that is not in the ring waits for the journal.
    JournalIfRingIsFull,
    /// An entry stays in the ring until it is durable.
    TrimOnlyDurable,
    /// The entries of a file leave the ring before its lock is released.
    TrimAtRelease,
    /// Durable entries leave the ring before their file is opened again.
    TrimAtOpen,
    /// The entries of a file leave the ring before it is rolled back.
    TrimBeforeRollback,
    /// A file is resumed only with its file locks.
    RetakeFileLocks,
    /// QEMU's tests for the locks of other hosts are repeated.
    RepeatQemuTests,
    /// A VM that loses one image loses all that it writes to.
    FailOtherImages,
    /// A handle stops counting as unused before it changes its file.
    NoteUse,
    /// An unused handle outlasts a writer on another host only on evidence that it expects one.
    RequireEvidence,
    /// A handle is not resumed if buffered data of its file was lost.
    NoteLostAppends,
    /// The changes in the ring are repeated.
    Redo,
    /// Only the newest change of each range is repeated.
    RedoOnlyNewest,
    /// A file whose redo has failed is not resumed.
    FailWithRedo,
    /// Nothing is resumed if the old journal lacks a batch that was durable.
    RequireWholeJournal,
}

/// The set of rules that a test has switched off.
#[derive(Debug, Default)]
pub(crate) struct DisabledRules {
    #[cfg(any(test, feature = "fault-injection"))]
    bits: AtomicU64,
}

#[cfg(any(test, feature = "fault-injection"))]
impl DisabledRules {
    pub(crate) fn insert(&self, rule: Rule) {
        self.bits.fetch_or(1 << rule as u32, Ordering::Relaxed);
    }

    pub(crate) fn contains(&self, rule: Rule) -> bool {
        self.bits.load(Ordering::Relaxed) & (1 << rule as u32) != 0
    }
}

#[cfg(not(any(test, feature = "fault-injection")))]
impl DisabledRules {
    pub(crate) const fn contains(&self, _: Rule) -> bool {
        false
    }
}
