//! Finds the blocks in which two versions of an image differ.
//!
//! Invariant: versions share a block only while none of them may change it. So the same address means the same content, of data and of tree
//! nodes. A shared node is skipped with its whole subtree, so the cost is proportional to what has changed.

use super::tree;
use crate::error::{FsError, Step};
use crate::metadata::inode;
use crate::metadata::transaction::Tx;
use luna_format::inode::{Extent, Inode, Layout};
use luna_format::{BLOCK_U64, BlockNo, Ino};

/// The maximum number of leaves that one call of [`same_until`] reads.
const MAX_LEAVES_PER_CALL: usize = 16;
/// One call of [`list_data`] examines this many extents and holes, and so returns at most half as many ranges.
const MAX_RUNS_PER_CALL: usize = 512;

/// A range of blocks whose content differs from that of an older version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Change {
    /// First logical block.
    pub start: u64,
    /// Number of blocks.
    pub len: u64,
    /// They contain data now. Otherwise they read as zeroes.
    pub has_data: bool,
}

/// Compares `new` with `old` from block `pos` on, in one leaf of each tree. Returns the changes, and the block from which the next call
/// continues, or `None` at the end.
pub fn compare(tx: &mut Tx<'_>, old: Ino, new: Ino, pos: u64) -> Step<(Vec<Change>, Option<u64>)> {
    let i = inode::get(tx, old)?;
    let j = inode::get(tx, new)?;
    if i.family(old) != j.family(new) {
        return Err(FsError::Invalid("not snapshots or clones of the same image").into());
    }
    let end = j.size.div_ceil(BLOCK_U64);
    let is_inline = |i: &Inode| i.layout == Layout::Inline as u8;
    let body = *inode::body(tx, old)?;
    if pos >= end || old == new || is_inline(&i) && is_inline(&j) && body == *inode::body(tx, new)? {
        return Ok((Vec::new(), None));
    }
    // Past the end of the old file there are zeroes, whatever its blocks contain. So they do not count, not even if they are shared.
    let valid = if i.size < j.size { i.size / BLOCK_U64 } else { u64::MAX };
    let and_next = |at: u64| Some(at).filter(|at| *at < end);
    let mut before = Vec::new();
    let mut stop = end;
    if pos < valid {
        if let Some(next) = tree::end_of_shared_node(tx, [old, new], pos)? {
            return Ok((Vec::new(), and_next(next.min(valid))));
        }
        (before, stop) = extents_from(tx, old, &i, pos)?;
    }
    let (now, next) = extents_from(tx, new, &j, pos)?;
    if pos == valid && !i.size.is_multiple_of(BLOCK_U64) {
        // The old file ends in this block.
        let (address, _) = data_at(&now, pos);
        let has_data = address.is_some();
        return Ok((vec![Change { start: pos, len: 1, has_data }], and_next(pos + 1)));
    }
    let stop = stop.min(next).min(end).min(if pos < valid { valid } else { end });
    Ok((differences(&before, &now, (pos, stop)), and_next(stop)))
}

/// Like [`compare`] with an empty file: returns some ranges that hold data, from block `pos` on.
pub fn list_data(tx: &mut Tx<'_>, ino: Ino, pos: u64) -> Step<(Vec<Change>, Option<u64>)> {
    let i = inode::get(tx, ino)?;
    let mut ranges = Vec::new();
    if !i.has_extents() {
        ranges.extend((pos == 0 && i.inline_len > 0).then_some(Change { start: 0, len: 1, has_data: true }));
        return Ok((ranges, None));
    }
    let end = i.size.div_ceil(BLOCK_U64);
    let mut next = pos;
    let mut examined = 0;
    super::walk(tx, ino, pos..end, true, |run| {
        match ranges.last_mut() {
            _ if run.seen_by(0).kind.data().is_none() => {}
            Some(last) if last.start + last.len == run.logical => last.len += run.len,
            _ => ranges.push(Change { start: run.logical, len: run.len, has_data: true }),
        }
        next = run.end();
        examined += 1;
        examined < MAX_RUNS_PER_CALL
    })?;
    Ok((ranges, (next < end).then_some(next)))
}

/// Returns how far two files have the same data from block `pos` on, at most up to `end`. `None`: they differ before. Reads a limited number of
/// leaves, so the answer can be a smaller block.
pub fn same_until(tx: &mut Tx<'_>, files: [Ino; 2], pos: u64, end: u64) -> Step<Option<u64>> {
    let i = inode::get(tx, files[0])?;
    let j = inode::get(tx, files[1])?;
    let mut at = pos;
    for _ in 0..MAX_LEAVES_PER_CALL {
        if at >= end {
            break;
        }
        if let Some(next) = tree::end_of_shared_node(tx, files, at)? {
            at = next.min(end);
            continue;
        }
        let (one, stop) = extents_from(tx, files[0], &i, at)?;
        let (other, next) = extents_from(tx, files[1], &j, at)?;
        let stop = stop.min(next).min(end);
        if !differences(&one, &other, (at, stop)).is_empty() {
            return Ok(None);
        }
        at = stop;
    }
    Ok(Some(at))
}

/// The extents in the leaf for block `pos`, and the end of the leaf.
fn extents_from(tx: &mut Tx<'_>, ino: Ino, i: &Inode, pos: u64) -> Step<(Vec<Extent>, u64)> {
    if i.layout == Layout::Inline as u8 {
        // The data is inline, in the inode block.
        return Ok((vec![Extent { logical: 0, physical: ino, len: 1, flags: 0 }], u64::MAX));
    }
    tree::with_leaf(tx, ino, pos, |list, _, next| (list.to_vec(), next.unwrap_or(u64::MAX)))
}

fn differences(before: &[Extent], now: &[Extent], (start, stop): (u64, u64)) -> Vec<Change> {
    let mut changes = Vec::<Change>::new();
    let mut at = start;
    while at < stop {
        let (old, old_end) = data_at(before, at);
        let (new, new_end) = data_at(now, at);
        let end = old_end.min(new_end).min(stop);
        let has_data = new.is_some();
        match changes.last_mut() {
            _ if old == new => {}
            Some(last) if last.start + last.len == at && last.has_data == has_data => last.len = end - last.start,
            _ => changes.push(Change { start: at, len: end - at, has_data }),
        }
        at = end;
    }
    changes
}

/// The address of the data of a block, if it has any, and where the extent or the hole ends.
fn data_at(list: &[Extent], at: u64) -> (Option<BlockNo>, u64) {
    match list.get(list.partition_point(|e| e.end() <= at)) {
        Some(e) if e.logical <= at => ((!e.unwritten()).then_some(e.physical + (at - e.logical)), e.end()),
        Some(e) => (None, e.logical),
        None => (None, u64::MAX),
    }
}
