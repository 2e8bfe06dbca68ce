//! Directories: a directory maps names to inodes. The entries of a small directory are in the body of its inode, those
//! of a larger one in a B+tree, ordered by the hash of the name.
//!
//! Invariants:
//! - Records are sorted by hash, then by name. Records with the same hash are in one leaf. So a hash can be a readdir
//!   position.
//! - A directory without entries owns no blocks.
//! - All blocks of a directory are under the lock of its inode.
//! - Each change updates `entries`, `size` (bytes of all records) and the times in the inode.
//!
//! `.` and `..` are not stored. Link counts are in `op`.

mod header;
pub(crate) mod records;
mod tree;

pub use header::directory;
use header::{damaged, is_tree};
pub use records::Target;

use crate::error::{FsError, Step};
use crate::metadata::change_time::stamp;
use crate::metadata::inode;
use crate::metadata::transaction::{Effect, Tx};
use luna_format::Ino;
use luna_format::dir::{Dirent, entries, hash, name_ok, record_bytes};
use luna_format::inode::{BODY_BYTES, Inode};
use records::Position;

/// A directory entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    /// Hash of the name. Entries are ordered by it.
    pub hash: u64,
    /// The inode that the name refers to.
    pub target: Target,
    /// Name, without a NUL byte.
    pub name: Vec<u8>,
}

impl Listed {
    fn from(e: &Dirent<'_>) -> Self {
        let target = Target { ino: e.head.ino, generation: e.head.generation, kind: e.head.kind };
        Self { hash: e.head.hash, target, name: e.name.to_vec() }
    }
}

/// Checks a name for a new entry.
pub fn check_name(name: &[u8]) -> Step<()> {
    if name.len() > luna_format::dir::NAME_MAX {
        return Err(FsError::NameTooLong.into());
    }
    if !name_ok(name) {
        return Err(FsError::Invalid("file name").into());
    }
    Ok(())
}

/// Searches a name. Returns its target, or `None`.
pub fn find(tx: &mut Tx<'_>, dir: Ino, name: &[u8]) -> Step<Option<Target>> {
    let hash = hash(&tx.sb.hash_key, name);
    find_hashed(tx, dir, hash, name)
}

fn find_hashed(tx: &mut Tx<'_>, dir: Ino, hash: u64, name: &[u8]) -> Step<Option<Target>> {
    let i = directory(tx, dir)?;
    let place = if is_tree(&i) {
        let path = tree::descend(tx, dir, &i, hash)?;
        records::find(path.leaf, tree::leaf(tx, dir, path.leaf)?, hash, name)?
    } else {
        records::find(dir, &inode::body(tx, dir)?[..i.inline_len as usize], hash, name)?
    };
    Ok(match place {
        Position::At(_, t) => Some(t),
        Position::Before(_) => None,
    })
}

/// Adds a name. Fails with EEXIST if the name exists.
pub fn insert(tx: &mut Tx<'_>, dir: Ino, name: &[u8], t: &Target) -> Step<()> {
    check_name(name)?;
    let hash = hash(&tx.sb.hash_key, name);
    insert_hashed(tx, dir, hash, name, t)
}

fn insert_hashed(tx: &mut Tx<'_>, dir: Ino, hash: u64, name: &[u8], t: &Target) -> Step<()> {
    let i = directory(tx, dir)?;
    let record = records::record(hash, name, t);
    if is_tree(&i) {
        tree::insert(tx, dir, hash, name, &record)?;
    } else {
        let used = i.inline_len as usize;
        let body = inode::body_mut(tx, dir)?;
        let Position::Before(at) = records::find(dir, &body[..used], hash, name)? else { return Err(FsError::Exists.into()) };
        if used + record.len() <= BODY_BYTES {
            let used = records::insert(&mut body[..], used, at, &record);
            inode::update(tx, dir, |i| {
                i.inline_len = used as u32;
                i.count += 1;
            })?;
        } else {
            tree::create_first_leaf(tx, dir)?;
            tree::insert(tx, dir, hash, name, &record)?;
        }
    }
    update_times(tx, dir, |i| {
        i.entries += 1;
        i.size += record.len() as u64;
    })
}

/// Changes the target of an existing name. Never allocates blocks, so it works on a full volume.
pub fn replace(tx: &mut Tx<'_>, dir: Ino, name: &[u8], t: &Target) -> Step<()> {
    let i = directory(tx, dir)?;
    let hash = hash(&tx.sb.hash_key, name);
    if is_tree(&i) {
        let path = tree::descend(tx, dir, &i, hash)?;
        let (area, used) = tree::leaf_mut(tx, dir, path.leaf)?;
        let Position::At(at, _) = records::find(path.leaf, &area[..used], hash, name)? else { return Err(FsError::NotFound.into()) };
        records::set_target(area, at, t);
    } else {
        let body = inode::body_mut(tx, dir)?;
        let found = records::find(dir, &body[..i.inline_len as usize], hash, name)?;
        let Position::At(at, _) = found else { return Err(FsError::NotFound.into()) };
        records::set_target(&mut body[..], at, t);
    }
    update_times(tx, dir, |_| ())
}

/// Removes a name and returns its target. Fails with ENOENT if the name does not exist.
pub fn remove(tx: &mut Tx<'_>, dir: Ino, name: &[u8]) -> Step<Target> {
    let hash = hash(&tx.sb.hash_key, name);
    remove_hashed(tx, dir, hash, name)
}

fn remove_hashed(tx: &mut Tx<'_>, dir: Ino, hash: u64, name: &[u8]) -> Step<Target> {
    let i = directory(tx, dir)?;
    let target = if is_tree(&i) {
        tree::remove(tx, dir, hash, name)?
    } else {
        let used = i.inline_len as usize;
        let body = inode::body_mut(tx, dir)?;
        let Position::At(at, t) = records::find(dir, &body[..used], hash, name)? else { return Err(FsError::NotFound.into()) };
        let used = records::remove(&mut body[..], used, at);
        inode::update(tx, dir, |i| {
            i.inline_len = used as u32;
            i.count = i.count.saturating_sub(1);
        })?;
        t
    };
    update_times(tx, dir, |i| {
        i.entries = i.entries.saturating_sub(1);
        i.size = i.size.saturating_sub(record_bytes(name.len()) as u64);
    })?;
    Ok(target)
}

/// Lists entries with a hash above `after`, in the order of their hashes. Returns at least `max` entries if there are that many, and always
/// all entries with the same hash.
pub fn list(tx: &mut Tx<'_>, dir: Ino, after: u64, max: usize) -> Step<Vec<Listed>> {
    let i = directory(tx, dir)?;
    let mut out = Vec::new();
    if !is_tree(&i) {
        let body = inode::body(tx, dir)?;
        collect(dir, &body[..i.inline_len as usize], after, max, &mut out)?;
        return Ok(out);
    }
    let mut from = after;
    loop {
        let path = tree::descend(tx, dir, &i, from)?;
        collect(path.leaf, tree::leaf(tx, dir, path.leaf)?, after, max, &mut out)?;
        match path.upper {
            Some(upper) if upper > from && out.len() < max => from = upper,
            Some(upper) if upper <= from => return Err(damaged(dir, "directory tree out of order").into()),
            _ => return Ok(out),
        }
    }
}

fn collect(block: u64, used: &[u8], after: u64, max: usize, out: &mut Vec<Listed>) -> Step<()> {
    for e in entries(block, used) {
        let e = e?;
        if out.len() >= max && out.last().is_some_and(|l| l.hash != e.head.hash) {
            return Ok(());
        }
        if e.head.hash > after {
            out.push(Listed::from(&e));
        }
    }
    Ok(())
}

/// Removes entries of a removed directory: at most `leaves` leaves of the tree. Returns `true` when the directory is
/// empty.
pub fn clear(tx: &mut Tx<'_>, dir: Ino, leaves: usize) -> Step<bool> {
    for _ in 0..leaves {
        if !is_tree(&directory(tx, dir)?) {
            break;
        }
        tree::free_last_leaf(tx, dir)?;
    }
    if is_tree(&directory(tx, dir)?) {
        return Ok(false);
    }
    tree::make_inline(tx, dir, &[], 0)?;
    inode::update(tx, dir, |i| {
        i.entries = 0;
        i.size = 0;
    })?;
    Ok(true)
}

fn update_times(tx: &mut Tx<'_>, dir: Ino, change: impl FnOnce(&mut Inode)) -> Step<()> {
    let now = tx.now_ns;
    inode::update(tx, dir, |i| {
        change(i);
        i.mtime_ns = stamp(i, now);
    })?;
    tx.effect(Effect::Inode(dir));
    Ok(())
}

#[cfg(test)]
mod tests;
