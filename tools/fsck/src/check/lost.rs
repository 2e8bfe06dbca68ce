//! Finds lost inodes: in use, but without a name and in no orphan directory. Searches the metadata blocks that were not reached.
//!
//! The blocks of a lost inode are claimed, so a lost file is one finding, not one per block. Invariant: searches only if all metadata was
//! readable. Otherwise the name may be in an unreadable directory.

use super::inodes::XattrRef;
use super::tree::{Bounds, Tally, Tree, items};
use super::{Check, Code, Place, Result};
use luna_format::ag::SegmentType;
use luna_format::inode::{BODY_AT, Inode, Layout, is_dir};
use luna_format::tree::Entry;
use luna_format::{Block, BlockNo, Expect, HEADER_BYTES, Ino, Kind, open};

/// Number of blocks to read per batch.
const BATCH: u64 = 512;

/// Searches all groups for lost inodes.
pub(super) fn find_inodes(c: &mut Check<'_>) -> Result<()> {
    for n in 0..c.space.groups.len() {
        let mut at = 0;
        while let Some((from, to)) = c.space.groups[n].unreached(at).filter(|_| !c.incomplete && c.space.groups[n].known) {
            let to = to.min(from + BATCH);
            at = to;
            let g = &c.space.groups[n];
            let meta = |rel: &u64| g.segment_of(*rel) == Some(SegmentType::Meta);
            let wanted: Vec<BlockNo> = (from..to).filter(meta).map(|rel| g.start + rel).collect();
            for (block, fetched) in wanted.iter().zip(c.reader.read_blocks(&wanted)?) {
                if let Ok(b) = fetched {
                    check_lost_inode(c, *block, &b)?;
                }
            }
        }
    }
    Ok(())
}

/// The inode in a block, if it is a valid inode in use.
fn inode_in_use(c: &Check<'_>, block: BlockNo, b: &Block) -> Option<Inode> {
    open(b, &Expect { kind: Kind::Inode, volume: c.id, block, owner: Some(block) }).ok()?;
    b.view::<Inode>(HEADER_BYTES).filter(|i| i.mode != 0)?;
    luna_format::inode::check(b).ok()
}

fn check_lost_inode(c: &mut Check<'_>, ino: Ino, b: &Block) -> Result<()> {
    let Some(i) = inode_in_use(c, ino, b) else { return Ok(()) };
    if c.space.is_seen_again(&c.sb, ino) {
        return Ok(());
    }
    let text = format!("expected a name, found none; mode {:#o}, {} links, {} bytes, owner {}", i.mode, i.nlink, i.size, i.uid);
    c.add_finding(Code::U07, Place::ino(ino), text);
    c.claim(ino, 1, SegmentType::Meta, &|_| Place::ino(ino));
    c.check_fields(ino, &i, b);
    c.check_quota(ino, &i);
    let tally = if is_dir(i.mode) { claim_directory(c, ino, &i, b)? } else { c.check_extents(ino, &i, b)? };
    c.check_block_count(ino, &i, tally);
    c.check_xattrs(XattrRef::of(ino, &i).as_slice())
}

/// Claims the tree nodes of a lost directory. The inodes in it are lost too, and are found separately.
fn claim_directory(c: &mut Check<'_>, ino: Ino, i: &Inode, b: &Block) -> Result<Tally> {
    if i.layout != Layout::DirTree as u8 {
        return Ok(Tally::default());
    }
    let root: Vec<Entry> = items::<Entry>(&b.0[BODY_AT..], i.count as usize).to_vec();
    let level = u16::from(i.depth).saturating_sub(1);
    c.walk_tree(Tree::names(ino), &root, level, Bounds::ALL, &mut |_, _, _, _| Ok(Tally::default()))
}
