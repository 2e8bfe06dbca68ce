//! Damage to directories: records, trees, counts, and orphan directories.

use super::{InjectResult, Injector, NamedInode};
use luna_format::dir::{entries, hash as hash_of, orphan_entry_name, push};
use luna_format::inode::{BODY_AT, FLAG_ORPHAN, Inode, Layout, S_IFDIR, S_IFMT, S_IFREG};
use luna_format::tree::{ENTRIES_AT, Entry, NodeHeader};
use luna_format::{BlockNo, HEADER_BYTES, Ino};

/// A file with one name.
fn file(w: &mut Injector) -> Option<NamedInode> {
    w.pick(|n| n.inode.mode & S_IFMT == S_IFREG && n.inode.nlink == 1)
}

/// A file with one name, in an inline directory.
fn file_in_inline_directory(w: &mut Injector) -> Option<NamedInode> {
    let root = w.sb.root_ino;
    let is_root_inline = w.read(root).ok()?.view::<Inode>(HEADER_BYTES)?.layout == Layout::DirInline as u8;
    let below = w.names.iter().filter(|n| n.has_type_and_layout(S_IFDIR, Layout::DirInline)).map(|n| n.ino);
    let small: Vec<Ino> = below.chain(is_root_inline.then_some(root)).collect();
    w.pick(|n| n.inode.mode & S_IFMT == S_IFREG && n.inode.nlink == 1 && small.contains(&n.dir))
}

fn directory(w: &mut Injector, layout: Layout) -> Option<NamedInode> {
    w.pick(|n| n.has_type_and_layout(S_IFDIR, layout))
}

/// A random leaf of a directory with a tree.
fn leaf(w: &mut Injector) -> Result<Option<(NamedInode, BlockNo)>, super::InjectError> {
    let Some(d) = directory(w, Layout::DirTree) else { return Ok(None) };
    let all = w.leaves(&w.read(d.ino)?, d.inode)?;
    let n = w.random_below(all.len() as u64) as usize;
    Ok(all.get(n).map(|b| (d, *b)))
}

/// Sets an impossible length in a record.
pub(crate) fn record(w: &mut Injector) -> InjectResult {
    let Some(n) = file_in_inline_directory(w) else { return Ok(None) };
    w.edit_record(&n, |h| h.len = 7)?;
    Ok(Some(format!("the length of the record of inode {} in directory {}", n.ino, n.dir)))
}

/// Changes the hash in a record.
pub(crate) fn hash(w: &mut Injector) -> InjectResult {
    let Some(n) = file_in_inline_directory(w) else { return Ok(None) };
    w.edit_record(&n, |h| h.hash ^= 1)?;
    Ok(Some(format!("the hash of the name of inode {} in directory {}", n.ino, n.dir)))
}

/// Moves the first record of a leaf to the end.
pub(crate) fn order(w: &mut Injector) -> InjectResult {
    let Some((d, block)) = leaf(w)? else { return Ok(None) };
    w.edit(block, |b| {
        let used = b.view::<NodeHeader>(HEADER_BYTES).map_or(0, |h| h.used as usize);
        let first = entries(block, &b.0[ENTRIES_AT..ENTRIES_AT + used]).flatten().next().map_or(0, |e| e.head.len as usize);
        b.0[ENTRIES_AT..ENTRIES_AT + used].rotate_left(first);
    })?;
    Ok(Some(format!("the order of the records in block {block} of directory {}", d.ino)))
}

/// Increases the key of a leaf, so its first record is out of bounds.
pub(crate) fn bounds(w: &mut Injector) -> InjectResult {
    let Some(d) = w.pick(|n| n.has_type_and_layout(S_IFDIR, Layout::DirTree) && n.inode.count > 1) else { return Ok(None) };
    let (block, key) = leaf_key(w, d, 1)?;
    // one more than the first hash in the leaf, so only that record is out of bounds
    w.edit(d.ino, |b| {
        if let Some(e) = b.view_mut::<Entry>(BODY_AT + size_of::<Entry>()) {
            e.key = key + 1;
        }
    })?;
    Ok(Some(format!("the key that leads to block {block} of directory {}", d.ino)))
}

/// The leaf with index `n` of a directory, and the first hash in it.
fn leaf_key(w: &Injector, d: NamedInode, n: usize) -> Result<(BlockNo, u64), super::InjectError> {
    let block = w.leaves(&w.read(d.ino)?, d.inode)?.get(n).copied().unwrap_or(0);
    let b = w.read(block)?;
    let first = entries(block, &b.0[ENTRIES_AT..]).flatten().next().map_or(0, |e| e.head.hash);
    Ok((block, first))
}

/// Sets a wrong level in a leaf.
pub(crate) fn level(w: &mut Injector) -> InjectResult {
    let Some((d, block)) = leaf(w)? else { return Ok(None) };
    w.edit(block, |b| {
        if let Some(h) = b.view_mut::<NodeHeader>(HEADER_BYTES) {
            h.level = 1;
        }
    })?;
    Ok(Some(format!("the level of block {block} of directory {}", d.ino)))
}

/// Puts the keys of a tree root out of order.
pub(crate) fn keys(w: &mut Injector) -> InjectResult {
    let Some(d) = w.pick(|n| n.has_type_and_layout(S_IFDIR, Layout::DirTree) && n.inode.count > 2) else { return Ok(None) };
    w.edit(d.ino, |b| {
        if let Some(e) = b.view_mut::<Entry>(BODY_AT + 2 * size_of::<Entry>()) {
            e.key = 1;
        }
    })?;
    Ok(Some(format!("the third key of directory {}", d.ino)))
}

/// Makes a name refer to a block outside of the groups.
pub(crate) fn bad_target(w: &mut Injector) -> InjectResult {
    let Some(n) = file(w) else { return Ok(None) };
    w.edit_record(&n, |h| h.ino = 3)?;
    Ok(Some(format!("the name of inode {} in directory {} leads to block 3", n.ino, n.dir)))
}

/// Changes the generation in a record.
pub(crate) fn generation(w: &mut Injector) -> InjectResult {
    let Some(n) = file(w) else { return Ok(None) };
    w.edit_record(&n, |h| h.generation += 1)?;
    Ok(Some(format!("the generation in the name of inode {}", n.ino)))
}

/// Changes the file type in a record.
pub(crate) fn kind(w: &mut Injector) -> InjectResult {
    let Some(n) = file(w) else { return Ok(None) };
    w.edit_record(&n, |h| h.kind = 0o12)?;
    Ok(Some(format!("the type in the name of inode {}", n.ino)))
}

/// Changes the parent of a directory.
pub(crate) fn parent(w: &mut Injector) -> InjectResult {
    let Some(d) = w.pick(|n| n.inode.mode & S_IFMT == S_IFDIR) else { return Ok(None) };
    w.edit_inode(d.ino, |i| i.parent = d.ino)?;
    Ok(Some(format!("the parent of directory {}", d.ino)))
}

/// Increases the entry count of a directory.
pub(crate) fn count(w: &mut Injector) -> InjectResult {
    let Some(d) = w.pick(|n| n.inode.mode & S_IFMT == S_IFDIR) else { return Ok(None) };
    w.edit_inode(d.ino, |i| i.entries += 1)?;
    Ok(Some(format!("the number of entries of directory {}", d.ino)))
}

/// Increases the link count of a directory.
pub(crate) fn links(w: &mut Injector) -> InjectResult {
    let Some(d) = w.pick(|n| n.inode.mode & S_IFMT == S_IFDIR) else { return Ok(None) };
    w.edit_inode(d.ino, |i| i.nlink += 1)?;
    Ok(Some(format!("the links of directory {}", d.ino)))
}

/// Makes the name of another directory refer to this directory, which then has two names.
pub(crate) fn second_name(w: &mut Injector) -> InjectResult {
    let Some(d) = directory(w, Layout::DirInline) else { return Ok(None) };
    let Some(n) = w.pick(|n| n.inode.mode & S_IFMT == S_IFDIR && n.ino != d.ino && n.inode.entries == 0) else { return Ok(None) };
    w.edit_record(&n, |h| (h.ino, h.generation) = (d.ino, d.inode.generation))?;
    Ok(Some(format!("the name of directory {} leads to directory {}", n.ino, d.ino)))
}

/// Removes the record of `n` from an inline directory, and corrects the counts.
fn remove_record(w: &Injector, n: &NamedInode) -> Result<(), super::InjectError> {
    w.edit(n.dir, |b| {
        let used = b.view::<Inode>(HEADER_BYTES).map_or(0, |i| i.inline_len as usize);
        let all: Vec<_> = entries(n.dir, &b.0[BODY_AT..BODY_AT + used]).flatten().map(|e| (e.at, e.head)).collect();
        let Some((at, head)) = all.into_iter().find(|(_, h)| h.ino == n.ino) else { return };
        let len = head.len as usize;
        b.0.copy_within(BODY_AT + at + len..BODY_AT + used, BODY_AT + at);
        b.0[BODY_AT + used - len..BODY_AT + used].fill(0);
        if let Some(i) = b.view_mut::<Inode>(HEADER_BYTES) {
            (i.inline_len, i.size) = (i.inline_len - len as u32, i.size - len as u64);
            (i.count, i.entries) = (i.count - 1, i.entries - 1);
        }
    })
}

/// Removes the name of a file, but not the file.
pub(crate) fn unnamed(w: &mut Injector) -> InjectResult {
    let Some(n) = file_in_inline_directory(w) else { return Ok(None) };
    remove_record(w, &n)?;
    Ok(Some(format!("the name of inode {} in directory {} is gone", n.ino, n.dir)))
}

fn orphan(w: &mut Injector, kind: u32) -> Option<NamedInode> {
    let all: Vec<NamedInode> = w.orphans.iter().copied().filter(|n| n.inode.mode & S_IFMT == kind).collect();
    let n = w.random_below(all.len() as u64) as usize;
    all.get(n).copied()
}

/// Clears the orphan flag of a listed orphan.
pub(crate) fn orphan_unmarked(w: &mut Injector) -> InjectResult {
    let Some(n) = orphan(w, S_IFREG) else { return Ok(None) };
    w.edit_inode(n.ino, |i| i.flags &= !FLAG_ORPHAN)?;
    Ok(Some(format!("the mark of orphan {}", n.ino)))
}

/// Changes the slot in an orphan.
pub(crate) fn orphan_slot(w: &mut Injector) -> InjectResult {
    let Some(n) = orphan(w, S_IFREG) else { return Ok(None) };
    w.edit_inode(n.ino, |i| i.orphan_slot += 1)?;
    Ok(Some(format!("the slot of orphan {}", n.ino)))
}

/// Sets the link count of an orphan to 1.
pub(crate) fn orphan_links(w: &mut Injector) -> InjectResult {
    let Some(n) = orphan(w, S_IFREG) else { return Ok(None) };
    w.edit_inode(n.ino, |i| i.nlink = 1)?;
    Ok(Some(format!("the links of orphan {}", n.ino)))
}

/// Sets the entry count of an orphaned directory to 1.
pub(crate) fn orphan_full(w: &mut Injector) -> InjectResult {
    let Some(n) = orphan(w, S_IFDIR) else { return Ok(None) };
    w.edit_inode(n.ino, |i| i.entries = 1)?;
    Ok(Some(format!("the entries of orphaned directory {}", n.ino)))
}

/// Adds a record to the orphan directory of slot 0.
fn add_orphan_entry(w: &Injector, name: &[u8], n: &NamedInode) -> Result<(), super::InjectError> {
    let (list, mut new) = (w.sb.orphan_dir(0), Vec::new());
    let h = hash_of(&w.sb.hash_key, name);
    push(&mut new, h, n.ino, n.inode.generation, (n.inode.mode >> 12) as u8, name);
    w.edit(list, |b| {
        let used = b.view::<Inode>(HEADER_BYTES).map_or(0, |i| i.inline_len as usize);
        let mut all = b.0[BODY_AT..BODY_AT + used].to_vec();
        let at = entries(list, &all).flatten().find(|e| e.head.hash > h).map_or(used, |e| e.at);
        all.splice(at..at, new.iter().copied());
        b.0[BODY_AT..BODY_AT + all.len()].copy_from_slice(&all);
        if let Some(i) = b.view_mut::<Inode>(HEADER_BYTES) {
            (i.inline_len, i.size) = (all.len() as u32, all.len() as u64);
            (i.count, i.entries) = (i.count + 1, i.entries + 1);
        }
    })
}

/// Lists a file with a name as an orphan.
pub(crate) fn orphan_named(w: &mut Injector) -> InjectResult {
    let Some(n) = file(w) else { return Ok(None) };
    add_orphan_entry(w, &orphan_entry_name(n.ino), &n)?;
    w.edit_inode(n.ino, |i| (i.flags, i.nlink, i.orphan_slot) = (FLAG_ORPHAN, 0, 0))?;
    Ok(Some(format!("inode {}, which has a name, is listed as an orphan", n.ino)))
}

/// Renames an entry in an orphan directory, so it no longer matches the inode number.
pub(crate) fn orphan_name(w: &mut Injector) -> InjectResult {
    let list = w.sb.orphan_dir(0);
    let Some(n) = orphan(w, S_IFREG).filter(|n| n.dir == list) else { return Ok(None) };
    remove_record(w, &n)?;
    add_orphan_entry(w, &orphan_entry_name(n.ino + 1_000_003), &n)?;
    Ok(Some(format!("the name of orphan {} in its list", n.ino)))
}
