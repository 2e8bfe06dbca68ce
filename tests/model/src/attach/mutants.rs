//! The mutants of the model of an attached disk: one rule is left out, and the listed invariants are violated.
//!
//! Invariant: a test runs every row. It must violate all invariants that it names, and none with the complete protocol.

use super::Kind::{Flush, Part, Read, Write, Zeroes};
use super::Other::{Delete, Snapshot};
use super::Ownership::{Hole, Inherited, Own};
use super::{ACCESS, Attach, DURABLE, ENDS, FLUSHES, FRESH, Flushes, Mutant, OWN, PRIVATE, READS, STABLE};
use crate::run::{Mutable, Row};

/// The guest sends one request at a time.
const ONE_READ: Attach = Attach { depth: 1, ..READS };
const ONE_FLUSH: Attach = Attach { depth: 1, ..FLUSHES };
/// A write needs exclusive access while it is in W.
const PART: Attach = Attach { kinds: &[Part], ..ONE_READ };
/// Direct writes, and flushes through Luna.
const FSYNC: Attach = Attach { blocks: &[Own], flushes: &[Flushes::Luna], ..ONE_FLUSH };
/// Two writes of the same hole, and flushes to the LUN.
const TWICE: Attach = Attach { writes: 2, flushes: &[Flushes::Lun], has_program: true, ..ONE_FLUSH };

const fn row(name: &'static str, what: &'static str, breaks: &'static [&'static str], model: fn() -> Attach) -> Row<Attach> {
    Row { name, what, breaks, model }
}

const fn with(mutant: Mutant, scenario: Attach) -> Attach {
    Attach { mutant, ..scenario }
}

const ROWS: &[Row<Attach>] = &[
    row("no-notice", "a first write does not tell the watchers", &[FRESH], || with(Mutant::NoNotice, ONE_READ)),
    row("notice-after-commit", "the watchers are told after the transaction", &[FRESH], || {
        with(Mutant::NoticeAfterCommit, Attach { writes: 2, has_program: true, ..ONE_READ })
    }),
    row("notice-after-commit-read", "the same, and only reads run meanwhile", &[STABLE], || {
        with(Mutant::NoticeAfterCommit, Attach { kinds: &[Read], has_program: true, ..ONE_READ })
    }),
    row("notice-after-reply", "the watchers are told after the reply", &[FRESH], || with(Mutant::NoticeAfterReply, READS)),
    row("map-first", "the map is read before the registration", &[FRESH], || with(Mutant::MapFirst, ONE_READ)),
    row("register-at-once", "the registration does not wait for a write between its notice and its transaction", &[FRESH], || {
        with(Mutant::RegisterAtOnce, ONE_READ)
    }),
    row("forget-noticed", "a new TR does not get the regions that were noticed before it existed", &[FRESH], || {
        with(Mutant::ForgetNoticed, ONE_READ)
    }),
    row("newest-only", "only the newest shortcut gets the notice", &[FRESH], || with(Mutant::NewestOnly, ONE_READ)),
    row("drop-first", "the access ends before D is swapped", &[ACCESS, OWN], || {
        with(Mutant::DropFirst, Attach { blocks: &[Own], kinds: &[Write], others: &[Snapshot], ..ONE_READ })
    }),
    row("drop-first-read", "the same, and a snapshot is deleted", &[PRIVATE], || {
        with(Mutant::DropFirst, Attach { others: &[Delete], ..READS })
    }),
    row("take-back-w", "a shortcut is taken back by a swap of W", &[ENDS], || with(Mutant::TakeBackW, PART)),
    row("gaps-in-d", "D has gaps that lead to S, and TR sends reads straight to D", &[ENDS], || {
        with(Mutant::GapsInD, Attach { blocks: &[Inherited, Hole], kinds: &[Read], others: &[Snapshot], ..ONE_READ })
    }),
    row("one-thread", "the builder takes shortcuts back, between its jobs", &[ENDS], || with(Mutant::OneThread, PART)),
    row("take-used-only", "a new shortcut is not taken back until W leads into it", &[ENDS], || with(Mutant::TakeUsedOnly, PART)),
    row("no-journal-wait", "a first write is not durable at its reply, while flushes go to the LUN", &[DURABLE], || {
        with(Mutant::NoJournalWait, ONE_FLUSH)
    }),
    row("own-change-only", "a write waits for the journal only if it has changed the map itself", &[DURABLE], || {
        with(Mutant::OwnChangeOnly, TWICE)
    }),
    row("zeroes-do-not-wait", "a request for zeroes that makes a hole does not wait for the journal", &[DURABLE], || {
        with(Mutant::ZeroesDoNotWait, Attach { blocks: &[Inherited], kinds: &[Zeroes, Flush], ..ONE_FLUSH })
    }),
    row("flag-read-early", "a write reads the flag before its transaction", &[DURABLE], || with(Mutant::FlagReadEarly, ONE_FLUSH)),
    row("flag-without-sync", "the file is not synced after the flag is set", &[DURABLE], || with(Mutant::FlagWithoutSync, ONE_FLUSH)),
    row("flag-cleared-early", "the flag is cleared before W is swapped", &[DURABLE], || with(Mutant::FlagClearedEarly, ONE_FLUSH)),
    row("map-not-durable", "a shortcut is made from a map that is not durable", &[DURABLE], || with(Mutant::MapNotDurable, TWICE)),
    row("fsync-no-flush", "an fsync does not flush the LUN for an access", &[DURABLE], || with(Mutant::FsyncNoFlush, FSYNC)),
    row("fsync-looks-late", "an fsync looks for noted data first, and then for an access", &[DURABLE], || {
        with(Mutant::FsyncLooksLate, Attach { others: &[Snapshot], ..FSYNC })
    }),
    row("end-not-noted", "the end of an access does not note unflushed data", &[DURABLE], || with(Mutant::EndNotNoted, FSYNC)),
];

impl Mutable for Attach {
    fn mutants() -> &'static [Row<Self>] {
        ROWS
    }
}
