//! `luna trim`: discards free blocks. That reclaims the space of files that were removed on mounts without `discard`, and of data that was
//! on the LUN before the volume was created.
//!
//! A step searches a part of one group, so that no other host waits long for this group. The found blocks cannot be allocated before they are
//! discarded: they count as freed blocks whose discard is in flight (`discard.rs`). So the release of the lock of their group waits for it.

use super::space_wait::Wanted;
use crate::error::FsError;
use crate::metadata::alloc::unused;
use crate::metadata::transaction::LockModes;
use crate::volume::Volume;
use luna_format::BLOCK_U64;
use luna_format::ag::SEGMENT_BLOCKS;
use std::ops::Range;
use std::sync::atomic::Ordering;

/// The most segments that one step searches (1 GiB).
const MAX_SEGMENTS_PER_STEP: u64 = 1024;
/// Shorter free runs (below 64 KiB) are not discarded. Few arrays reclaim space at a finer granularity, and each run costs a request.
const MIN_DISCARD_BLOCKS: u64 = 16;

/// The result of one step.
#[derive(Clone, Copy, Debug)]
pub struct Trimmed {
    /// The bytes that were discarded.
    pub bytes: u64,
    /// The group and segment at which the next step starts, or `None` after the last step.
    pub next: Option<(u64, u64)>,
}

impl Volume {
    /// Discards the free blocks in a part of group `ag`, from segment `from` on. The first step is `(0, 0)`.
    ///
    /// # Errors
    /// The LUN has failed or refuses discards, or this host has withdrawn.
    pub fn trim(&self, (ag, from): (u64, u64)) -> Result<Trimmed, FsError> {
        if (ag, from) == (0, 0) {
            // Wait for files that were just removed, first on this host and then on the others.
            for _ in 0..2 {
                if self.may_gain_space(Wanted::FreeBlocks(u64::MAX)) {
                    self.wait_for_removed_files(Wanted::FreeBlocks(u64::MAX), &LockModes::new())?;
                }
            }
            self.reclaim_all()?;
        }
        if ag >= self.sb().ag_count {
            return Ok(Trimmed { bytes: 0, next: None });
        }
        self.trim_segments(ag, from..from.saturating_add(MAX_SEGMENTS_PER_STEP))
    }

    /// Discards the free blocks in these segments of group `ag`. It may stop early if they have many free runs.
    ///
    /// # Errors
    /// Like [`Volume::trim`].
    pub fn trim_segments(&self, ag: u64, segments: Range<u64>) -> Result<Trimmed, FsError> {
        let (runs, end) = self.run(|tx| {
            let (runs, end) = unused(tx, ag, segments.clone(), MIN_DISCARD_BLOCKS)?;
            // The transaction changes nothing, so it cannot restart after this point.
            self.begin_discards(tx, &runs);
            Ok((runs, end))
        })?;
        let bytes = runs.iter().map(|(_, len)| len * BLOCK_U64).sum();
        let result = self.send_discards(&runs);
        let sb = self.sb();
        let next = if end < sb.ag_region(ag).1.div_ceil(SEGMENT_BLOCKS) { (ag, end) } else { (ag + 1, 0) };
        result.map(|()| Trimmed { bytes, next: Some(next).filter(|(ag, _)| *ag < sb.ag_count) })
    }

    /// Number of steps that have kept free blocks from being allocated. An operation that finds no space while it changes must look again.
    pub(super) fn trim_steps(&self) -> u64 {
        self.trim_steps.load(Ordering::Acquire)
    }

    /// All steps of [`Volume::trim`]. Returns the bytes that were discarded.
    ///
    /// # Errors
    /// Like a step.
    pub fn trim_all(&self) -> Result<u64, FsError> {
        let mut bytes = 0;
        let mut position = Some((0, 0));
        while let Some(at) = position {
            let done = self.trim(at)?;
            bytes += done.bytes;
            position = done.next;
        }
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::alloc;
    use crate::testkit::{Request, audit, kit_of_small_groups, kit_watched, mount};
    use luna_lun::Disk;
    use std::sync::Arc;

    fn discards(log: Vec<Request>) -> Vec<(u64, u64)> {
        let one = |r| if let Request::Discard(at, len) = r { Some((at / BLOCK_U64, len / BLOCK_U64)) } else { None };
        log.into_iter().filter_map(one).collect()
    }

    #[test]
    fn free_blocks_are_given_back_and_no_others() {
        let (kit, watch) = kit_watched(1 << 30, 2);
        let (start, len) = kit.vol.run(|tx| alloc::data(tx, None, 1000, 1000)).unwrap();
        kit.vol.trim_all().unwrap();
        let all = discards(watch.take());
        let touches = |(at, n): &(u64, u64), from: u64, to: u64| *at < to && at + n > from;
        assert!(!all.iter().any(|run| touches(run, start, start + len)), "{all:?}");
        // most of the volume, and nothing that metadata uses
        let free = kit.sb().ag_count * kit.sb().ag_region(0).1 - len;
        let total: u64 = all.iter().map(|run| run.1).sum();
        assert!(total <= free && total > free * 9 / 10, "{total} of {free}");
        audit(&*kit.disk);

        // a hole of 100 blocks and one of 10, which is too short
        kit.vol.run(|tx| alloc::free_data(tx, start + 200, 100)).unwrap();
        kit.vol.run(|tx| alloc::free_data(tx, start + 400, 10)).unwrap();
        kit.vol.reclaim_all().unwrap();
        watch.take();
        kit.vol.trim_all().unwrap();
        let all = discards(watch.take());
        assert!(all.contains(&(start + 200, 100)), "{all:?}");
        assert!(!all.iter().any(|run| touches(run, start + 300, start + len)), "{all:?}");
        // all of it can be allocated again
        assert!(kit.vol.meta.lock().pending_free.is_empty());
        kit.vol.run(|tx| alloc::data(tx, Some(start + 200), 100, 100)).unwrap();
        audit(&*kit.disk);
    }

    /// Data and metadata of a volume that has used all its groups.
    #[test]
    fn a_volume_lives_on_after_it() {
        let kit = kit_of_small_groups(20);
        let root = kit.sb().root_ino;
        let cred = crate::op::Cred::default();
        for n in 0..2000 {
            kit.vol.run(|tx| crate::op::create(tx, root, format!("file {n}").as_bytes(), 0o644, 0, &cred)).unwrap();
        }
        for n in (0..2000).filter(|n| n % 3 > 0) {
            kit.vol.run(|tx| crate::op::unlink(tx, root, format!("file {n}").as_bytes())).unwrap();
        }
        kit.vol.trim_all().unwrap();
        kit.vol.checkpoint().unwrap();
        kit.vol.journal.close().unwrap();
        let again = mount(Arc::clone(&kit.disk), 0, kit.incarnation + 1);
        audit(&*again.disk);
        let names = again.vol.run(|tx| crate::op::readdir(tx, root, crate::op::COOKIE_DOT_DOT, 5000)).unwrap();
        assert_eq!(names.len(), 667);
    }

    #[test]
    fn what_is_being_given_back_cannot_be_allocated() {
        let (kit, watch) = kit_watched(1 << 30, 2);
        let (start, _) = kit.vol.run(|tx| alloc::data(tx, None, 1000, 1000)).unwrap();
        for hole in [200, 400] {
            kit.vol.run(|tx| alloc::free_data(tx, start + hole, 100)).unwrap();
        }
        kit.vol.reclaim_all().unwrap();
        let (vol, (sender, found)) = (Arc::downgrade(&kit.vol), std::sync::mpsc::channel());
        let first = (start + 200) * BLOCK_U64;
        let write = move || {
            let vol = vol.upgrade().unwrap();
            let (at, _) = vol.run(|tx| alloc::data(tx, Some(start + 400), 100, 100)).unwrap();
            vol.disk.write_at(&[7; 4096], at * BLOCK_U64, luna_lun::Durability::Plain).unwrap();
            sender.send(at).unwrap();
        };
        watch.once(move |r| matches!(r, Request::Discard(at, _) if *at == first), write);
        kit.vol.trim_all().unwrap();
        let (at, mut bytes) = (found.try_recv().expect("a discard"), [0; 4096]);
        kit.disk.read_at(&mut bytes, at * BLOCK_U64).unwrap();
        assert_eq!(bytes, [7; 4096], "block {at}, hole at {}", start + 400);
    }

    #[test]
    fn a_step_has_few_requests_and_a_flush_follows() {
        let (kit, watch) = kit_watched(1 << 30, 2);
        let (start, _) = kit.vol.run(|tx| alloc::data(tx, None, 12_800, 12_800)).unwrap();
        let holes: Vec<_> = (0..400).map(|n| (start + 32 * n + 8, MIN_DISCARD_BLOCKS)).collect();
        holes.iter().for_each(|(at, len)| kit.vol.run(|tx| alloc::free_data(tx, *at, *len)).unwrap());
        kit.vol.reclaim_all().unwrap();
        watch.take();
        let (mut all, mut position, mark) = (Vec::new(), Some((0, 0)), kit.vol.journal.data_mark());
        while let Some(at) = position {
            position = kit.vol.trim(at).unwrap().next;
            let step = discards(watch.take());
            assert!(step.len() < 100, "{} requests at {at:?}", step.len());
            all.extend(step);
        }
        let whole = holes.iter().filter(|hole| all.contains(hole)).count();
        assert!(whole >= 390, "{whole} holes; only the end of a step may cut one");
        assert!(kit.vol.journal.data_mark() > mark);
    }

    /// A step may have taken the last free blocks just when an operation had made sure that it knows all of them.
    #[test]
    fn the_volume_is_full_only_if_no_step_came_in_between() {
        let (kit, _) = kit_watched(1 << 30, 2);
        let (vol, mut runs) = (&kit.vol, 0);
        let before = vol.trim_steps();
        vol.trim((0, 0)).unwrap();
        assert_eq!(vol.trim_steps(), before + 1);
        let got = vol.run(|_| {
            runs += 1;
            vol.trim_steps.fetch_add(u64::from(runs < 5), Ordering::AcqRel);
            Err::<(), _>(crate::error::Stop::Full)
        });
        assert!(matches!(got, Err(FsError::NoSpace)) && runs >= 5, "{got:?} after {runs} runs");
    }
}
