//! Write-back: copies dirty metadata blocks to their home blocks, after their journal batch is durable.
//!
//! It runs in the write-back thread, when the journal is full, and before a lock is released (R4). Several blocks are written at the same
//! time, in any order. A crash in between is harmless: the journal keeps their records until all of them are durable.
//!
//! Invariants:
//! - Only one write-back runs at a time on a host (`Volume::writeback`), and it ends only when none of its writes is in flight. Otherwise
//!   an older image could overwrite a newer one (I6), perhaps one of the next holder of the lock.
//! - Each turn of write-back is limited in size. Otherwise a host that waits for a lock would wait until all metadata is written back.

use crate::error::FsError;
use crate::metadata::cache::DirtyBlock;
use crate::metadata::lock_names::{self, Class};
use crate::volume::MAX_PARALLEL_REQUESTS;
use crate::volume::Volume;
use crate::volume::home_writes::{HomeWrites, Urgency};
use luna_dlm::Name;
use luna_format::{BlockNo, Kind};
use parking_lot::MutexGuard;
use std::sync::atomic::Ordering;

/// Maximum number of blocks that are written back in one turn: about 50 ms on a LUN with a latency of 1 ms.
const MAX_BLOCKS_PER_TURN: usize = 512;
/// Each turn costs a flush, and the host that wants the lock waits for all of them. Such a turn ends early if another lock needs the next one.
const MAX_EARLY_BLOCKS_PER_TURN: usize = 2048;
/// Number of other blocks that a lock release writes back along with its own, in the same [`MAX_PARALLEL_REQUESTS`] requests. Their locks are probably
/// the next ones to be released: a host that needs one new file of a directory soon needs the others.
const MAX_EXTRA_BLOCKS: usize = 256;

impl Volume {
    /// Writes back all dirty metadata, frees the journal space, makes all freed blocks usable, and discards what it can.
    pub fn checkpoint(&self) -> Result<(), FsError> {
        self.write_back_all()?;
        self.discard_backlog()?;
        self.reclaim(None)
    }

    /// Writes back all metadata that is dirty now, and frees the journal space.
    pub(crate) fn write_back_all(&self) -> Result<(), FsError> {
        let mut from = 0;
        loop {
            let turn = self.writeback.take();
            // Read again in each turn: another thread may have written back newer images since the last one.
            let dirty = self.meta.lock().dirty_in(from..BlockNo::MAX, MAX_BLOCKS_PER_TURN);
            let last = dirty.last().map(|d| d.block).filter(|_| dirty.len() == MAX_BLOCKS_PER_TURN);
            let skipped = self.write_back_blocks(dirty, Urgency::Routine)?;
            // Without `unlock_fair`, this thread would get the turn again before a thread that waits for it.
            MutexGuard::unlock_fair(turn);
            match skipped.or(last.map(|last| last + 1)) {
                Some(next) => from = next,
                None => return Ok(()),
            }
        }
    }

    /// Writes back the blocks under a lock that this host releases (rule R4). For a group: all blocks inside the group.
    /// The blocks cannot change meanwhile, because nothing uses the lock any more.
    pub fn write_back(&self, name: &Name) -> Result<(), FsError> {
        let group = match lock_names::split(name) {
            Some((Class::Group, ag)) => Some(self.sb().ag_region(ag)),
            _ => None,
        };
        // A clean block has no write in flight, so there is nothing to wait for.
        if group.is_none() && self.last_change(name).is_none() {
            return self.check_active();
        }
        let turn = self.take_turn_for_lock();
        self.write_back_lock(name, group)?;
        // Release the turn first: other locks must not wait for the discards that are in flight in this group.
        drop(turn);
        let Some((start, len)) = group else { return Ok(()) };
        let freed = self.meta.lock().pending_free.range(start..start + len).map(|(_, b)| b.sequence).max();
        if let Some(seq) = freed {
            self.journal.flush_to(seq).map_err(|e| self.journal_failed(&e))?;
        }
        self.reclaim(Some((start, start + len)))
    }

    /// Whether the write-back of a lock would take more than two rounds of requests. It says so too if it would have to wait for the answer.
    pub(crate) fn has_long_write_back(&self, name: &Name) -> bool {
        let small = self.small_write_back();
        self.meta.try_lock().is_none_or(|meta| meta.count_dirty(name, small + 1) > small)
    }

    /// Writes back the blocks of a lock that is still in use, until few are left for its release.
    ///
    /// A pass follows another one only if that has halved the dirty blocks. So this ends beside any writer, after writing at most twice as
    /// many blocks as were dirty at first.
    pub(crate) fn write_back_early(&self, name: &Name) -> Result<(), FsError> {
        let mut limit = usize::MAX;
        loop {
            let addresses = Vec::from_iter(self.meta.lock().dirty_blocks(name).iter().map(|dirty| dirty.block));
            if addresses.len() <= self.small_write_back() || addresses.len() > limit {
                return Ok(());
            }
            limit = addresses.len() / 2;
            let mut left = &addresses[..];
            while !left.is_empty() {
                let chunk = &left[..left.len().min(MAX_EARLY_BLOCKS_PER_TURN)];
                let turn = self.take_turn_for_lock();
                let dirty = self.meta.lock().dirty_among(chunk);
                let done = match self.write_back_blocks(dirty, Urgency::LockIsWanted)? {
                    Some(first_skipped) => chunk.partition_point(|block| *block < first_skipped),
                    None => chunk.len(),
                };
                MutexGuard::unlock_fair(turn);
                left = &left[done..];
            }
        }
    }

    /// Takes the write-back turn, and makes a routine or early write-back that has it give way.
    fn take_turn_for_lock(&self) -> MutexGuard<'_, ()> {
        self.locks_awaiting_write_back.fetch_add(1, Ordering::Relaxed);
        let turn = self.writeback.take();
        self.locks_awaiting_write_back.fetch_sub(1, Ordering::Relaxed);
        turn
    }

    pub(super) fn write_back_lock(&self, name: &Name, group: Option<(BlockNo, u64)>) -> Result<(), FsError> {
        let dirty = match group {
            None => self.meta.lock().dirty_blocks(name),
            Some((start, len)) => self.meta.lock().dirty_in(start..start + len, usize::MAX),
        };
        self.write_back_blocks(dirty, Urgency::Release).map(drop)
    }

    /// Writes back the headers of all groups, so that other hosts can read the numbers of free blocks.
    ///
    /// # Errors
    /// The LUN has failed, or this host has withdrawn.
    pub fn write_back_headers(&self) -> Result<(), FsError> {
        let _turn = self.writeback.take();
        let mut dirty = self.meta.lock().dirty_in(0..BlockNo::MAX, usize::MAX);
        dirty.retain(|d| d.image.header().kind == Kind::AgHeader as u16);
        self.write_back_blocks(dirty, Urgency::Requested).map(drop)
    }

    /// Makes the journal durable, writes the home blocks, flushes the LUN, and frees journal space. For a release, it also writes dirty blocks
    /// near them for which no journal record must be written. The caller has the write-back turn. Returns the first block that a routine
    /// or early write-back has left for its next turn.
    fn write_back_blocks(&self, mut dirty: Vec<DirtyBlock>, urgency: Urgency) -> Result<Option<BlockNo>, FsError> {
        self.check_active()?;
        let mut skipped = None;
        if let Some(last) = dirty.iter().map(|d| d.sequence).max() {
            self.journal.flush_to(last).map_err(|e| self.journal_failed(&e))?;
            if urgency == Urgency::Release {
                self.meta.lock().add_neighbours(&mut dirty, self.journal.durable(), MAX_EXTRA_BLOCKS, MAX_PARALLEL_REQUESTS);
            }
            let writes = HomeWrites::new(dirty);
            // Noted like data writes, so that all callers that wait for a flush share it.
            let written = self.write_homes(&writes, urgency).and_then(|()| self.journal.flush_data(self.journal.note_data_write()));
            if let Err(e) = written {
                self.withdraw(&format!("write-back failed: {e}"));
                return Err(e.into());
            }
            let mut meta = self.meta.lock();
            for dirty in writes.written() {
                meta.mark_written_back(dirty.block, &dirty.image, dirty.sequence);
            }
            skipped = writes.first_skipped();
        }
        self.retire_records();
        Ok(skipped)
    }

    /// Removes records from the journal whose images are all written back. The caller holds the write-back turn and has
    /// flushed the LUN.
    fn retire_records(&self) {
        let durable = self.journal.durable();
        let oldest = self.meta.lock().oldest_dirty();
        let upto = oldest.map_or(durable, |o| durable.min(o.saturating_sub(1)));
        self.journal.retire(upto);
    }
}

#[cfg(test)]
mod tests {
    use super::{MAX_BLOCKS_PER_TURN, MAX_PARALLEL_REQUESTS};
    use crate::metadata::{inode, lock_names};
    use crate::op::{self, Cred};
    use crate::testkit::{Request, kit_watched, recover};
    use crate::volume::Volume;
    use luna_format::{BLOCK_U64, BlockNo, Ino};
    use luna_lun::{Disk, Durability};
    use std::sync::Arc;
    use std::sync::atomic::Ordering;
    use std::sync::mpsc::channel;
    use std::time::Duration;

    /// Regression: two programs of one host need an inode that is not cached. One of them changes it, and the inode is
    /// written back while the other one still reads it. This read returns a mixture of two images. It must be repeated,
    /// and not cause EIO.
    #[test]
    fn a_block_written_back_during_its_read_is_not_reported_as_damaged() {
        let (kit, watch) = kit_watched(64 << 20, 1);
        let root = kit.sb().root_ino;
        // The host now has the lock in EX, but not the block.
        kit.vol.run(|tx| inode::update(tx, root, |i| i.uid = 6)).expect("update");
        kit.vol.checkpoint().expect("checkpoint");
        kit.vol.invalidate_lock(&lock_names::inode(root));
        let (vol, disk) = (Arc::downgrade(&kit.vol), Arc::clone(&kit.disk));
        watch.once(
            move |r| matches!(r, Request::Read(offset, _) if *offset == root * BLOCK_U64),
            move || {
                let vol = vol.upgrade().expect("mounted");
                vol.run(|tx| inode::update(tx, root, |i| i.uid = 7)).expect("update");
                vol.checkpoint().expect("checkpoint");
                disk.write_at(&[1; 4096], root * BLOCK_U64, Durability::Plain).expect("half of each");
            },
        );
        assert_eq!(kit.vol.run(|tx| Ok(inode::get(tx, root)?.uid)).expect("read"), 7);
        assert!(watch.is_done());
    }

    /// Regression: the inode changes twice while an older image of it is being written back. Only the first change is
    /// synced, and it must survive a crash.
    #[test]
    fn changes_synced_during_a_write_back_survive_a_crash() {
        let (kit, watch) = kit_watched(64 << 20, 1);
        let root = kit.sb().root_ino;
        let set = move |vol: &crate::volume::Volume, uid: u32| vol.run(|tx| inode::update(tx, root, |i| i.uid = uid)).expect("update");
        set(&kit.vol, 1);
        let vol = Arc::downgrade(&kit.vol);
        watch.once(
            move |r| matches!(r, Request::Write(offset, _) if *offset == root * BLOCK_U64),
            move || {
                let vol = vol.upgrade().expect("mounted");
                set(&vol, 2);
                vol.sync_all().expect("sync");
                set(&vol, 3);
            },
        );
        kit.vol.checkpoint().expect("checkpoint");
        assert!(watch.is_done(), "the inode was written back");
        // The next journal record does this when it needs the space.
        kit.vol.journal.persist_tail().expect("tail");
        let kit = recover(Arc::new(kit.disk.snapshot()), 0);
        assert_eq!(kit.vol.run(|tx| Ok(inode::get(tx, root)?.uid)).expect("read"), 2);
    }

    /// Creates files until `many` inodes are dirty that are not adjacent. Returns their numbers.
    fn scattered_inodes(vol: &Volume, many: usize) -> Vec<Ino> {
        let root = vol.sb().root_ino;
        let name = |n: usize| format!("{n}").into_bytes();
        let create = |n| vol.run(|tx| op::create(tx, root, &name(n), 0o644, 0, &Cred::default())).expect("create").ino;
        let all: Vec<Ino> = (0..2 * many).map(create).collect();
        vol.checkpoint().expect("checkpoint");
        let odd: Vec<Ino> = all.into_iter().filter(|ino| ino % 2 == 1).collect();
        odd.iter().for_each(|ino| vol.run(|tx| inode::update(tx, *ino, |i| i.uid = 7)).expect("update"));
        vol.sync_all().expect("sync");
        odd
    }

    /// A host that waits for a lock must not wait until all metadata of this host is written back.
    #[test]
    fn a_lock_is_released_during_a_long_write_back() {
        let (kit, watch) = kit_watched(256 << 20, 1);
        let inodes = scattered_inodes(&kit.vol, 4 * MAX_BLOCKS_PER_TURN);
        let (last, vol, count) = (inodes[inodes.len() - 1], Arc::downgrade(&kit.vol), Arc::clone(&watch));
        let (done, released) = channel();
        watch.take();
        watch.write_ms.store(1, Ordering::Relaxed);
        watch.once(
            |r| matches!(r, Request::Write(..)),
            move || {
                let vol = vol.upgrade().expect("mounted");
                std::thread::spawn(move || {
                    vol.write_back(&lock_names::inode(last)).expect("write-back");
                    done.send(count.requests()).expect("the test waits");
                });
                // now the other thread waits for its turn
                std::thread::sleep(Duration::from_millis(200));
            },
        );
        kit.vol.write_back_all().expect("write-back");
        let (before, all) = (released.recv().expect("released"), watch.requests());
        assert!(before < all - MAX_BLOCKS_PER_TURN, "the lock was released after {before} of {all} requests");
        assert!(watch.most_writes() > MAX_PARALLEL_REQUESTS / 2, "only {} writes at the same time", watch.most_writes());
        let left = kit.vol.meta.lock().dirty_in(0..BlockNo::MAX, usize::MAX);
        assert!(left.is_empty(), "{} blocks were not written back", left.len());
    }

    #[test]
    fn a_routine_write_back_gives_way_to_a_lock_and_then_continues() {
        let (kit, watch) = kit_watched(256 << 20, 1);
        scattered_inodes(&kit.vol, 200);
        watch.take();
        kit.vol.locks_awaiting_write_back.store(1, Ordering::Relaxed);
        kit.vol.write_back_all().expect("write-back");
        let sent = watch.take();
        let longest_turn = sent.split(|request| *request == Request::Flush).map(<[Request]>::len).max();
        assert_eq!(longest_turn, Some(kit.vol.small_write_back()), "{sent:?}");
        assert!(kit.vol.meta.lock().dirty_in(0..BlockNo::MAX, usize::MAX).is_empty());
    }

    /// Writes back a directory with hundreds of dirty blocks early, and returns the number of flushes.
    fn flushes_of_an_early_write_back(waiting_locks: u64) -> usize {
        let (kit, watch) = kit_watched(256 << 20, 1);
        let root = kit.sb().root_ino;
        let lock = lock_names::inode(root);
        for number in 0..3000 {
            kit.vol.run(|tx| op::create(tx, root, format!("{number:0200}").as_bytes(), 0o644, 0, &Cred::default())).expect("create");
        }
        kit.vol.sync_all().expect("sync");
        assert!(kit.vol.meta.lock().count_dirty(&lock, usize::MAX) > 200);
        watch.take();
        kit.vol.has_tiny_write_backs.store(true, Ordering::Relaxed);
        kit.vol.locks_awaiting_write_back.store(waiting_locks, Ordering::Relaxed);
        kit.vol.write_back_early(&lock).expect("write-back");
        assert_eq!(kit.vol.meta.lock().count_dirty(&lock, usize::MAX), 0);
        watch.take().into_iter().filter(|request| *request == Request::Flush).count()
    }

    /// The host that wants the lock waits for every flush, for example after a live migration.
    #[test]
    fn an_early_write_back_flushes_once_unless_another_lock_is_waiting() {
        assert_eq!(flushes_of_an_early_write_back(0), 1);
        assert!(flushes_of_an_early_write_back(1) > 10, "it has kept the turn");
    }

    /// The writer dirties as many blocks during each pass as the pass writes.
    #[test]
    fn an_early_write_back_ends_beside_a_fast_writer_and_loses_nothing() {
        let (kit, watch) = kit_watched(256 << 20, 1);
        let root = kit.sb().root_ino;
        let lock = lock_names::inode(root);
        let create = move |vol: &Volume, numbers: std::ops::Range<usize>| {
            for number in numbers {
                vol.run(|tx| op::create(tx, root, format!("{number:0200}").as_bytes(), 0o644, 0, &Cred::default())).expect("create");
            }
        };
        create(&kit.vol, 0..600);
        assert!(kit.vol.has_long_write_back(&lock));
        let vol = Arc::downgrade(&kit.vol);
        watch.once(
            move |r| matches!(r, Request::Write(offset, _) if *offset == root * BLOCK_U64),
            move || create(&vol.upgrade().expect("mounted"), 600..1200),
        );
        kit.vol.write_back_early(&lock).expect("the first write-back");
        assert!(watch.is_done() && kit.vol.has_long_write_back(&lock), "it has chased the writer");
        kit.vol.write_back_early(&lock).expect("the second write-back");
        assert!(!kit.vol.has_long_write_back(&lock));
        kit.vol.journal.persist_tail().expect("tail");
        let kit = recover(Arc::new(kit.disk.snapshot()), 0);
        let last = format!("{:0200}", 1199);
        let again = kit.vol.run(|tx| op::create(tx, root, last.as_bytes(), 0o644, 0, &Cred::default()));
        assert_eq!(again.err().map(|error| error.errno()), Some(libc::EEXIST));
    }

    /// Another host reads the attributes of many files that this host has just created, one after the other.
    #[test]
    fn a_lock_release_writes_back_the_neighbours() {
        let (kit, watch) = kit_watched(256 << 20, 1);
        let root = kit.vol.sb().root_ino;
        let create = |n: u32| {
            let name = format!("{n}");
            kit.vol.run(|tx| op::create(tx, root, name.as_bytes(), 0o644, 0, &Cred::default())).expect("create").ino
        };
        let files: Vec<Ino> = (0..100).map(create).collect();
        watch.take();
        kit.vol.write_back(&lock_names::inode(files[50])).expect("write-back");
        let sent = watch.take();
        assert!(
            sent.len() <= MAX_PARALLEL_REQUESTS + 2 && sent.contains(&Request::Flush),
            "a record, one round of home writes, a flush: {sent:?}"
        );
        for ino in files {
            kit.vol.write_back(&lock_names::inode(ino)).expect("write-back");
        }
        assert_eq!(watch.take(), []);
    }
}
