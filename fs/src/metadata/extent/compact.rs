//! Shrinks the extent tree of an image after its snapshots have been deleted.
//!
//! A block that defragmentation moves home keeps an extent of its own, because its birth generation differs from that of its neighbors.
//! Among the blocks that an image owns, that difference never matters again: `own_from` can only fall, or rise above all of them.
//!
//! Invariant: no block changes its location or its owner, so I/O in flight and cached extents stay valid. Nothing is allocated.

use super::{edit, tree};
use crate::error::Step;
use crate::metadata::inode;
use crate::metadata::transaction::Tx;
use crate::metadata::version::Version;
use luna_format::Ino;
use luna_format::inode::{Extent, FLAG_REAPING, FLAG_SNAPSHOT, STAGED};
use luna_format::tree::LEAF_EXTENTS;

/// A merged leaf keeps room, so that the next writes do not split it again.
const MAX_MERGED_EXTENTS: usize = LEAF_EXTENTS * 3 / 4;

fn merged(version: Version, mut extents: Vec<Extent>) -> Vec<Extent> {
    extents.dedup_by(|next, extent| {
        let birth = extent.birth().max(next.birth());
        let joins = version.owns(extent.birth().min(next.birth())) && edit::joins(&extent.born(birth), &next.born(birth));
        if joins {
            *extent = Extent { len: extent.len + next.len, ..extent.born(birth) };
        }
        joins
    });
    extents
}

/// Compacts the leaf of block `logical`, and lets it absorb the next one if both are small. Returns where to continue. Needs EX only if
/// there is something to do.
pub(crate) fn compact(tx: &mut Tx<'_>, ino: Ino, logical: u64) -> Step<Option<u64>> {
    let fields = inode::get(tx, ino)?;
    if !fields.has_extents() || fields.flags & (FLAG_SNAPSHOT | FLAG_REAPING) != 0 {
        return Ok(None);
    }
    let version = Version::of(ino, &fields);
    let (extents, next) = tree::with_leaf(tx, ino, logical, |extents, _, next| (extents.to_vec(), next))?;
    if tree::position_if_owned(tx, ino, logical)?.is_none() {
        return Ok(next);
    }
    // The range of a removed leaf goes to the one before it only if they have the same parent.
    if let Some(sibling) = next.filter(|next| *next < STAGED)
        && tree::position_if_owned(tx, ino, sibling)?.is_some_and(|position| position > 0)
    {
        let both = merged(version, tree::with_leaf(tx, ino, sibling, |following, _, _| [&extents, following].concat())?);
        if both.len() <= MAX_MERGED_EXTENTS {
            replace_leaf(tx, ino, sibling, Vec::new())?;
            return replace_leaf(tx, ino, logical, both).map(|()| Some(logical));
        }
    }
    let count = extents.len();
    let fewer = merged(version, extents);
    if fewer.len() < count {
        replace_leaf(tx, ino, logical, fewer)?;
    }
    Ok(next)
}

fn replace_leaf(tx: &mut Tx<'_>, ino: Ino, logical: u64, extents: Vec<Extent>) -> Step<()> {
    let mut leaf = tree::load(tx, ino, logical)?;
    leaf.extents = extents;
    tree::store(tx, leaf)
}
