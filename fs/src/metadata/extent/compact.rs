//! Shrinks the extent tree of an image.
//!
//! A block that defragmentation moves home keeps an extent of its own, because its birth generation differs from that of its neighbors.
//! Once both have the same owner, that difference never matters again: deleting a snapshot joins the generations of two owners, and
//! nothing divides them.
//!
//! Invariant: no data block changes its location or its owner, so I/O in flight and cached extents stay valid.

use super::{edit, tree};
use crate::error::Step;
use crate::metadata::inode;
use crate::metadata::transaction::Tx;
use luna_format::Ino;
use luna_format::inode::{Extent, FLAG_REAPING, FLAG_SNAPSHOT, Inode, STAGED};
use luna_format::tree::LEAF_EXTENTS;

/// A merged leaf keeps room, so that the next writes do not split it again.
const MAX_MERGED_EXTENTS: usize = LEAF_EXTENTS * 3 / 4;

/// What may be merged in one image.
pub(crate) struct Compaction {
    pub(crate) ino: Ino,
    /// Its fields when the ancestors were read.
    pub(crate) image: Inode,
    /// The `own_from` of its nearest ancestors, in descending order. Older blocks are left alone.
    pub(crate) ancestors: Vec<u32>,
    /// Whether a leaf that a snapshot shares may be copied. That costs space until the snapshot is deleted.
    pub(crate) may_unshare: bool,
}

impl Compaction {
    /// Whether the image has had no snapshot or rollback since its ancestors were read.
    pub(crate) fn is_current(&self, image: &Inode) -> bool {
        image.generation == self.image.generation && image.birth == self.image.birth
    }

    /// The `own_from` of the version that owns a block, if that is known.
    fn owner(&self, image: &Inode, birth: u32) -> Option<u32> {
        if birth >= image.own_from {
            return Some(image.own_from);
        }
        self.ancestors.get(self.ancestors.partition_point(|own_from| *own_from > birth)).copied().filter(|_| self.is_current(image))
    }

    fn merged(&self, image: &Inode, mut extents: Vec<Extent>) -> Vec<Extent> {
        extents.dedup_by(|next, extent| {
            let birth = extent.birth().max(next.birth());
            let oldest = extent.birth().min(next.birth());
            let joins = edit::joins(&extent.born(birth), &next.born(birth)) && oldest >= self.owner(image, birth).unwrap_or(birth);
            if joins {
                *extent = Extent { len: extent.len + next.len, ..extent.born(birth) };
            }
            joins
        });
        extents
    }

    /// Compacts the leaf of block `logical`, and lets it absorb the next one if both are small. Returns where to continue. Needs EX only
    /// if there is something to do.
    pub(crate) fn step(&self, tx: &mut Tx<'_>, logical: u64) -> Step<Option<u64>> {
        tx.is_optional = true;
        let ino = self.ino;
        let image = inode::get(tx, ino)?;
        if image.generation != self.image.generation || !image.has_extents() || image.flags & (FLAG_SNAPSHOT | FLAG_REAPING) != 0 {
            return Ok(None);
        }
        let (extents, next) = tree::with_leaf(tx, ino, logical, |extents, _, next| (extents.to_vec(), next))?;
        let count = extents.len();
        let fewer = self.merged(&image, extents);
        let deserves_copy = self.may_unshare && 2 * fewer.len() <= count;
        if !deserves_copy && !tree::place_of_leaf(tx, ino, logical)?.is_owned {
            return Ok(next);
        }
        if let Some(sibling) = next.filter(|next| *next < STAGED) {
            let place = tree::place_of_leaf(tx, ino, sibling)?;
            let both = self.merged(&image, tree::with_leaf(tx, ino, sibling, |following, _, _| [&fewer, following].concat())?);
            // The range of a removed leaf goes to the one before it only if they have the same parent.
            if !place.is_first_child && (place.is_owned || self.may_unshare) && both.len() <= MAX_MERGED_EXTENTS {
                replace_leaf(tx, ino, sibling, Vec::new())?;
                return replace_leaf(tx, ino, logical, both).map(|()| Some(logical));
            }
        }
        if fewer.len() < count {
            replace_leaf(tx, ino, logical, fewer)?;
        }
        Ok(next)
    }
}

fn replace_leaf(tx: &mut Tx<'_>, ino: Ino, logical: u64, extents: Vec<Extent>) -> Step<()> {
    let mut leaf = tree::load(tx, ino, logical)?;
    leaf.extents = extents;
    tree::store(tx, leaf)
}
