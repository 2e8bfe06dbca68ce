//! Finds the inode of a path without a mount, by reading the home blocks of the directories.
//!
//! Invariant: a block is used only after its checksum and header were checked. Symbolic links and `..` are not supported. Entries that
//! exist only in a journal are not found.

use anyhow::{Context, Result, bail, ensure};
use luna_client::luns::slots::read_block;
use luna_format::{
    Block, Expect, HEADER_BYTES, Kind, VolumeId,
    dir::{entries, hash},
    inode::{BODY_AT, Inode, Layout},
    open,
    superblock::Superblock,
    tree::{self, ENTRIES_AT, Entry},
};
use luna_lun::Disk;

/// The inode number of `path`.
pub fn resolve(disk: &dyn Disk, volume: VolumeId, sb: &Superblock, path: &[u8]) -> Result<u64> {
    let mut at = sb.root_ino;
    for name in path.split(|b| *b == b'/').filter(|n| !n.is_empty() && *n != b".") {
        let text = || name.escape_ascii().to_string();
        at = lookup(disk, volume, sb, at, name).with_context(text)?;
    }
    Ok(at)
}

/// Reads and checks the block at `n`.
fn read_valid(disk: &dyn Disk, volume: VolumeId, sb: &Superblock, kind: Kind, n: u64, owner: u64) -> Result<Block> {
    ensure!(n < sb.total_blocks, "block {n} is outside the volume");
    let block = read_block(disk, n)?;
    open(&block, &Expect { kind, volume, block: n, owner: Some(owner) })?;
    Ok(block)
}

/// The inode number of `name` in the directory `dir`.
fn lookup(disk: &dyn Disk, volume: VolumeId, sb: &Superblock, dir: u64, name: &[u8]) -> Result<u64> {
    let block = read_valid(disk, volume, sb, Kind::Inode, dir, dir)?;
    let i: Inode = luna_format::inode::check(&block)?;
    let hash = hash(&sb.hash_key, name);
    let (leaf, at, used) = match Layout::from_u8(i.layout) {
        Some(Layout::DirInline) => (block, BODY_AT, i.inline_len as usize),
        Some(Layout::DirTree) => {
            let mut node = block;
            let mut from = BODY_AT;
            let mut count = usize::from(i.count);
            for level in (0..u16::from(i.depth)).rev() {
                let child = child(&node, from, count, hash).context("a directory node is empty")?;
                let kind = if level == 0 { Kind::DirLeaf } else { Kind::DirNode };
                node = read_valid(disk, volume, sb, kind, child, dir)?;
                from = ENTRIES_AT;
                count = usize::from(tree::check(&node, level)?.count);
            }
            let used = node.view::<tree::NodeHeader>(HEADER_BYTES).map_or(0, |h| h.used as usize);
            (node, ENTRIES_AT, used)
        }
        _ => bail!("inode {dir} is not a directory"),
    };
    let bytes = leaf.0.get(at..at + used).context("a directory leaf is longer than its block")?;
    for e in entries(dir, bytes) {
        let e = e?;
        if e.head.hash == hash && e.name == name {
            return Ok(e.head.ino);
        }
    }
    bail!("not in the directory (inode {dir})")
}

/// The child block whose range of keys contains `hash`. The first child also has all smaller keys.
fn child(node: &Block, from: usize, count: usize, hash: u64) -> Option<u64> {
    let entry = |n: usize| node.view::<Entry>(from + n * size_of::<Entry>());
    let behind = (1..count).take_while(|n| entry(*n).is_some_and(|e| e.key <= hash)).count();
    (count > 0).then(|| entry(behind).map(|e| e.child)).flatten()
}
