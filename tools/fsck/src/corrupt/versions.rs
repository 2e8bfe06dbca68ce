//! Damage to snapshots and clones.

use super::groups::set_bit;
use super::{InjectResult, Injector, NamedInode};
use luna_format::dropped::{self, Entry};
use luna_format::inode::{BODY_AT, Extent, FLAG_SNAPSHOT, Layout};

/// A version that has dropped something of its origin, and the first block of its list.
fn with_list(w: &mut Injector) -> Option<NamedInode> {
    w.pick(|n| n.inode.dropped_first != 0 && n.inode.dropped_first == n.inode.dropped_last)
}

/// Increases the number of versions that were made from a snapshot.
pub(crate) fn children(w: &mut Injector) -> InjectResult {
    let Some(n) = w.pick(|n| n.inode.flags & FLAG_SNAPSHOT != 0) else { return Ok(None) };
    w.edit_inode(n.ino, |i| i.children += 1)?;
    Ok(Some(format!("the number of versions that were made from inode {}", n.ino)))
}

/// Marks a block free that a version borrows.
pub(crate) fn inherited_block_free(w: &mut Injector) -> InjectResult {
    let Some(n) = w.pick(|n| n.inode.origin != 0 && n.inode.layout == Layout::Extents as u8) else { return Ok(None) };
    let b = w.read(n.ino)?;
    let extent = |k: usize| b.view::<Extent>(BODY_AT + k * size_of::<Extent>()).copied();
    let inherited = (0..n.inode.count as usize).filter_map(extent).find(|e| e.birth() < n.inode.own_from);
    let Some(e) = inherited else { return Ok(None) };
    set_bit(w, e.physical, false)?;
    Ok(Some(format!("block {}, which inode {} inherits, is marked free", e.physical, n.ino)))
}

/// Sets the length of an entry in a list of dropped blocks to 0.
pub(crate) fn empty_entry(w: &mut Injector) -> InjectResult {
    edit_list(w, |entries| {
        if let Some(e) = entries.first_mut() {
            e.len = 0;
        }
    })
}

/// Removes an entry from a list of dropped blocks.
pub(crate) fn missing_entry(w: &mut Injector) -> InjectResult {
    edit_list(w, |entries| entries.truncate(entries.len().saturating_sub(1)))
}

fn edit_list(w: &mut Injector, change: impl FnOnce(&mut Vec<Entry>)) -> InjectResult {
    let Some(n) = with_list(w) else { return Ok(None) };
    w.edit(n.inode.dropped_first, |b| {
        let (header, mut entries) = dropped::read(b);
        change(&mut entries);
        dropped::write(b, header.next, &entries);
    })?;
    Ok(Some(format!("the deadlist of inode {}", n.ino)))
}
