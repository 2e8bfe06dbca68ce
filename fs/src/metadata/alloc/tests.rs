//! Tests of the allocator: random operations compared with a set of blocks, with checkpoints, remounts and crashes;
//! then special cases.

use super::*;
use crate::error::Fetch;
use crate::metadata::lock_names;
use crate::testkit::full::ThinDisk;
use crate::testkit::{
    Kit, Request, VOLUME, audit, kit, kit_of, kit_of_small_groups, kit_on_a_longer_lun, kit_watched, mount, mount_through,
};
use crate::volume::{Needs, RunResult, Wait, apply_news, queue_all_news, refresh_hints, statfs, take_news};
use luna_format::ag::SEGMENT_BLOCKS;
use luna_format::{BLOCK_U64, Expect};
use luna_lun::{Disk, Durability};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

fn xattr(block: BlockNo) -> Fetch {
    Fetch { block, kind: Kind::Xattr, owner: 5, lock: lock_names::inode(5) }
}

/// Allocates a metadata block and stores `text` in it.
fn make(kit: &Kit, near: BlockNo, text: u8) -> Result<BlockNo, FsError> {
    kit.vol.run(|tx| {
        let (block, floor) = meta_block(tx, near)?;
        tx.create(xattr(block), floor)?.0[100] = text;
        Ok(block)
    })
}

fn drop_meta(kit: &Kit, block: BlockNo) -> Result<(), FsError> {
    kit.vol.run(|tx| {
        tx.read(xattr(block))?;
        free_meta(tx, block)
    })
}

fn version_at_home(kit: &Kit, block: BlockNo) -> u64 {
    let mut b = Block::zeroed();
    kit.disk.read_at(&mut b.0, block * BLOCK_U64).unwrap();
    luna_format::open(&b, &Expect { kind: Kind::Xattr, volume: VOLUME, block, owner: Some(5) }).unwrap().version
}

/// The allocated blocks, as the test expects them.
#[derive(Default)]
struct Model {
    /// First block and length of each data run.
    data: BTreeMap<u64, u64>,
    /// Metadata blocks and their text.
    meta: BTreeMap<u64, u8>,
}

impl Model {
    fn check(&self, kit: &Kit, seed: u64) {
        let used = audit(&*kit.disk);
        let data: BTreeSet<u64> = self.data.iter().flat_map(|(s, n)| *s..s + n).collect();
        let sb = kit.sb();
        let mut meta: BTreeSet<u64> = self.meta.keys().copied().collect();
        meta.insert(sb.root_ino);
        meta.extend(sb.orphan_ino..sb.orphan_ino + u64::from(sb.slots));
        assert_eq!(used.data, data, "seed {seed}");
        assert_eq!(used.meta, meta, "seed {seed}");
        for (block, text) in &self.meta {
            let found = kit.vol.run(|tx| Ok(tx.read(xattr(*block))?.0[100])).expect("metadata reads");
            assert_eq!(found, *text, "seed {seed}");
        }
    }

    fn take(&mut self, start: u64, len: u64, seed: u64) {
        let before = self.data.range(..start + len).next_back().map_or(0, |(s, n)| s + n);
        assert!(before <= start, "seed {seed}: blocks {start}+{len} allocated twice");
        self.data.insert(start, len);
    }
}

fn one_op(kit: &Kit, m: &mut Model, rng: &mut fastrand::Rng, seed: u64) {
    let pick = |rng: &mut fastrand::Rng, n: usize| rng.usize(0..n.max(1));
    match rng.u8(0..10) {
        0..=3 => {
            let want = if rng.u8(0..8) == 0 { rng.u64(1..40_000) } else { rng.u64(1..300) };
            let goal = m.data.iter().nth(pick(rng, m.data.len())).map(|(s, n)| s + n).filter(|_| rng.bool());
            let min = rng.u64(1..=want.min(4));
            match kit.vol.run(|tx| data(tx, goal, want, min)) {
                Ok((start, len)) => {
                    assert!((min..=want).contains(&len), "seed {seed}");
                    m.take(start, len, seed);
                }
                Err(FsError::NoSpace) => {}
                Err(e) => panic!("seed {seed}: {e}"),
            }
        }
        4..=6 => {
            let Some((start, len)) = m.data.iter().nth(pick(rng, m.data.len())).map(|(s, n)| (*s, *n)) else { return };
            let (from, n) = (rng.u64(0..len), rng.u64(1..=len));
            let n = n.min(len - from);
            kit.vol.run(|tx| free_data(tx, start + from, n)).expect("free");
            m.data.remove(&start);
            if from > 0 {
                m.data.insert(start, from);
            }
            if from + n < len {
                m.data.insert(start + from + n, len - from - n);
            }
        }
        7 | 8 => {
            let (near, text) = (kit.sb().root_ino + rng.u64(0..100_000), rng.u8(..));
            match make(kit, near, text) {
                Ok(block) => assert!(m.meta.insert(block, text).is_none(), "seed {seed}: metadata allocated twice"),
                Err(FsError::NoSpace) => {}
                Err(e) => panic!("seed {seed}: {e}"),
            }
        }
        _ => {
            let Some(block) = m.meta.keys().nth(pick(rng, m.meta.len())).copied() else { return };
            drop_meta(kit, block).expect("free");
            m.meta.remove(&block);
        }
    }
}

fn random_run(seed: u64, bytes: u64, ops: usize) {
    let mut rng = fastrand::Rng::with_seed(seed);
    let (mut kit, mut m) = (kit_of(bytes, 2), Model::default());
    refresh_hints(&kit.vol);
    for _ in 0..ops {
        one_op(&kit, &mut m, &mut rng, seed);
        match rng.u8(0..200) {
            0 => kit.vol.checkpoint().expect("checkpoint"),
            1 => kit.vol.sync_all().expect("sync"),
            2 => {
                kit = kit.remount();
                m.check(&kit, seed);
            }
            3 => {
                // A sync makes all changes so far durable, so all must exist after the crash.
                kit.vol.sync_all().expect("sync");
                kit = kit.crash();
                m.check(&kit, seed);
            }
            _ => {}
        }
    }
    kit = kit.remount();
    m.check(&kit, seed);
}

#[test]
fn random_operations_keep_bits_counters_and_owners_straight() {
    for seed in 0..6 {
        random_run(seed, 128 << 20, 1500);
    }
    random_run(100, 1 << 30, 2000);
}

#[test]
fn threads_of_one_host_share_a_nearly_full_volume() {
    let kit = kit_of(72 << 20, 1);
    let models: Vec<Model> = std::thread::scope(|s| {
        let kit = &kit;
        let work = move |seed: u64| {
            let (mut rng, mut m) = (fastrand::Rng::with_seed(seed), Model::default());
            for n in 0..1500 {
                one_op(kit, &mut m, &mut rng, seed);
                if n % 100 == seed {
                    kit.vol.checkpoint().expect("checkpoint");
                }
            }
            m
        };
        let all: Vec<_> = (0..4).map(|seed| s.spawn(move || work(seed))).collect();
        all.into_iter().map(|t| t.join().expect("thread")).collect()
    });
    let mut sum = Model::default();
    for m in models {
        m.data.iter().for_each(|(start, len)| sum.take(*start, *len, 0));
        m.meta.iter().for_each(|(block, text)| assert!(sum.meta.insert(*block, *text).is_none(), "metadata allocated twice"));
    }
    kit.vol.checkpoint().expect("checkpoint");
    sum.check(&kit, 0);
}

#[test]
fn a_full_volume_returns_enospc_and_all_its_blocks_can_be_freed() {
    let kit = kit_of(64 << 20, 1);
    let before = kit.vol.run(totals).unwrap();
    let runs = take_everything(&kit, 1000);
    // Metadata can still use its reserve.
    let meta: Vec<_> = (0..100).map(|i| make(&kit, kit.sb().root_ino, i).unwrap()).collect();
    for (start, len) in &runs {
        kit.vol.run(|tx| free_data(tx, *start, *len)).unwrap();
    }
    for block in meta {
        drop_meta(&kit, block).unwrap();
    }
    assert_eq!(kit.vol.run(totals).unwrap().0, before.0);
    // No freed block is usable yet. The next allocation must first make the transactions durable.
    let (_, len) = kit.vol.run(|tx| data(tx, None, 1000, 1000)).unwrap();
    assert_eq!(len, 1000);
    let kit = kit.remount();
    assert_eq!(audit(&*kit.disk).data.len(), 1000);
}

/// Returns the free blocks, and the free metadata blocks, of all groups.
fn totals(tx: &mut Tx<'_>) -> Step<(u64, u64)> {
    let mut sum = (0, 0);
    for ag in 0..tx.sb.ag_count {
        let g = Group::load(tx, ag)?;
        sum = (sum.0 + g.h.free, sum.1 + g.h.free_meta);
    }
    Ok(sum)
}

#[test]
fn freed_blocks_wait_for_their_transaction() {
    let kit = kit();
    let (start, len) = kit.vol.run(|tx| data(tx, None, 100, 100)).unwrap();
    kit.vol.run(|tx| free_data(tx, start, len)).unwrap();
    let (again, _) = kit.vol.run(|tx| data(tx, Some(start), 100, 100)).unwrap();
    assert!(again >= start + len || again + 100 <= start, "not before the freeing transaction is durable");
    kit.vol.sync_all().unwrap();
    kit.vol.reclaim(None).unwrap();
    assert_eq!(kit.vol.run(|tx| data(tx, Some(start), 100, 100)).unwrap().0, start);
}

#[test]
fn blocks_freed_by_the_same_transaction_are_not_reused_in_it() {
    let kit = kit();
    let (start, len) = kit.vol.run(|tx| data(tx, None, 64, 64)).unwrap();
    let again = kit
        .vol
        .run(|tx| {
            free_data(tx, start, len)?;
            data(tx, Some(start), 64, 64)
        })
        .unwrap();
    assert_ne!(again.0, start);
}

#[test]
fn a_double_free_is_reported_and_changes_nothing() {
    let kit = kit();
    let (start, len) = kit.vol.run(|tx| data(tx, None, 64, 64)).unwrap();
    kit.vol.run(|tx| free_data(tx, start, 10)).unwrap();
    for (s, n) in [(start, 1), (start + 5, 10), (kit.sb().root_ino, 1), (1, 1), (u64::MAX - 1, 5), (start + len, 1), (start, u64::MAX)] {
        let e = kit.vol.run(|tx| free_data(tx, s, n)).unwrap_err();
        assert!(matches!(e, FsError::Corrupt(_)), "{s}+{n}: {e}");
    }
    std::assert_matches!(kit.vol.run(|tx| free_meta(tx, start + 20)).unwrap_err(), FsError::Invalid(_));
    let kit = kit.remount();
    assert_eq!(audit(&*kit.disk).data.len(), 54);
}

#[test]
fn versions_of_a_reused_metadata_address_only_grow() {
    let kit = kit();
    let mut last = 0;
    let block = make(&kit, 0, 1).unwrap();
    for round in 0..5 {
        for _ in 0..3 {
            kit.vol.run(|tx| tx.change(xattr(block)).map(|b| b.0[101] += 1)).unwrap();
        }
        kit.vol.checkpoint().unwrap();
        let now = version_at_home(&kit, block);
        assert!(now > last, "{now} after {last}");
        last = now;
        drop_meta(&kit, block).unwrap();
        kit.vol.checkpoint().unwrap();
        assert_eq!(make(&kit, block, round).unwrap(), block, "the first free block");
    }
}

#[test]
fn a_guests_forged_block_does_not_survive_as_metadata() {
    let kit = kit_of(64 << 20, 1);
    // A guest fills all data blocks of the volume with forged metadata blocks with a very high version, then frees
    // them.
    let runs = take_everything(&kit, 1 << 20);
    let forge = || {
        for block in runs.iter().flat_map(|(start, len)| *start..start + len) {
            let mut b = Block::zeroed();
            b.0[100] = 66;
            let stamp = luna_format::Stamp { kind: Kind::Xattr, volume: VOLUME, block, owner: 5, version: 1 << 40, writer: 0, epoch: 0 };
            luna_format::seal(&mut b, &stamp);
            kit.disk.write_at(&b.0, block * BLOCK_U64, Durability::Plain).unwrap();
        }
    };
    forge();
    for (start, len) in &runs {
        kit.vol.run(|tx| free_data(tx, *start, *len)).unwrap();
    }
    kit.vol.checkpoint().unwrap();
    // Write them again: a discard need not clear the blocks.
    forge();
    let blocks: Vec<_> = (0..2000).map(|_| make(&kit, kit.sb().root_ino, 7).unwrap()).collect();
    assert!(blocks.iter().any(|b| runs.iter().any(|(s, n)| (*s..s + n).contains(b))), "a data segment became metadata");
    kit.vol.sync_all().unwrap();
    let kit = kit.crash();
    for b in blocks {
        assert_eq!(kit.vol.run(|tx| Ok(tx.read(xattr(b))?.0[100])).unwrap(), 7, "block {b}");
    }
}

#[test]
fn large_requests_get_long_runs_and_few_restarts() {
    let kit = kit_of(40 << 30, 4);
    let begin = std::time::Instant::now();
    let (mut left, mut goal, mut calls) = ((30u64 << 30) / 4096, None, 0);
    while left > 0 {
        let (start, len) = kit.vol.run(|tx| data(tx, goal, left, 1)).unwrap();
        (left, goal, calls) = (left - len, Some(start + len), calls + 1);
    }
    assert!(calls <= 33, "{calls} runs");
    assert!(begin.elapsed().as_secs() < 5, "{:?}", begin.elapsed());
    kit.remount();
}

#[test]
fn two_hosts_start_in_different_groups() {
    let kit = kit_of(8 << 30, 4);
    let first = kit.vol.run(|tx| data(tx, None, 10, 10)).unwrap().0;
    kit.vol.checkpoint().unwrap();
    let other = mount(kit.disk.clone(), 2, 1);
    let second = other.vol.run(|tx| data(tx, None, 10, 10)).unwrap().0;
    assert_ne!(kit.sb().ag_of(first), kit.sb().ag_of(second));
}

#[test]
fn a_lost_group_is_left_to_its_new_owner() {
    let kit = kit_of(8 << 30, 4);
    let first = kit.vol.run(|tx| data(tx, None, 10, 10)).unwrap().0;
    let home = kit.sb().ag_of(first).unwrap();
    kit.vol.write_back(&lock_names::group(home)).unwrap();
    kit.vol.invalidate_lock(&lock_names::group(home));
    let second = kit.vol.run(|tx| data(tx, Some(first + 10), 10, 10)).unwrap().0;
    assert_ne!(kit.sb().ag_of(second), Some(home));
    refresh_hints(&kit.vol);
    let third = kit.vol.run(|tx| data(tx, Some(first + 10), 10, 10)).unwrap().0;
    assert_eq!(third, first + 10, "after a survey the group is searched again");
}

#[test]
fn statfs_adds_up() {
    let kit = kit();
    refresh_hints(&kit.vol);
    let before = statfs(&kit.vol);
    assert!(before.free > 200_000 && before.free <= before.blocks, "{before:?}");
    kit.vol.run(|tx| data(tx, None, 1000, 1000)).unwrap();
    make(&kit, 0, 1).unwrap();
    let after = statfs(&kit.vol);
    assert_eq!((after.blocks, after.free), (before.blocks, before.free - 1001));
    let kit = kit.remount();
    refresh_hints(&kit.vol);
    assert_eq!(statfs(&kit.vol), after);
}

#[test]
fn damaged_groups_are_errors_not_panics() {
    for seed in 0..200 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut kit = kit_of(64 << 20, 1);
        let (start, len) = kit.vol.run(|tx| data(tx, None, 700, 700)).unwrap();
        let block = make(&kit, 0, 1).unwrap();
        kit = kit.remount();
        let (group, _) = kit.sb().ag_region(kit.sb().ag_of(start).unwrap());
        // A block with wrong content and a valid checksum.
        let victim = group + rng.u64(0..2);
        let kind = if victim == group { Kind::AgHeader } else { Kind::AgBitmap };
        let mut b = Block::zeroed();
        kit.disk.read_at(&mut b.0, victim * BLOCK_U64).unwrap();
        let owner = b.header().owner;
        for _ in 0..rng.usize(1..20) {
            let at = if victim == group { rng.usize(HEADER_BYTES..400) } else { rng.usize(HEADER_BYTES..4096) };
            b.0[at] = rng.u8(..);
        }
        let stamp = luna_format::Stamp { kind, volume: VOLUME, block: victim, owner, version: 9, writer: 0, epoch: 0 };
        luna_format::seal(&mut b, &stamp);
        kit.disk.write_at(&b.0, victim * BLOCK_U64, Durability::Plain).unwrap();
        let _ = kit.vol.run(|tx| free_data(tx, start, len));
        let _ = kit.vol.run(|tx| data(tx, Some(start + len), 5000, 1));
        let _ = drop_meta(&kit, block);
        let _ = make(&kit, block, 3);
    }
}

/// Allocates all blocks of a group except `metas` metadata blocks.
fn fill(kit: &Kit, ag: u64, metas: u64) {
    let more = |tx: &mut Tx<'_>| {
        let mut g = Group::load(tx, ag)?;
        g.init_bitmaps(tx)?;
        let view = search::DataView::new(tx, &g, Scope::All)?;
        let search::FreeRun { start: rel, len } = search::find_data(tx, &g, &view, 0, u64::MAX)?;
        if len > 0 {
            g.allocate_data(tx, rel, len)?;
        } else if g.h.free > metas
            && let Some(rel) = search::meta_in(tx, &mut g, 0, 0)?
        {
            g.allocate_meta(tx, rel)?;
        }
        Ok(g.h.free > metas)
    };
    while kit.vol.run(more).unwrap() {}
}

/// Frees every second block of a full group, `n` blocks in total. So there is much space, but no run.
fn thin_out(kit: &Kit, ag: u64, n: u64) {
    let start = kit.sb().ag_region(ag).0 + SEGMENT_BLOCKS;
    kit.vol.run(|tx| (0..n).try_for_each(|i| free_data(tx, start + 2 * i, 1))).unwrap();
    kit.vol.checkpoint().unwrap();
}

/// The reserve for metadata in a group of 1 GiB.
const RESERVE_SEGMENTS: u64 = 52;

/// Frees `n` data segments of a full group, from segment `first` on. (While the group has few free metadata blocks, one
/// of these segments is kept for metadata.)
fn free_segments(kit: &Kit, ag: u64, first: u64, n: u64) {
    let start = kit.sb().ag_region(ag).0 + first * SEGMENT_BLOCKS;
    kit.vol.run(|tx| free_data(tx, start, n * SEGMENT_BLOCKS)).unwrap();
    kit.vol.checkpoint().unwrap();
}

/// Releases group `ag` on this host and runs `work` on another host.
fn on_other_host(kit: &Kit, slot: u16, ag: u64, work: impl FnOnce(&Kit)) {
    kit.vol.write_back(&lock_names::group(ag)).unwrap();
    kit.vol.invalidate_lock(&lock_names::group(ag));
    kit.vol.downgrade_space_lock(Mode::Pw, Mode::Cw).unwrap();
    let other = mount(kit.disk.clone(), slot, 1);
    work(&other);
    other.vol.checkpoint().unwrap();
}

/// Returns the group of the block that `f` allocates, and the number of restarts.
fn restarts(kit: &Kit, f: impl FnOnce() -> BlockNo) -> (u64, u64) {
    let count = || kit.vol.restarts.load(std::sync::atomic::Ordering::Relaxed);
    let before = count();
    let block = f();
    (kit.sb().ag_of(block).unwrap(), count() - before)
}

/// Each search in a group that the operation has not locked causes a restart. So the restarts count the searched
/// groups.
#[test]
fn full_groups_are_skipped() {
    let kit = kit_of(16 << 30, 4);
    let last = kit.sb().ag_count - 1;
    assert!(last >= 14);
    for ag in 0..last {
        fill(&kit, ag, 0);
        thin_out(&kit, ag, 2500);
    }
    let root = kit.sb().root_ino;
    let meta = |kit: &Kit| restarts(kit, || make(kit, root, 1).unwrap());
    let run = |kit: &Kit| restarts(kit, || kit.vol.run(|tx| data(tx, None, 2048, 1)).unwrap().0);
    let (group, n) = meta(&kit);
    assert!(group == last && n <= 5, "{group} {n}: group, inode, header, bitmaps, zeroes");
    let (group, n) = meta(&kit);
    assert!(group == last && n <= 2, "{group} {n}: group, inode");
    // The first allocations search some groups each. Repeat until all are known.
    while run(&kit).0 != last {}
    let (group, n) = run(&kit);
    assert!(group == last && n <= 1, "{group} {n}: group");

    // After a mount, the headers show which groups have space for metadata.
    let kit = kit.remount();
    refresh_hints(&kit.vol);
    let (group, n) = meta(&kit);
    assert!(group == last && n <= 5, "{group} {n}");
    // Groups that were searched are not searched again if they have not changed, even after their locks were lost.
    while run(&kit).0 != last {}
    kit.vol.checkpoint().unwrap();
    (0..=last).for_each(|ag| kit.vol.invalidate_lock(&lock_names::group(ag)));
    refresh_hints(&kit.vol);
    let (group, n) = run(&kit);
    assert!(group == last && n <= 3, "{group} {n}: group, header, bitmaps");
}

#[test]
fn space_that_this_host_frees_is_found_again() {
    let kit = kit_of(8 << 30, 4);
    let (last, root) = (kit.sb().ag_count - 1, kit.sb().root_ino);
    for ag in 0..last {
        fill(&kit, ag, 0);
        thin_out(&kit, ag, 2500);
    }
    let group = |block: BlockNo| kit.sb().ag_of(block).unwrap();
    let run = || kit.vol.run(|tx| data(tx, None, 2048, 1)).unwrap();
    assert_eq!(group(make(&kit, root, 1).unwrap()), last);
    while group(run().0) != last {}
    free_segments(&kit, 3, 300, RESERVE_SEGMENTS + 9);
    let (found, len) = run();
    assert_eq!((group(found), len), (3, 2048));
    assert_eq!(group(make(&kit, root, 1).unwrap()), 3);

    // A segment cannot be used while it is being zeroed.
    fill(&kit, 3, 0);
    free_segments(&kit, 3, 500, 1);
    let start = kit.sb().ag_region(3).0 + 500 * SEGMENT_BLOCKS;
    let zeroing = crate::metadata::cache::PendingFree { len: SEGMENT_BLOCKS, sequence: u64::MAX, discarding: false };
    super::add_pending_free(&mut kit.vol.meta.lock(), &kit.sb(), start, zeroing);
    assert_eq!(group(make(&kit, root, 1).unwrap()), last);
    remove_pending_free(&mut kit.vol.meta.lock(), &kit.sb(), start);
    assert_eq!(group(make(&kit, root, 1).unwrap()), 3);
}

/// A host writes its metadata back at any time, also when a thin LUN is full.
#[test]
fn a_group_gets_space_for_its_first_metadata_before_it_is_used() {
    let (kit, watch) = kit_watched(8 << 30, 4);
    kit.vol.enable_provisioning();
    let zeroed = || {
        watch.take();
        kit.vol.run(|tx| Group::load(tx, 3)?.init_bitmaps(tx)).unwrap();
        watch.take().into_iter().filter(|r| matches!(r, Request::Zeroes(..))).collect::<Vec<_>>()
    };
    let start = kit.sb().ag_region(3).0 + 1;
    assert_eq!(zeroed(), [Request::Zeroes(start * BLOCK_U64, (SEGMENT_BLOCKS - 1) * BLOCK_U64)]);
    assert_eq!(zeroed(), []);
    kit.vol.checkpoint().unwrap();
    audit(&*kit.disk);
}

/// On a full LUN, metadata goes to all groups that have a free block for it, and then nowhere.
#[test]
fn a_full_lun_has_metadata_blocks_in_other_groups() {
    let Kit { disk, vol, incarnation } = kit_of(8 << 30, 4);
    vol.journal.close().unwrap();
    let thin = ThinDisk::new(disk.clone());
    let kit = mount_through(thin.clone(), disk, 0, incarnation + 1);
    kit.vol.enable_provisioning();
    refresh_hints(&kit.vol);
    for ag in [2, 3] {
        kit.vol.run(|tx| Group::load(tx, ag)?.init_bitmaps(tx)).unwrap();
    }
    thin.is_full.store(true, Ordering::SeqCst);
    let (root, mut groups) = (kit.sb().root_ino, BTreeMap::new());
    let end = loop {
        match make(&kit, root, 1) {
            Ok(block) => _ = groups.insert(kit.sb().ag_of(block), block),
            Err(e) => break e,
        }
    };
    assert!(end.is_lun_full(), "{end}");
    assert!(groups.keys().eq(&[Some(0), Some(2), Some(3)]), "{groups:?}");
    // as in `rm file; mkdir dir`: the blocks are not usable yet
    groups.values().for_each(|block| drop_meta(&kit, *block).unwrap());
    let runs = kit.vol.runs.load(Ordering::Relaxed);
    groups.values().for_each(|_| _ = make(&kit, root, 1).unwrap());
    assert!(kit.vol.runs.load(Ordering::Relaxed) < runs + 50);
    assert!(make(&kit, root, 1).is_err_and(|e| e.is_lun_full()));
    let run = kit.vol.run(|tx| data(tx, None, 10, 1)).unwrap();
    assert!(groups.contains_key(&kit.sb().ag_of(run.0)), "data in a group without bitmaps");
    thin.is_full.store(false, Ordering::SeqCst);
    make(&kit, root, 1).unwrap();
    kit.vol.checkpoint().unwrap();
    audit(&*kit.disk);
}

/// Allocates all data blocks of the volume, in runs of up to `want` blocks.
fn take_everything(kit: &Kit, want: u64) -> Vec<(BlockNo, u64)> {
    let mut runs = Vec::new();
    loop {
        match kit.vol.run(|tx| data(tx, None, want, 1)) {
            Ok(run) => runs.push(run),
            Err(FsError::NoSpace) => return runs,
            Err(e) => panic!("{e}"),
        }
    }
}

/// The last group was short. It may have been full, in use, or never used.
#[test]
fn a_grown_volume_allocates_all_new_blocks() {
    let take = |kit: &Kit| take_everything(kit, 1 << 20).iter().map(|(_, len)| len).sum::<u64>();
    for (bytes, is_full) in [((5 << 30) + (300 << 20), true), ((5 << 30) + (300 << 20), false), (4 << 30, true)] {
        let (kit, old) = kit_on_a_longer_lun(bytes, 12 << 30);
        let before = if is_full { take(&kit) } else { 0 };
        let new = luna_format::geometry::grown(&old, 12 << 30).expect("gains");
        let known = Superblock { ag_count: old.ag_count, ..new };
        kit.vol.use_grown_layout(&known);
        if !is_full {
            // If growing stops here, the volume must be valid.
            luna_label::copies::publish(&*kit.disk, &known).unwrap();
            let mut bad = Vec::new();
            let mut hear =
                |f: luna_fsck::check::Finding| bad.extend((f.severity != luna_fsck::check::Severity::Note).then(|| f.to_string()));
            luna_fsck::check::run(&*kit.disk, &luna_fsck::check::CheckOptions::default(), &mut hear).unwrap();
            assert!(bad.is_empty(), "{bad:?}");
        }
        kit.vol.run(|tx| extend(tx, old.ag_count - 1)).unwrap();
        kit.vol.checkpoint().unwrap();
        luna_label::groups::add_groups(&*kit.disk, VOLUME, &new, old.ag_count..new.ag_count).unwrap();
        luna_label::copies::publish(&*kit.disk, &new).unwrap();
        kit.vol.use_grown_layout(&new);
        let taken = before + take(&kit);
        let most = new.space_end() - new.ag_start;
        assert!(taken > most * 98 / 100, "{taken} of {most} blocks");
        kit.vol.checkpoint().unwrap();
        assert_eq!(audit(&*kit.disk).data.len() as u64, taken);
        let again = kit.remount();
        assert_eq!(again.sb().ag_count, new.ag_count);
    }
}

#[test]
fn enospc_is_returned_only_when_every_group_is_full() {
    let kit = kit_of(8 << 30, 4);
    let (count, root) = (kit.sb().ag_count, kit.sb().root_ino);
    (0..count).for_each(|ag| fill(&kit, ag, 0));
    kit.vol.checkpoint().unwrap();
    let no_space = || {
        let run = kit.vol.run(|tx| data(tx, None, 10, 1));
        matches!(make(&kit, root, 1), Err(FsError::NoSpace)) && matches!(run, Err(FsError::NoSpace))
    };
    assert!(no_space());
    // This host has no hint that another host has freed blocks.
    on_other_host(&kit, 1, 5, |other| free_segments(other, 5, 500, 1));
    assert_eq!(kit.sb().ag_of(make(&kit, root, 1).unwrap()), Some(5));
    fill(&kit, 5, 0);
    kit.vol.checkpoint().unwrap();
    assert!(no_space());
    on_other_host(&kit, 2, 4, |other| free_segments(other, 4, 500, 2));
    assert_eq!(kit.sb().ag_of(kit.vol.run(|tx| data(tx, None, 10, 1)).unwrap().0), Some(4));
}

#[test]
fn space_that_another_host_freed_is_found_again() {
    let kit = kit_of(8 << 30, 4);
    (0..kit.sb().ag_count).for_each(|ag| fill(&kit, ag, 0));
    thin_out(&kit, 1, 2500);
    thin_out(&kit, 2, 2500);
    let run = || kit.vol.run(|tx| data(tx, None, 2048, 1)).map(|(start, len)| (kit.sb().ag_of(start).unwrap(), len)).unwrap();
    assert_eq!(run(), (1, 1));
    // This host reads the header again when it gets the lock back.
    on_other_host(&kit, 1, 2, |other| free_segments(other, 2, 300, RESERVE_SEGMENTS + 20));
    assert_eq!(run(), (1, 1), "this host does not know yet");
    kit.vol.run(|tx| Group::load(tx, 2).map(drop)).unwrap();
    assert_eq!(run(), (2, 2048));
    // A survey also finds the space, without the lock.
    assert_eq!(run(), (2, 2048));
    fill(&kit, 2, 0);
    assert_eq!(run(), (1, 1));
    on_other_host(&kit, 2, 2, |other| free_segments(other, 2, 500, RESERVE_SEGMENTS + 20));
    refresh_hints(&kit.vol);
    assert_eq!(run(), (2, 2048));
}

#[test]
fn a_search_of_a_failed_operation_leaves_no_hint() {
    let kit = kit_of(8 << 30, 4);
    fill(&kit, 0, crate::metadata::reserve::MetaUse::Growth.blocks_to_leave() + 2);
    thin_out(&kit, 0, 10);
    let root = kit.sb().root_ino;
    let cut_off = kit.vol.run(|tx| {
        let groups = (0..3).map(|_| Ok(tx.sb.ag_of(meta_block(tx, root)?.0))).collect::<Step<Vec<_>>>()?;
        assert_eq!(groups, [Some(0), Some(0), Some(1)]);
        Err::<(), _>(FsError::WouldBlock.into())
    });
    std::assert_matches!(cut_off, Err(FsError::WouldBlock));
    for group in [0, 0, 1] {
        assert_eq!(kit.sb().ag_of(make(&kit, root, 1).unwrap()), Some(group));
    }
}

/// There are more groups than headers that fit into the cache. The test evicts blocks all the time, as the write-back
/// thread does.
#[test]
fn a_full_volume_returns_enospc_after_one_search_of_each_group() {
    const GROUPS: u64 = 8200;
    let kit = kit_of_small_groups(GROUPS);
    refresh_hints(&kit.vol);
    let count = || kit.vol.restarts.load(std::sync::atomic::Ordering::Relaxed);
    let take = || {
        kit.vol.run(|tx| {
            assert!(count() < 20 * GROUPS, "the search does not end");
            tx.meta.evict(6144);
            data(tx, None, 1 << 20, 1)
        })
    };
    let mut runs = Vec::new();
    let end = loop {
        match take() {
            Ok(run) => runs.push(run),
            Err(e) => break e,
        }
        if runs.len().is_multiple_of(1000) {
            kit.vol.checkpoint().unwrap();
        }
    };
    assert!(matches!(end, FsError::NoSpace), "{end}");
    assert!(runs.len() as u64 >= GROUPS, "{}", runs.len());
    let before = count();
    std::assert_matches!(take(), Err(FsError::NoSpace));
    assert!(count() - before <= 1, "no host has freed blocks since");
    // Exactly one group has free blocks, and the allocator finds it.
    let (start, len) = runs[runs.len() - 3489];
    kit.vol.run(|tx| free_data(tx, start, len)).unwrap();
    assert_eq!(take().unwrap(), (start, len));
    std::assert_matches!(take(), Err(FsError::NoSpace));
    assert!(count() - before < 30, "{}", count() - before);
    // All blocks are free, but none is usable yet. The allocator must not search any group for them.
    for (start, len) in &runs {
        kit.vol.run(|tx| free_data(tx, *start, *len)).unwrap();
    }
    let before = count();
    let at_once = kit.vol.run_with(&mut Needs::new(), Wait::No, |tx| data(tx, None, 1 << 20, 1));
    std::assert_matches!(at_once, Ok(RunResult::WouldWait));
    assert!(take().is_ok());
    assert!(count() - before < 30, "{}", count() - before);
}

#[test]
fn an_idle_host_gets_the_free_space_without_reads() {
    let (idle, watch) = kit_watched(8 << 30, 4);
    let busy = mount(idle.disk.clone(), 1, 1);
    refresh_hints(&idle.vol);
    let tell = |from: &Kit| take_news(&from.vol).iter().map(|m| apply_news(&idle.vol, m)).count();
    let before = statfs(&idle.vol);
    watch.take();
    let (start, len) = busy.vol.run(|tx| data(tx, None, 5000, 5000)).unwrap();
    assert_eq!(tell(&busy), 0, "only changes that are written back are sent");
    busy.vol.checkpoint().unwrap();
    assert_eq!((tell(&busy), tell(&busy)), (1, 0), "each change is sent once");
    assert_eq!(statfs(&idle.vol).free, before.free - len);
    busy.vol.run(|tx| free_data(tx, start, len)).unwrap();
    busy.vol.checkpoint().unwrap();
    // The host ends without sending its last changes. Another host reads the headers and sends them.
    let other = mount(idle.disk.clone(), 2, 1);
    queue_all_news(&other.vol);
    assert_eq!(statfs(&idle.vol).free, before.free - len);
    assert_eq!(tell(&other), 1);
    assert_eq!(statfs(&idle.vol), before);
    assert_eq!((watch.take(), take_news(&idle.vol).len()), (Vec::new(), 0));
    apply_news(&idle.vol, &[0xff; 100]);
    assert_eq!(statfs(&idle.vol), before, "impossible counts are ignored");
}
