//! Makes freed blocks usable again: after the freeing transaction is durable (R9), and after the discard on the LUN, if
//! it is enabled.
//!
//! A discard of a large file takes long. So it holds no mutex, and runs on a thread for which nothing else waits. The
//! range is marked, so that no other thread allocates or discards it.
//!
//! Invariant: no discard is in flight in a group when this host releases the lock of the group ([`Volume::invalidate_lock`]
//! asserts it). It would destroy data of the next owner. So the release of this lock waits for the discard; other locks
//! do not wait.

use crate::error::FsError;
use crate::metadata::cache::MetadataCache;
use crate::volume::Volume;
use luna_format::superblock::Superblock;
use luna_format::{BLOCK_U64, BlockNo};
use luna_journal::Sequence;
use std::ops::Range;
use std::time::Duration;

/// Interval at which a thread checks whether another one has finished its discard.
const PAUSE: Duration = Duration::from_millis(1);

impl Volume {
    /// Makes freed blocks usable whose transactions are durable, in `range` or everywhere. Waits for discards.
    pub fn reclaim(&self, range: Option<(BlockNo, BlockNo)>) -> Result<(), FsError> {
        let (mut from, to) = range.unwrap_or((0, BlockNo::MAX));
        let all = from..to;
        let durable = self.journal.durable();
        make_usable(&mut self.meta.lock(), &self.sb(), all.clone(), |b| !b.trim && b.sequence <= durable);
        loop {
            let run = begin_discard(&mut self.meta.lock(), &self.sb(), from..to, durable);
            let Some(run) = run else { break };
            let (offset, len) = (run.start * BLOCK_U64, (run.end - run.start) * BLOCK_U64);
            if let Err(e) = self.discard_bytes(offset, len) {
                tracing::warn!(offset, len, error = %e, "discard failed; the blocks are free anyway");
            }
            from = run.end;
            make_usable(&mut self.meta.lock(), &self.sb(), run, |b| b.discarding);
        }
        while self.meta.lock().pending_free.range(all.clone()).any(|(_, b)| b.discarding) {
            self.check_active()?;
            self.sleep(PAUSE);
        }
        Ok(())
    }

    /// Noted like a data write, so that a flush follows soon. Until then, a restart of an NBD server counts as a loss of writes.
    pub(super) fn discard_bytes(&self, offset: u64, len: u64) -> Result<(), FsError> {
        self.disk.discard(offset, len)?;
        self.journal.note_data_write();
        Ok(())
    }

    /// Makes freed blocks usable that need no discard. Returns whether [`Volume::reclaim`] can make more blocks usable.
    pub(crate) fn reclaim_at_once(&self) -> bool {
        let durable = self.journal.durable();
        let mut meta = self.meta.lock();
        make_usable(&mut meta, &self.sb(), 0..BlockNo::MAX, |b| !b.trim && b.sequence <= durable);
        meta.pending_free.values().any(|b| b.sequence <= durable)
    }

    /// Flushes the journal, and makes all blocks usable that this host has freed so far.
    pub(crate) fn reclaim_all(&self) -> Result<(), FsError> {
        self.journal.flush_to(self.journal.running()).map_err(|e| self.journal_failed(&e))?;
        self.reclaim(None)
    }
}

/// Makes the blocks in `range` usable for which `ready` returns true.
fn make_usable(
    meta: &mut MetadataCache,
    sb: &Superblock,
    range: Range<BlockNo>,
    ready: impl Fn(&crate::metadata::cache::PendingFree) -> bool,
) {
    let starts: Vec<BlockNo> = meta.pending_free.range(range).filter(|(_, b)| ready(b)).map(|(start, _)| *start).collect();
    starts.into_iter().for_each(|start| crate::metadata::alloc::remove_pending_free(meta, sb, start));
}

/// Finds the first run in `range` that can be discarded now, and marks it. The run does not cross groups.
fn begin_discard(meta: &mut MetadataCache, sb: &Superblock, range: Range<BlockNo>, durable: Sequence) -> Option<Range<BlockNo>> {
    let mut run: Option<Range<BlockNo>> = None;
    for (start, b) in meta.pending_free.range_mut(range) {
        let ready = b.trim && !b.discarding && b.sequence <= durable;
        match &mut run {
            None if ready => run = Some(*start..start + b.len),
            None => continue,
            Some(r) if ready && r.end == *start && sb.room_of(r.start) == sb.room_of(*start) => r.end += b.len,
            Some(_) => break,
        }
        b.discarding = true;
    }
    run
}

#[cfg(test)]
mod tests {
    use crate::metadata::{alloc, inode, lock_names};
    use crate::testkit::{Request, kit_watched};
    use parking_lot::Mutex;
    use std::sync::Arc;
    use std::sync::mpsc::channel;
    use std::time::Duration;

    /// Time limit, reached only if the test fails.
    const LONG: Duration = Duration::from_secs(60);

    #[test]
    fn a_discard_delays_only_the_release_of_its_own_group() {
        let (kit, watch) = kit_watched(1 << 30, 2);
        let (start, len) = kit.vol.run(|tx| alloc::data(tx, None, 1000, 1000)).unwrap();
        kit.vol.run(|tx| alloc::free_data(tx, start, len)).unwrap();
        let (root, ag) = (kit.sb().root_ino, kit.sb().ag_of(start).unwrap());
        kit.vol.run(|tx| inode::update(tx, root, |i| i.uid = 1)).unwrap();
        let events = Arc::new(Mutex::new(Vec::new()));
        let (ended, group) = channel();
        let (vol, told) = (Arc::downgrade(&kit.vol), Arc::clone(&events));
        watch.once(
            |r| matches!(r, Request::Discard(..)),
            move || {
                let release = |name, what| {
                    let (vol, told) = (vol.upgrade().unwrap(), Arc::clone(&told));
                    let (started, starts) = channel();
                    let thread = std::thread::spawn(move || {
                        started.send(()).unwrap();
                        vol.write_back(&name).unwrap();
                        vol.invalidate_lock(&name);
                        told.lock().push(what);
                    });
                    starts.recv().unwrap();
                    thread
                };
                ended.send(release(lock_names::group(ag), "group")).unwrap();
                let (done, inode) = channel();
                let other = release(lock_names::inode(root), "inode");
                std::thread::spawn(move || done.send(other.join()));
                inode.recv_timeout(LONG).expect("the release of an unrelated lock waits for the discard").unwrap();
                told.lock().push("discard");
            },
        );
        kit.vol.checkpoint().unwrap();
        group.recv_timeout(LONG).expect("no discard was sent").join().unwrap();
        assert_eq!(*events.lock(), ["inode", "discard", "group"]);
    }
}
