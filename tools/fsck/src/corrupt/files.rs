//! Damage to inodes, their attributes and their extents.

use super::{InjectError, InjectResult, Injector, NamedInode};
use luna_format::BlockNo;
use luna_format::acl::{ACCESS, Acl};
use luna_format::inode::{BODY_AT, Extent, Layout, S_IFLNK, S_IFMT, S_IFREG};
use luna_format::tree::{ENTRIES_AT, Entry, LEAF_EXTENTS, NodeHeader};
use luna_format::xattr::{RECORDS_AT, USED_AT, XattrHead, entries};
use luna_format::{Block, HEADER_BYTES};

/// A file whose extents are in the inode.
fn file(w: &mut Injector) -> Option<NamedInode> {
    w.pick(|n| n.is_single_file(Layout::Extents))
}

/// The first leaf of a file whose extent tree has several.
fn leaf(w: &mut Injector) -> Result<Option<(NamedInode, BlockNo)>, InjectError> {
    let Some(n) = w.pick(|n| n.is_single_file(Layout::ExtentTree) && n.inode.count > 1) else { return Ok(None) };
    Ok(w.leaves(&w.read(n.ino)?, n.inode)?.first().map(|b| (n, *b)))
}

fn extent(b: &mut Block, at: usize, n: usize, change: impl FnOnce(&mut Extent)) {
    if let Some(e) = b.view_mut::<Extent>(at + n * size_of::<Extent>()) {
        change(e);
    }
}

/// Makes two extents of a file overlap.
pub(crate) fn overlap(w: &mut Injector) -> InjectResult {
    let Some((n, block)) = leaf(w)? else { return Ok(None) };
    w.edit(block, |b| {
        let first = b.view::<Extent>(ENTRIES_AT).map_or(0, |e| e.logical);
        extent(b, ENTRIES_AT, 1, |e| e.logical = first);
    })?;
    Ok(Some(format!("the second extent in block {block} of inode {}", n.ino)))
}

/// Moves an extent outside of the volume.
pub(crate) fn outside(w: &mut Injector) -> InjectResult {
    let Some(n) = file(w) else { return Ok(None) };
    w.edit(n.ino, |b| extent(b, BODY_AT, 0, |e| e.physical = 1 << 50))?;
    Ok(Some(format!("the address of the first extent of inode {}", n.ino)))
}

/// Sets the length of an extent to 0.
pub(crate) fn no_length(w: &mut Injector) -> InjectResult {
    let Some(n) = file(w) else { return Ok(None) };
    w.edit(n.ino, |b| extent(b, BODY_AT, 0, |e| e.len = 0))?;
    Ok(Some(format!("the length of the first extent of inode {}", n.ino)))
}

/// Sets an unknown flag of an extent.
pub(crate) fn extent_flags(w: &mut Injector) -> InjectResult {
    let Some(n) = file(w) else { return Ok(None) };
    w.edit(n.ino, |b| extent(b, BODY_AT, 0, |e| e.flags |= 8))?;
    Ok(Some(format!("the flags of the first extent of inode {}", n.ino)))
}

/// Moves an extent out of the bounds of its leaf.
pub(crate) fn bounds(w: &mut Injector) -> InjectResult {
    let Some((n, block)) = leaf(w)? else { return Ok(None) };
    w.edit(block, |b| {
        let last = b.view::<NodeHeader>(HEADER_BYTES).map_or(1, |h| (h.count as usize).min(LEAF_EXTENTS)).saturating_sub(1);
        extent(b, ENTRIES_AT, last, |e| e.logical = 1 << 30);
    })?;
    Ok(Some(format!("the place in the file of the last extent in block {block} of inode {}", n.ino)))
}

/// Sets a wrong level in a leaf.
pub(crate) fn level(w: &mut Injector) -> InjectResult {
    let Some((n, block)) = leaf(w)? else { return Ok(None) };
    w.edit(block, |b| {
        if let Some(h) = b.view_mut::<NodeHeader>(HEADER_BYTES) {
            h.level = 3;
        }
    })?;
    Ok(Some(format!("the level of block {block} of inode {}", n.ino)))
}

/// Puts the keys of a tree root out of order.
pub(crate) fn keys(w: &mut Injector) -> InjectResult {
    let Some(n) = w.pick(|n| n.is_single_file(Layout::ExtentTree) && n.inode.count > 2) else { return Ok(None) };
    w.edit(n.ino, |b| {
        if let Some(e) = b.view_mut::<Entry>(BODY_AT + 2 * size_of::<Entry>()) {
            e.key = 1;
        }
    })?;
    Ok(Some(format!("the third key of inode {}", n.ino)))
}

/// Lets two files use the same block.
pub(crate) fn shared(w: &mut Injector) -> InjectResult {
    let Some(n) = file(w) else { return Ok(None) };
    let Some(other) = w.pick(|x| x.is_single_file(Layout::Extents) && x.ino != n.ino) else { return Ok(None) };
    let of = w.read(other.ino)?.view::<Extent>(BODY_AT).copied();
    let Some(theirs) = of else { return Ok(None) };
    w.edit(n.ino, |b| extent(b, BODY_AT, 0, |e| e.physical = theirs.physical + u64::from(theirs.len) - u64::from(e.len.min(theirs.len))))?;
    Ok(Some(format!("inode {} leads to blocks of inode {}", n.ino, other.ino)))
}

/// Sets an unknown layout.
pub(crate) fn layout(w: &mut Injector) -> InjectResult {
    let Some(n) = file(w) else { return Ok(None) };
    w.edit_inode(n.ino, |i| i.layout = 77)?;
    Ok(Some(format!("the layout of inode {}", n.ino)))
}

/// Sets an unknown file type.
pub(crate) fn mode(w: &mut Injector) -> InjectResult {
    let Some(n) = file(w) else { return Ok(None) };
    w.edit_inode(n.ino, |i| i.mode |= S_IFMT)?;
    Ok(Some(format!("the type of inode {}", n.ino)))
}

/// Sets an unknown inode flag.
pub(crate) fn flags(w: &mut Injector) -> InjectResult {
    let Some(n) = file(w) else { return Ok(None) };
    w.edit_inode(n.ino, |i| i.flags |= 1 << 30)?;
    Ok(Some(format!("the flags of inode {}", n.ino)))
}

/// Makes the size of a symbolic link differ from the length of its target.
pub(crate) fn size(w: &mut Injector) -> InjectResult {
    let Some(n) = w.pick(|n| n.inode.mode & S_IFMT == S_IFLNK) else { return Ok(None) };
    w.edit_inode(n.ino, |i| i.size += 1)?;
    Ok(Some(format!("the size of symbolic link {}", n.ino)))
}

/// Increases the block count of a file.
pub(crate) fn blocks(w: &mut Injector) -> InjectResult {
    let Some(n) = w.pick(|n| n.inode.mode & S_IFMT == S_IFREG && n.inode.family == 0) else { return Ok(None) };
    w.edit_inode(n.ino, |i| i.blocks += 1)?;
    Ok(Some(format!("the number of blocks of inode {}", n.ino)))
}

/// Frees an inode that has a name.
pub(crate) fn freed(w: &mut Injector) -> InjectResult {
    let Some(n) = file(w) else { return Ok(None) };
    w.edit_inode(n.ino, |i| i.mode = 0)?;
    Ok(Some(format!("inode {} is freed", n.ino)))
}

/// Increases the link count of a file.
pub(crate) fn links(w: &mut Injector) -> InjectResult {
    let Some(n) = w.pick(|n| n.inode.mode & S_IFMT == S_IFREG) else { return Ok(None) };
    w.edit_inode(n.ino, |i| i.nlink += 1)?;
    Ok(Some(format!("the links of inode {}", n.ino)))
}

/// Sets the link count of a file with a name to 0.
pub(crate) fn no_links(w: &mut Injector) -> InjectResult {
    let Some(n) = file(w) else { return Ok(None) };
    w.edit_inode(n.ino, |i| i.nlink = 0)?;
    Ok(Some(format!("inode {} has no links", n.ino)))
}

/// Sets an impossible length in an attribute block.
pub(crate) fn attributes(w: &mut Injector) -> InjectResult {
    let Some(n) = w.pick(|n| n.inode.xattr_block != 0) else { return Ok(None) };
    w.edit(n.inode.xattr_block, |b| b.0[USED_AT] ^= 3)?;
    Ok(Some(format!("the bytes in use of the attributes of inode {}", n.ino)))
}

/// Adds an access ACL that disagrees with the permission bits.
pub(crate) fn invalid_acl(w: &mut Injector) -> InjectResult {
    let Some(n) = w.pick(|n| n.inode.xattr_block != 0) else { return Ok(None) };
    let mut record = Vec::new();
    luna_format::xattr::push(&mut record, ACCESS, &Acl::with_named_user(!n.inode.mode, 7, 0o7).encode());
    w.edit(n.inode.xattr_block, |b| {
        let used = b.view::<u64>(USED_AT).copied().unwrap_or(0) as usize;
        if let Some(free) = b.0.get_mut(RECORDS_AT + used..RECORDS_AT + used + record.len()) {
            free.copy_from_slice(&record);
        }
        b.0[USED_AT..RECORDS_AT].copy_from_slice(&((used + record.len()) as u64).to_le_bytes());
    })?;
    Ok(Some(format!("the ACL of inode {} disagrees with its mode", n.ino)))
}

/// Duplicates an attribute, if its block has room for that.
pub(crate) fn attribute_twice(w: &mut Injector) -> InjectResult {
    let Some(n) = w.pick(|n| n.inode.xattr_block != 0) else { return Ok(None) };
    let block = n.inode.xattr_block;
    let attributes = w.read(block)?;
    let used = attributes.view::<u64>(USED_AT).copied().unwrap_or(0) as usize;
    let first = attributes.view::<XattrHead>(RECORDS_AT).map_or(0, |h| h.len as usize);
    if RECORDS_AT + used + first > attributes.0.len() {
        return Ok(None);
    }
    w.edit(block, |b| {
        debug_assert!(entries(block, &b.0[RECORDS_AT..RECORDS_AT + used]).is_ok());
        b.0.copy_within(RECORDS_AT..RECORDS_AT + first, RECORDS_AT + used);
        b.0[USED_AT..RECORDS_AT].copy_from_slice(&((used + first) as u64).to_le_bytes());
    })?;
    Ok(Some(format!("the first attribute of inode {} exists twice", n.ino)))
}
