//! Makes freed blocks usable again, once the freeing transaction is durable (R9).

use crate::error::FsError;
use crate::metadata::alloc::remove_pending_free;
use crate::metadata::cache::MetadataCache;
use crate::volume::Volume;
use luna_format::BlockNo;
use luna_format::superblock::Superblock;
use luna_journal::Sequence;
use std::ops::Range;
use std::time::Duration;

/// Interval at which a thread checks whether another one has finished its discard.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

impl Volume {
    /// Makes freed blocks usable whose transactions are durable, in `range` or everywhere. Waits for the discards that are in flight there,
    /// but not for later ones.
    pub fn reclaim(&self, range: Option<(BlockNo, BlockNo)>) -> Result<(), FsError> {
        let (from, to) = range.unwrap_or((0, BlockNo::MAX));
        let durable = self.journal.durable();
        let mut meta = self.meta.lock();
        make_usable(&mut meta, &self.sb(), from..to, durable);
        let in_flight: Vec<BlockNo> =
            meta.pending_free.range(from..to).filter(|(_, run)| run.discarding).map(|(start, _)| *start).collect();
        drop(meta);
        for start in in_flight {
            while self.meta.lock().pending_free.get(&start).is_some_and(|run| run.discarding) {
                self.check_active()?;
                self.sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }

    /// Like [`Volume::reclaim`], without waiting.
    pub(crate) fn reclaim_without_waiting(&self) {
        let durable = self.journal.durable();
        make_usable(&mut self.meta.lock(), &self.sb(), 0..BlockNo::MAX, durable);
    }

    /// Flushes the journal, and makes all blocks usable that this host has freed so far.
    pub(crate) fn reclaim_all(&self) -> Result<(), FsError> {
        self.journal.flush_to(self.journal.running()).map_err(|e| self.journal_failed(&e))?;
        self.reclaim(None)
    }
}

/// Makes the blocks in `range` usable that were freed in journal batch `durable` or earlier.
pub(super) fn make_usable(meta: &mut MetadataCache, sb: &Superblock, range: Range<BlockNo>, durable: Sequence) {
    let ready = meta.pending_free.range(range).filter(|(_, run)| !run.discarding && run.sequence <= durable);
    let starts: Vec<BlockNo> = ready.map(|(start, _)| *start).collect();
    starts.into_iter().for_each(|start| remove_pending_free(meta, sb, start));
}
