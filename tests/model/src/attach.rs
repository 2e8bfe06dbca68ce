//! Model of an attached disk: the kernel serves the blocks that stay where they are, and all other requests go through Luna.
//!
//! | device | leads to |
//! |---|---|
//! | W | what the guest uses. Slow: S. Direct: reads to TR and writes to MW of one *shortcut*, flushes to the LUN or to S |
//! | TR | MR; MW for ever, once an inherited block of the region has got a new place |
//! | MR | D for own and inherited blocks, S for holes |
//! | MW | D for own blocks, S for all others |
//! | D | the LUN; S after the shortcut was taken back |
//! | S | Luna. While anything waits for exclusive access to the file, new requests wait here |
//!
//! A shortcut is made from one reading of the file's map, and has an *access*: a shared lock on the file, and a registration for notices of
//! first writes. A *swap* gives a device another table. It waits for the requests in that device, and holds new ones back. One thread, the
//! builder, makes shortcuts and swaps W. Another one, the taker, swaps D and ends the access when it is wanted.
//!
//! The disk has two blocks in one region. Reads, flushes and jobs of the builder are not limited in number; writes are.
//!
//! Invariants: the constants below. A power cut is not a step: [`DURABLE`] looks in each state at what would be left.
//!
//! Some events are one step, because nothing that happens between them could do more harm: a request passes the tables that never change
//! together with the device before them, and it returns as soon as the LUN has served it. A request that a swap of W holds back counts as
//! sent afterwards. Work under exclusive access is one step too.
//!
//! The model leaves out the lock manager, failed requests and calls, eviction, growth of the file, and requests for several blocks.

mod check;
mod mutants;
mod requests;
mod state;
mod threads;

pub use state::{Action, Flushes, Job, Kind, Other, Ownership, Stage, State, Step, Take, Which};

/// A read returns nothing older than what was acknowledged when it was sent.
pub const FRESH: &str = "an acknowledged write is read";
/// A read returns nothing older than what another read had returned when it was sent.
pub const STABLE: &str = "no read goes back to an older value";
/// A read returns nothing from a place that another file has got.
pub const PRIVATE: &str = "no read returns data of another file";
/// A write past Luna changes neither a snapshot nor a place that the block has left.
pub const OWN: &str = "direct writes hit only own blocks";
/// Data moves past Luna only while the shortcut has its access.
pub const ACCESS: &str = "no direct request is in flight without an access";
/// What was acknowledged before a flush that has completed survives a power cut.
pub const DURABLE: &str = "flushed writes survive a power cut";
/// All requests and jobs that have begun can end, without the help of new ones.
pub const ENDS: &str = "all that has begun can end";

/// How a mutant deviates from the protocol. The table in `mutants.rs` describes each one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mutant {
    None,
    NoNotice,
    NoticeAfterCommit,
    NoticeAfterReply,
    MapFirst,
    RegisterAtOnce,
    ForgetNoticed,
    NewestOnly,
    DropFirst,
    TakeBackW,
    GapsInD,
    OneThread,
    TakeUsedOnly,
    NoJournalWait,
    OwnChangeOnly,
    ZeroesDoNotWait,
    FlagReadEarly,
    FlagWithoutSync,
    FlagClearedEarly,
    MapNotDurable,
    FsyncNoFlush,
    FsyncLooksLate,
    EndNotNoted,
}

/// A scenario: the disk at the start, what may happen to it, and the mutant.
#[derive(Clone, Copy, Debug)]
pub struct Attach {
    /// The blocks that are used, one or two.
    blocks: &'static [Ownership],
    /// What the guest sends. With flushes, the LUN has a volatile cache and the journal lags behind.
    kinds: &'static [Kind],
    /// Requests of the guest in flight at a time, one or two.
    depth: usize,
    /// Number of writes of the guest and of the program.
    writes: u8,
    /// Whether a program of this host writes to the file too.
    has_program: bool,
    /// What else happens to the file, in this order.
    others: &'static [Other],
    /// Where W may send flushes while it leads into a shortcut.
    flushes: &'static [Flushes],
    mutant: Mutant,
}

/// One inherited block, one write, and any number of reads.
const READS: Attach = Attach {
    blocks: &[Ownership::Inherited],
    kinds: &[Kind::Read, Kind::Write],
    depth: 2,
    writes: 1,
    has_program: false,
    others: &[],
    flushes: &[Flushes::Luna],
    mutant: Mutant::None,
};

/// One hole, one write, and any number of flushes.
const FLUSHES: Attach =
    Attach { blocks: &[Ownership::Hole], kinds: &[Kind::Write, Kind::Flush], flushes: &[Flushes::Luna, Flushes::Lun], ..READS };

impl Attach {
    /// The scenarios that the tests explore, with their names.
    pub fn small() -> Vec<(&'static str, Self)> {
        use Kind::{Flush, Part, Read, Zeroes};
        use Other::{Delete, Host, Snapshot};
        use Ownership::{Hole, Inherited, Own};
        vec![
            ("first writes and folds", Self { writes: 2, ..READS }),
            ("an own and a lent block", Self { blocks: &[Own, Inherited], ..READS }),
            ("a program of this host writes", Self { kinds: &[Read], has_program: true, ..READS }),
            ("a snapshot comes and goes", Self { blocks: &[Own], others: &[Snapshot, Delete], ..READS }),
            ("a part of a block", Self { blocks: &[Inherited, Hole], kinds: &[Read, Part], ..READS }),
            ("a second host writes", Self { others: &[Host, Host], ..READS }),
            ("flushes and first writes", Self { writes: 2, ..FLUSHES }),
            ("flushes and a program", Self { depth: 1, writes: 2, has_program: true, ..FLUSHES }),
            ("flushes, a snapshot, a second host", Self { blocks: &[Own], depth: 1, others: &[Snapshot, Host, Delete], ..FLUSHES }),
            ("flushes, parts and zeroes", Self { blocks: &[Inherited], kinds: &[Part, Zeroes, Flush], depth: 1, writes: 2, ..FLUSHES }),
        ]
    }

    /// The same with one more write, and two requests in flight.
    #[must_use]
    pub fn large(self) -> Self {
        Self { writes: self.writes + 1, depth: 2, ..self }
    }

    /// The same scenario with the complete protocol.
    #[must_use]
    pub fn without_mutant(self) -> Self {
        Self { mutant: Mutant::None, ..self }
    }

    fn has_cache(&self) -> bool {
        self.kinds.contains(&Kind::Flush)
    }
}
