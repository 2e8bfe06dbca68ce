//! Decides which extents the generated files have.
//!
//! An image begins in long runs, its *home*. Each rewritten page moves to the next free location, as a copy-on-write does on a volume that
//! is not crowded, and no defragmentation moves it back.

use super::space::Space;
use super::tree::Trees;
use crate::Result;
use luna_format::ag::SEGMENT_BLOCKS;
use luna_format::inode::Extent;
use luna_format::tree::LEAF_EXTENTS;
use luna_format::{BLOCK_U64, BlockNo, Ino, dropped};
use std::ops::Range;

pub(super) const PAGE_BLOCKS: u64 = 4;
/// Each page adds up to two extents, so the leaves of the newest version are about two thirds full.
const REWRITTEN_PAGES_PER_LEAF: usize = 60;
const MAX_GAP_BLOCKS: u64 = 32;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rewrite {
    logical: u64,
    version: usize,
    physical: BlockNo,
}

fn part(extent: &Extent, blocks: Range<u64>) -> Extent {
    Extent {
        logical: blocks.start,
        physical: extent.physical + blocks.start - extent.logical,
        len: (blocks.end - blocks.start) as u32,
        ..*extent
    }
}

/// Fills an empty image and its snapshots. `counts` has the rewrites of each version. Returns the number of extents of the last one.
pub(super) fn write_image(space: &mut Space, versions: &[Ino], counts: &[u64], rng: &mut fastrand::Rng) -> Result<u64> {
    let mut trees = Trees::new(space, versions)?;
    let oldest = trees.versions[0].inode;
    let blocks = oldest.size / BLOCK_U64;
    let mut homes = Vec::new();
    while let Some(logical) = Some(homes.last().map_or(0, Extent::end)).filter(|logical| *logical < blocks) {
        let run = trees.space.allocate_data(blocks - logical)?;
        homes.push(Extent { logical, physical: run.start, len: (run.end - run.start).try_into()?, flags: 0 }.born(oldest.birth));
    }
    let rewrites = choose_rewrites(trees.space, blocks / PAGE_BLOCKS, counts, rng)?;
    let mut pages = rewrites.chunk_by(|a, b| a.logical == b.logical).peekable();
    let mut extents = 0;
    for mut home in homes {
        while home.len > 0 {
            let in_home = std::iter::from_fn(|| pages.next_if(|page| page[0].logical < home.end()));
            let in_leaf = in_home.take(REWRITTEN_PAGES_PER_LEAF).flatten().copied().collect::<Vec<_>>();
            let end = pages.peek().map_or(blocks, |page| page[0].logical).min(home.end());
            extents += write_leaf(&mut trees, part(&home, home.logical..end), &in_leaf)?;
            home = part(&home, end..home.end());
        }
    }
    trees.finish(blocks, rng)?;
    Ok(extents)
}

/// Allocates in the order of the writes, and returns them in the order of the image.
fn choose_rewrites(space: &mut Space, pages: u64, counts: &[u64], rng: &mut fastrand::Rng) -> Result<Vec<Rewrite>> {
    let mut rewrites = Vec::new();
    for (version, count) in counts.iter().enumerate() {
        // A second write between two snapshots is an overwrite.
        let mut is_owned = vec![false; pages as usize];
        for page in (0..*count).map(|_| rng.u64(..pages)).filter(|page| !std::mem::replace(&mut is_owned[*page as usize], true)) {
            rewrites.push(Rewrite { logical: page * PAGE_BLOCKS, version, physical: space.allocate_data(PAGE_BLOCKS)?.start });
        }
    }
    rewrites.sort_unstable();
    Ok(rewrites)
}

/// Writes all copies of the leaf that covers `home`. Returns the number of extents in the last one.
fn write_leaf(trees: &mut Trees<'_>, home: Extent, rewrites: &[Rewrite]) -> Result<u64> {
    let mut extents = vec![home];
    for version in 0..trees.versions.len() {
        let mut needs_copy = version == 0;
        for &Rewrite { logical, physical, .. } in rewrites.iter().filter(|rewrite| rewrite.version == version) {
            let new = Extent { logical, physical, len: PAGE_BLOCKS as u32, flags: 0 }.born(trees.versions[version].inode.birth);
            let index = extents.partition_point(|extent| extent.end() <= logical);
            let around = extents[index];
            let parts = [part(&around, around.logical..logical), new, part(&around, new.end()..around.end())];
            extents.splice(index..=index, parts.into_iter().filter(|extent| extent.len > 0));
            let old = part(&around, logical..new.end());
            match version {
                0 => trees.space.free_data(old.physical..old.physical + PAGE_BLOCKS)?,
                _ => trees.versions[version].deadlist.push(dropped::Entry::new(old.physical, old.len, old.birth(), false)),
            }
            needs_copy = true;
        }
        if needs_copy {
            trees.add_leaf(version, &extents)?;
        }
    }
    Ok(extents.len() as u64)
}

/// Gives an empty file all remaining data blocks, except for one short gap in each MiB.
pub(super) fn write_filler(space: &mut Space, ino: Ino, rng: &mut fastrand::Rng) -> Result {
    let mut trees = Trees::new(space, &[ino])?;
    let mut logical = 0;
    while trees.space.has_data_room() {
        let mut extents = Vec::new();
        while extents.len() < LEAF_EXTENTS && trees.space.has_data_room() {
            let run = trees.space.allocate_data(SEGMENT_BLOCKS)?;
            let gap = rng.u64(1..=MAX_GAP_BLOCKS).min(run.end - run.start - 1);
            let len = run.end - run.start - gap;
            trees.space.free_data(run.start + len..run.end)?;
            extents.push(Extent { logical, physical: run.start, len: len.try_into()?, flags: 0 });
            logical += len;
        }
        trees.add_leaf(0, &extents)?;
    }
    trees.finish(logical, rng)
}
