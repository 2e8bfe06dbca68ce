//! The writes of a guest with their logical times, and what a snapshot or a crash may show of them.
//!
//! Invariant: writes to the same sector never overlap in time, and are listed in their order.

use super::content::Stamp;
use crate::Result;
use anyhow::{Context, ensure};
use std::{
    collections::BTreeMap,
    ops::Range,
    sync::atomic::{AtomicU32, Ordering},
};

pub(super) type Time = u32;
/// The end of a write that has failed. Each of its sectors may or may not have been written.
pub(super) const NEVER: Time = Time::MAX;

/// A time that is later than all earlier ones, in all threads. It also serves as a unique stamp or name.
pub(super) fn tick() -> Time {
    static CLOCK: AtomicU32 = AtomicU32::new(1);
    CLOCK.fetch_add(1, Ordering::SeqCst)
}

#[derive(Clone, Debug)]
pub(super) struct Write {
    pub(super) sectors: Range<usize>,
    pub(super) stamp: Stamp,
    pub(super) time: Range<Time>,
}

#[derive(Debug)]
pub(super) struct History {
    pub(super) initial: Vec<Stamp>,
    pub(super) writes: Vec<Write>,
    /// When the last successful flush began.
    pub(super) flushed: Time,
}

impl History {
    /// The content after all writes, if none has failed.
    pub(super) fn last(&self) -> Vec<Stamp> {
        let mut content = self.initial.clone();
        self.writes.iter().for_each(|write| content[write.sectors.clone()].fill(write.stamp));
        content
    }

    /// Each sector must have a value that it had at some time in `period`. Returns the times that fit all sectors; there may be none.
    pub(super) fn check_each_sector(&self, found: &[Stamp], period: Range<Time>) -> Result<Range<Time>> {
        ensure!(found.len() == self.initial.len(), "the image has {} sectors instead of {}", found.len(), self.initial.len());
        let mut by_sector: BTreeMap<usize, Vec<&Write>> = BTreeMap::new();
        for write in &self.writes {
            write.sectors.clone().for_each(|sector| by_sector.entry(sector).or_default().push(write));
        }
        for sector in (0..found.len()).filter(|sector| found[*sector] != self.initial[*sector]) {
            by_sector.entry(sector).or_default();
        }
        let mut common = period.clone();
        for (sector, writes) in by_sector {
            // A value can be seen from the start of its write until the end of the next one.
            let values = [(self.initial[sector], 0)].into_iter().chain(writes.iter().map(|write| (write.stamp, write.time.start)));
            let ends = writes.iter().map(|write| write.time.end).chain([NEVER]);
            let visible = values
                .zip(ends)
                .filter(|&((stamp, start), end)| stamp == found[sector] && start < period.end && period.start < end)
                .map(|((_, start), end)| start..end)
                .reduce(|first, last| first.start..last.end)
                .with_context(|| format!("sector {sector} has the stamp {} during {period:?}, after {writes:?}", found[sector]))?;
            common = common.start.max(visible.start)..common.end.min(visible.end);
        }
        Ok(common)
    }

    /// `found` must be the content at one instant of `period`.
    pub(super) fn check_instant(&self, found: &[Stamp], period: Range<Time>) -> Result {
        let common = self.check_each_sector(found, period)?;
        ensure!(!common.is_empty(), "it has a write that began at {}, but lacks one that had ended at {}", common.start, common.end);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_reordered_and_stray_writes_are_noticed() {
        let writes = vec![Write { sectors: 0..1, stamp: 7, time: 10..20 }, Write { sectors: 1..2, stamp: 8, time: 30..40 }];
        let history = History { initial: vec![1, 1, 1], writes, flushed: 0 };
        for (found, period, fits_each_sector, is_one_instant) in [
            ([1, 1, 1], 5..45, true, true),
            ([7, 1, 1], 5..45, true, true),
            ([7, 8, 1], 35..36, true, true),
            ([1, 8, 1], 5..45, true, false),
            ([1, 1, 1], 25..45, false, false),
            ([7, 8, 1], 5..25, false, false),
            ([7, 8, 0], 5..45, false, false),
        ] {
            assert_eq!(history.check_each_sector(&found, period.clone()).is_ok(), fits_each_sector, "{found:?} in {period:?}");
            assert_eq!(history.check_instant(&found, period.clone()).is_ok(), is_one_instant, "{found:?} in {period:?}");
        }
    }
}
