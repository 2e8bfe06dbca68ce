//! Remembers which lengths of free runs have become too rare to search for.
//!
//! Only its bitmaps tell whether a group has a run of some length. On an aged volume, thousands of groups may have none, and each write would
//! lock and read some of them in vain. So a failed search adds to a debt, which later allocations repay. While the debt is high, writes are
//! split instead.
//!
//! Invariant: this affects only placement. The search that precedes ENOSPC ignores it.

/// One class for each power of two. The last one includes all longer runs.
const CLASSES: usize = 12;
/// While a length is scarce, one more group is searched for it after this many allocations.
const FAILURE_DEBT: u32 = 256;
/// Searching a group has paid off if it yields eight runs.
const SUCCESS_CREDIT: u32 = FAILURE_DEBT / 8;
/// A length is scarce after about four failures in a row.
const MAX_DEBT: u32 = 3 * FAILURE_DEBT;

fn class(len: u64) -> usize {
    (len.next_power_of_two().ilog2() as usize).min(CLASSES - 1)
}

#[derive(Debug, Default)]
pub(crate) struct Scarcity {
    debts: [u32; CLASSES],
    /// The group that has yielded the latest run of each class.
    sources: [Option<u64>; CLASSES],
}

impl Scarcity {
    /// Single blocks are never scarce, because the header of a group counts them.
    pub(crate) fn is_scarce(&self, len: u64) -> bool {
        len > 1 && self.debts[class(len)] > MAX_DEBT
    }

    /// The group that is worth searching even if the length is scarce.
    pub(crate) fn source(&self, len: u64) -> Option<u64> {
        self.sources[class(len)]
    }

    pub(crate) fn note_allocation(&mut self) {
        self.debts = self.debts.map(|debt| debt.saturating_sub(1));
    }

    pub(crate) fn note_search(&mut self, ag: u64, len: u64, is_found: bool) {
        let debt = &mut self.debts[class(len)];
        if is_found {
            *debt = debt.saturating_sub(SUCCESS_CREDIT);
            self.sources[class(len)] = Some(ag);
        } else {
            *debt = MAX_DEBT.min(*debt) + FAILURE_DEBT;
        }
    }
}
