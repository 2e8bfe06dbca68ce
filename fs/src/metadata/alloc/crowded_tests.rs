//! The cost of an allocation on a volume with many groups, whose free space is in short gaps.

use super::*;
use crate::testkit::{Kit, kit_of_small_groups};
use crate::volume::refresh_hints;

const GROUPS: u64 = 150;

type Allocate = fn(&mut Tx<'_>) -> Step<(BlockNo, u64)>;
const COPY_ON_WRITE: Allocate = |tx| first_fit(tx, 64, 64);
const ALLOCATING_WRITE: Allocate = |tx| data(tx, None, 64, 1);

/// A newly mounted volume. `gap_blocks` gives the length of the gaps in each group, or `None` to leave it empty.
fn shredded(gap_blocks: impl Fn(u64) -> Option<u64>) -> Kit {
    let kit = kit_of_small_groups(GROUPS);
    for (ag, gap) in (0..GROUPS).filter_map(|ag| Some((ag, gap_blocks(ag)?))) {
        let shred = |tx: &mut Tx<'_>| {
            let mut group = Group::load(tx, ag)?;
            group.init_bitmaps(tx)?;
            (ag::SEGMENT_BLOCKS..group.h.blocks).step_by(gap as usize + 1).try_for_each(|rel| group.allocate_data(tx, rel, 1))
        };
        kit.vol.run(shred).expect("allocate");
    }
    let kit = kit.remount();
    refresh_hints(&kit.vol);
    kit
}

#[test]
fn a_long_write_neither_scans_the_volume_nor_keeps_reading_new_groups() {
    for allocate in [COPY_ON_WRITE, ALLOCATING_WRITE] {
        let kit = shredded(|_| Some(16));
        let blocks: u64 = (0..100).map(|_| kit.vol.run(allocate).expect("allocate")).map(|(_, len)| len).sum();
        let mut meta = kit.vol.meta.lock();
        let groups_read = (0..GROUPS).filter(|ag| is_cached(&mut meta, &kit.sb(), *ag)).count();
        let examined = meta.hints.examined.get();
        assert!(blocks > 1500 && groups_read <= 12 && examined < 100 * 100, "{blocks} blocks, {groups_read} groups, {examined} hints");
    }
}

#[test]
fn an_empty_segment_is_found_behind_any_number_of_shredded_groups() {
    for allocate in [COPY_ON_WRITE, ALLOCATING_WRITE] {
        let kit = shredded(|ag| (ag < GROUPS - 1).then_some(16));
        assert!((0..5).all(|_| matches!(kit.vol.run(allocate), Ok((_, 64)))));
    }
}

#[test]
fn the_search_for_long_gaps_resumes() {
    for (allocate, poor_groups) in [(COPY_ON_WRITE, 9), (ALLOCATING_WRITE, 5)] {
        let kit = shredded(|ag| Some(if ag < poor_groups { 2 } else { 64 }));
        let lengths: Vec<u64> = (0..700).map(|_| kit.vol.run(allocate).expect("allocate")).map(|(_, len)| len).collect();
        assert!(lengths[0] < 64 && lengths[600..] == [64; 100], "{lengths:?}");
    }
}
