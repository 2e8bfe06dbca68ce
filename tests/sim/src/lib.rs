//! Deterministic simulation of a cluster in one thread: hosts, network, LUN, faults and checkers, all from one seed.
//!
//! Each host runs the router of `node` (with the membership core and the lock manager in it), its links, mailboxes and takeovers: the code of a
//! real mount. Simulated are time, TCP (delays, lost connections, cuts, duplicates) and the LUN. A run has two
//! phases. First there are faults of all kinds, and nothing unsafe may happen. Then the faults end, and everything must make progress
//! ([`run`]). The same [`Setup`] gives exactly the same run ([`Report::trace`]).
//!
//! There are three simulations. *Locks*: a small stand-in for the lock cache takes locks and changes counters; it is fast and tests the
//! protocols. *Files*: each host has the production lock cache, volume, data path and journal, guests use them, replays are real, and
//! an oracle knows what the guests were guaranteed. [`crash`]: short workloads run once, and every state that a crash may leave is
//! recovered and checked.
//!
//! | part | file |
//! |---|---|
//! | events and time; hosts, network, cluster blocks and faults | `world/` |
//! | the checked properties | `check/` |
//! | simulation of locks | `locks/` |
//! | simulation of files | `files/` |
//! | crash states | [`crash`] |
//! | cost of up to 64 hosts | [`scale`] |
//! | busy hosts, and a machine without power | [`power`] |
//! | only tolerable faults, which must not cost a VM | [`availability`] |
//! | copies of the LUN, and a host that mounts them | [`copies`] |
//! | the mount option `resume`, and file locks | [`resume`] |
//!
//! Not simulated: the kernel's page cache and clock drift. The module
//! `peers` of `node` owns sockets and threads, so `world/net.rs` replaces it.
#![forbid(unsafe_code)]

pub mod availability;
mod check;
pub mod copies;
pub mod crash;
mod files;
mod locks;
pub mod power;
mod report;
pub mod resume;
mod run;
pub mod scale;
mod world;

pub use files::state::Stats;
pub use report::{Report, Violation};
pub use run::run;

/// A rule that is disabled on purpose, to show that the checkers notice it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Broken {
    /// Messages from lock managers are dropped until the host has a lock cache. Every lock then waits forever.
    DropsEarlyLockMessages,
    /// Sometimes a message is delivered again, a little later.
    DeliversTwice,
    /// Hosts write after their lease has expired.
    WritesThroughAShutGate,
    /// A host greets a new incarnation of a slot with the number of the last message from the old one. So the first messages of the new
    /// one count as acknowledged and are lost.
    AcksForAnOlderIncarnation,
    /// Holders ignore requests to downgrade their locks (BAST).
    IgnoresBasts,
    /// A restarted process does not read its own Paxos register.
    ForgetsItsRegister,
    /// The target reports a successful fence, but does nothing.
    FenceDoesNothing,
    /// If the lease is the only fencing method, hosts do not wait until it has expired.
    DoesNotWaitForTheLease,
    /// Locks of a failed host are granted after FENCED, not after RECOVERED.
    ThawsBeforeRecovery,
    /// A lock is released without writing back the changes under it.
    GivesLocksBackDirty,
    /// A lock is released without invalidating the data under it.
    RemembersWithoutALock,
    /// Flushes and forced writes complete when the data is in the cache of the target.
    AnswersBeforeDurable,
    /// fsync and sync do nothing.
    SyncsInWordsOnly,
    /// Replay ignores versions and writes all images.
    ReplaysWithoutVersions,
    /// Replay does not repair torn home blocks.
    LeavesTornBlocks,
    /// Replay does not write the new header of the journal.
    LeavesTheJournalDirty,
    /// Freed blocks are reused before the freeing transaction is durable.
    ReusesFreedBlocksAtOnce,
    /// Metadata is written back before its record is in the journal. Crash states only.
    WritesHomeBeforeTheRecord,
    /// A record is written before the data that it maps is durable. Crash states only.
    RecordsBeforeTheirData,
    /// Journal records are retired before all their images are written back. A block may change again during its write-back.
    RetiresTooEarly,
    /// A write maps its blocks before its data has reached the disk. Overlapping requests only.
    MapsBeforeTheData,
    /// A first write gets its reply before its blocks are marked as written. Overlapping requests only.
    AnswersBeforeTheMap,
    /// A write fills the rest of a block without locking that block. Overlapping requests only.
    PadsWithoutLocks,
    /// A log prepares its next stretch without locking those blocks. With `streams` only.
    PreparesWithoutLocks,
    /// A write-through gets its reply before its mapping is durable.
    WritesThroughOnlyData,
    /// A lock release does not write buffered appends.
    KeepsAppends,
    /// An fsync does not write buffered appends.
    SyncsNoAppends,
    /// A flush counts for writes that completed while it was in flight. Overlapping requests only.
    CountsWritesLate,
    /// No transaction tells the journal that it makes data reachable.
    RevealsNothing,
    /// A lock release writes metadata back while another write-back runs. Overlapping requests only.
    WritesHomeTwiceAtOnce,
    /// After an early write-back, a lock release omits what has been changed meanwhile. Overlapping requests only.
    TrustsTheEarlyWriteBack,
    /// A lock release does not flush the data of the file.
    ForgetsWhatItWrote,
    /// Versions only: tree nodes that a disk has borrowed are changed in place.
    ChangesInheritedNodes,
    /// Versions only: a disk does not note which borrowed blocks it has replaced.
    NotesNothingDropped,
    /// Versions only: after a snapshot, the disk still owns its blocks.
    OwnsWhatItLends,
    /// Versions only: the list of dropped blocks is lost with a deleted snapshot.
    LosesTheListOfDropped,
    /// Versions only: blocks of other versions are freed.
    FreesInheritedBlocks,
    /// Versions only: writes are in flight while a snapshot is made.
    WritesDuringSnapshots,
    /// Versions only: a snapshot is made before the tree of the disk is on the LUN.
    SnapshotsBeforeTheTree,
    /// Versions only: a command returns before the snapshot is durable.
    SnapshotsInMemory,
    /// Versions only: after a snapshot, the cached extents of the image still count as its own.
    KeepsCachedOwnership,
    /// Versions only: a defragmentation maps its copy even of blocks that were written meanwhile.
    MovesOverNewerWrites,
    /// Versions only: a defragmentation continues after another operation has had the image to itself.
    MovesAfterAnInterruption,
    /// Versions only: the mapping to the copy of a defragmentation can become durable before the copy.
    MovesBeforeTheFlush,
    /// LUNs only: hosts do not write to the place to which a chunk is being copied.
    WritesToOnePlace,
    /// LUNs only: a copy is not compared with what hosts have written meanwhile.
    CopiesWithoutACheck,
    /// Target only: if the target refuses to fence, hosts use the lease instead.
    TakesARefusalForInability,
    /// Target only: a target that has lost its write cache tells only one host.
    TellsOneHostOfLostWrites,
    /// Attached disks only: reads go to the old place of an inherited block that has moved.
    DivertsNothing,
    /// Attached disks only: a shortcut still leads to the LUN after it was taken back.
    TakesNothingBack,
    /// Attached disks only: a shortcut is taken back while its requests are at the LUN.
    TakesBackWithoutWaiting,
    /// Attached disks only: flushes go to the LUN although the table sends them through the file.
    FlushesPastTheFile,
    /// Attached disks only: a change of the map does not wait for the journal while flushes go to the LUN.
    AnswersGuestsBeforeTheJournal,
    /// Attached disks only: an fsync does not flush what the kernel has written.
    SyncsNoDirectWrites,
    /// Attached disks only: a shortcut is made from a map that is not durable.
    PassesAMapInMemory,
    /// Power only: a process that gets no processor time counts as a machine without power.
    TakesBusyForDead,
    /// Copies only: a host powers off the members that it has found on its LUN, although it has never seen them write there.
    PowersOffFromACopy,
    /// Copies only: any member that answers without writing to the LUN proves a copy.
    TakesLostPathsForACopy,
    /// Restarts only: a successor does not report the locks that it uses.
    CarriesNoLocks,
    /// Restarts only: a process hands over while its writes are in flight.
    RestartsWithWritesInFlight,
    /// Restarts only: a successor serves before the masters know its locks.
    ResumesBeforeSettled,
    /// Restarts only: the saved state is used again after a successor has served.
    RollsBackAfterCommit,
    /// Availability only: a host without links is evicted within seconds, even if none waits for it.
    EvictsForNobody,
}

impl Broken {
    /// All rules.
    pub const ALL: [Self; 62] = [
        Self::DropsEarlyLockMessages,
        Self::DeliversTwice,
        Self::WritesThroughAShutGate,
        Self::AcksForAnOlderIncarnation,
        Self::IgnoresBasts,
        Self::ForgetsItsRegister,
        Self::FenceDoesNothing,
        Self::DoesNotWaitForTheLease,
        Self::ThawsBeforeRecovery,
        Self::GivesLocksBackDirty,
        Self::RemembersWithoutALock,
        Self::AnswersBeforeDurable,
        Self::SyncsInWordsOnly,
        Self::ReplaysWithoutVersions,
        Self::LeavesTornBlocks,
        Self::LeavesTheJournalDirty,
        Self::ReusesFreedBlocksAtOnce,
        Self::WritesHomeBeforeTheRecord,
        Self::RecordsBeforeTheirData,
        Self::RetiresTooEarly,
        Self::MapsBeforeTheData,
        Self::AnswersBeforeTheMap,
        Self::PadsWithoutLocks,
        Self::WritesThroughOnlyData,
        Self::KeepsAppends,
        Self::SyncsNoAppends,
        Self::CountsWritesLate,
        Self::RevealsNothing,
        Self::WritesHomeTwiceAtOnce,
        Self::TrustsTheEarlyWriteBack,
        Self::ForgetsWhatItWrote,
        Self::ChangesInheritedNodes,
        Self::NotesNothingDropped,
        Self::OwnsWhatItLends,
        Self::LosesTheListOfDropped,
        Self::FreesInheritedBlocks,
        Self::WritesDuringSnapshots,
        Self::SnapshotsBeforeTheTree,
        Self::SnapshotsInMemory,
        Self::KeepsCachedOwnership,
        Self::MovesOverNewerWrites,
        Self::MovesAfterAnInterruption,
        Self::MovesBeforeTheFlush,
        Self::WritesToOnePlace,
        Self::CopiesWithoutACheck,
        Self::TakesARefusalForInability,
        Self::TellsOneHostOfLostWrites,
        Self::DivertsNothing,
        Self::TakesNothingBack,
        Self::TakesBackWithoutWaiting,
        Self::FlushesPastTheFile,
        Self::AnswersGuestsBeforeTheJournal,
        Self::SyncsNoDirectWrites,
        Self::PassesAMapInMemory,
        Self::TakesBusyForDead,
        Self::PowersOffFromACopy,
        Self::TakesLostPathsForACopy,
        Self::CarriesNoLocks,
        Self::RestartsWithWritesInFlight,
        Self::ResumesBeforeSettled,
        Self::RollsBackAfterCommit,
        Self::EvictsForNobody,
    ];
}

/// Settings of one run.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    /// Source of all random choices.
    pub seed: u64,
    /// Number of hosts; 0: the seed decides (2 to 8).
    pub hosts: usize,
    /// Length of the phase with faults, in simulated milliseconds.
    pub faults_ms: u64,
    /// Use production timing and a fault every few minutes, for runs of many simulated hours. Locks only.
    pub calm: bool,
    /// Simulate files with the production file system, not only locks.
    pub files: bool,
    /// Guests make snapshots, clones and rollbacks. Files only. This is an option because it changes the run of every seed.
    pub versions: bool,
    /// Hosts retain, restore, split and export images, and quiesce as for `luna freeze`. Files only, together with `versions`.
    pub maintenance: bool,
    /// Guests write logs into images, and fill images in ascending order. Files only. This is an option because it changes the run of every seed.
    pub streams: bool,
    /// The volume is on two LUNs, and its chunks move between them. Files only. This is an option because it changes the run of every seed.
    pub luns: bool,
    /// The target refuses to fence now and then, and it loses writes that were not flushed. Files only. This is an option because it
    /// changes the run of every seed.
    pub target: bool,
    /// Guests attach disks, use their devices and make snapshots of them. Files with overlapping requests only. This is an option because it
    /// changes the run of every seed.
    pub attach: bool,
    /// Hosts replace their processes and keep their locks. Locks only. This is an option because it changes the run of every seed.
    pub restarts: bool,
    /// The run belongs to [`availability`].
    pub availability: bool,
    /// Maximum number of requests that a host has in flight. Files only. With 1, nothing else runs on the host meanwhile; seeds from
    /// before this option existed need that.
    pub at_once: u64,
    /// Print all events, to analyse a seed.
    pub talk: bool,
    /// The rule to disable.
    pub broken: Option<Broken>,
}

impl Setup {
    /// The usual value of [`Setup::at_once`] for a simulation of files.
    pub const AT_ONCE: u64 = 32;

    /// The usual simulation of locks.
    pub fn of(seed: u64) -> Self {
        let at_once = Self::AT_ONCE;
        let (calm, files, versions, luns, target, attach, talk) = (false, false, false, false, false, false, false);
        Self {
            seed,
            hosts: 0,
            faults_ms: 40_000,
            calm,
            files,
            versions,
            maintenance: false,
            streams: false,
            restarts: false,
            availability: false,
            luns,
            target,
            attach,
            at_once,
            talk,
            broken: None,
        }
    }

    /// Runs with production timing last minutes, so their guests work more slowly.
    pub(crate) fn load_divisor(&self) -> u64 {
        if self.availability { 8 } else { 1 }
    }

    /// Ten simulated hours of a data centre on a bad day: production timing, and a fault every six minutes.
    pub fn calm(seed: u64) -> Self {
        Self { faults_ms: 36_000_000, calm: true, ..Self::of(seed) }
    }

    /// The usual simulation of files.
    pub fn files(seed: u64) -> Self {
        Self { faults_ms: 8_000, files: true, ..Self::of(seed) }
    }
}
