//! Damage to whole blocks, as bit errors and torn, lost or misdirected writes cause it.

use super::{InjectResult, Injector, NamedInode};
use luna_format::inode::{BODY_AT, Layout};
use luna_format::superblock::Superblock;
use luna_format::{Block, Kind, Stamp, seal};

fn victim(w: &mut Injector) -> Option<NamedInode> {
    w.pick(|n| n.is_single_file(Layout::Extents))
}

/// Flips one bit in the unused part of an inode.
pub(crate) fn torn(w: &mut Injector) -> InjectResult {
    let Some(n) = victim(w) else { return Ok(None) };
    let mut b = w.read(n.ino)?;
    let free = BODY_AT + 2000;
    let at = free + w.random_below((b.0.len() - free) as u64) as usize;
    b.0[at] ^= 1 << w.random_below(8);
    w.write(n.ino, &b)?;
    Ok(Some(format!("a bit of byte {at} of inode {}", n.ino)))
}

/// Overwrites an inode with zeroes.
pub(crate) fn wiped(w: &mut Injector) -> InjectResult {
    let Some(n) = victim(w) else { return Ok(None) };
    w.write(n.ino, &Block::zeroed())?;
    Ok(Some(format!("inode {} is zeroes", n.ino)))
}

/// Replaces an inode with a valid block of another kind.
pub(crate) fn other_kind(w: &mut Injector) -> InjectResult {
    let Some(n) = victim(w) else { return Ok(None) };
    let b = w.read(n.ino)?;
    let version = b.header().version + 1;
    w.seal_and_write(n.ino, Kind::Xattr, n.ino, version, b)?;
    Ok(Some(format!("inode {} is a block of attributes", n.ino)))
}

/// Gives an inode the identity of another volume.
pub(crate) fn other_volume(w: &mut Injector) -> InjectResult {
    let Some(n) = victim(w) else { return Ok(None) };
    let mut b = w.read(n.ino)?;
    let (version, mut volume) = (b.header().version, w.id);
    volume[0] ^= 0xff;
    seal(&mut b, &Stamp { kind: Kind::Inode, volume, block: n.ino, owner: n.ino, version, writer: 0, epoch: 0 });
    w.write(n.ino, &b)?;
    Ok(Some(format!("inode {} belongs to another volume", n.ino)))
}

/// Writes an inode to the address of another one.
pub(crate) fn misdirected(w: &mut Injector) -> InjectResult {
    let Some(n) = victim(w) else { return Ok(None) };
    let Some(other) = w.pick(|x| x.ino != n.ino) else { return Ok(None) };
    let b = w.read(other.ino)?;
    w.write(n.ino, &b)?;
    Ok(Some(format!("inode {} was written over inode {}", other.ino, n.ino)))
}

/// Gives an attribute block another owner.
pub(crate) fn other_owner(w: &mut Injector) -> InjectResult {
    let Some(n) = w.pick(|n| n.inode.xattr_block != 0) else { return Ok(None) };
    let at = n.inode.xattr_block;
    let b = w.read(at)?;
    let version = b.header().version + 1;
    w.seal_and_write(at, Kind::Xattr, w.sb.root_ino, version, b)?;
    Ok(Some(format!("the attributes of inode {} (block {at}) belong to inode {}", n.ino, w.sb.root_ino)))
}

/// Gives an inode a newer format version.
pub(crate) fn future(w: &mut Injector) -> InjectResult {
    let Some(n) = victim(w) else { return Ok(None) };
    let mut b = w.read(n.ino)?;
    b.0[10] = 2;
    luna_format::block::reseal(&mut b);
    w.write(n.ino, &b)?;
    Ok(Some(format!("inode {} has layout version 2", n.ino)))
}

/// Overwrites one superblock copy with zeroes.
pub(crate) fn copy_gone(w: &mut Injector) -> InjectResult {
    let block = w.sb.copies()[w.random_below(3) as usize];
    w.write(block, &Block::zeroed())?;
    Ok(Some(format!("the superblock copy at block {block} is zeroes")))
}

/// Replaces one superblock copy with an older version.
pub(crate) fn copy_old(w: &mut Injector) -> InjectResult {
    let block = w.sb.copies()[1];
    let sb = Superblock { label: [b'x'; 64], ..w.sb };
    w.write(block, &sb.seal(w.id, block, 0))?;
    Ok(Some(format!("the superblock copy at block {block} is an old one")))
}
