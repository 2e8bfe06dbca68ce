//! rename(2), with replacing and exchanging.
//!
//! Moving a directory to another parent needs the *rename* lock of the volume. It keeps all parents up to the root
//! unchanged during the check for loops. New names are added before old names are removed, because blocks that a
//! transaction frees cannot be reused in it.

use super::lookup::linked_inode;
use super::unlink::{unlink_dir, unlink_file};
use super::{LINK_MAX, is_dir, parent_for_change, require_removable_entries};
use crate::error::{FsError, Step};
use crate::metadata::change_time::stamp;
use crate::metadata::dir::{self, Target};
use crate::metadata::transaction::{Effect, Tx};
use crate::metadata::{inode, lock_names, protection, quota};
use luna_dlm::Mode;
use luna_format::Ino;
use luna_format::retained::Cause;

/// `renameat2` flag: fail with EEXIST if the new name exists.
pub const RENAME_NOREPLACE: u32 = 1;
/// `renameat2` flag: exchange two existing names.
pub const RENAME_EXCHANGE: u32 = 2;
/// Maximum number of parents up to the root. More can only be a loop.
const MAX_DEPTH: u32 = 1 << 16;

/// A name in a directory.
#[derive(Clone, Copy)]
struct Location<'a> {
    parent: Ino,
    name: &'a [u8],
}

/// Renames a file or directory. `flags` as in renameat2(2).
pub fn rename(tx: &mut Tx<'_>, parent: Ino, name: &[u8], newparent: Ino, newname: &[u8], flags: u32) -> Step<()> {
    if flags & !(RENAME_NOREPLACE | RENAME_EXCHANGE) != 0 || flags == RENAME_NOREPLACE | RENAME_EXCHANGE {
        return Err(FsError::Invalid("rename flags").into());
    }
    dir::check_name(name)?;
    dir::check_name(newname)?;
    let from = Location { parent, name };
    let to = Location { parent: newparent, name: newname };
    let low = parent.min(newparent);
    let high = parent.max(newparent);
    parent_for_change(tx, low)?;
    parent_for_change(tx, high)?;
    let Some(source) = dir::find(tx, parent, name)? else { return Err(FsError::NotFound.into()) };
    let target = dir::find(tx, newparent, newname)?;
    require_removable_entries(tx, parent)?;
    if target.is_some() && flags & RENAME_NOREPLACE == 0 {
        require_removable_entries(tx, newparent)?;
    }
    match target {
        None if flags & RENAME_EXCHANGE != 0 => Err(FsError::NotFound.into()),
        Some(_) if flags & RENAME_NOREPLACE != 0 => Err(FsError::Exists.into()),
        Some(t) if t.ino == source.ino => Ok(()),
        Some(t) if flags & RENAME_EXCHANGE != 0 => exchange(tx, from, to, &source, &t),
        _ => move_entry(tx, from, to, &source, target.as_ref()),
    }
}

fn of_dir(t: &Target) -> bool {
    is_dir(u32::from(t.kind) << 12)
}

/// Locks the inodes of all moved names in lock order, before anything is read, and checks that none is immutable or append-only.
fn lock_moved(tx: &mut Tx<'_>, from: Location<'_>, to: Location<'_>, moved: &[&Target]) -> Step<()> {
    if from.parent != to.parent && moved.iter().any(|t| of_dir(t)) {
        tx.need(lock_names::rename(), Mode::Ex)?;
    }
    let mut inos: Vec<Ino> = moved.iter().map(|t| t.ino).collect();
    inos.sort_unstable();
    for ino in inos {
        tx.need(lock_names::inode(ino), Mode::Ex)?;
        protection::require_unprotected(&linked_inode(tx, ino)?)?;
    }
    Ok(())
}

/// Whether `dir` is `top` or is inside it.
fn is_inside(tx: &mut Tx<'_>, dir: Ino, top: Ino) -> Step<bool> {
    let mut at = dir;
    for _ in 0..MAX_DEPTH {
        if at == top {
            return Ok(true);
        }
        if at == tx.sb.root_ino {
            return Ok(false);
        }
        at = dir::directory(tx, at)?.parent;
    }
    Err(FsError::Damaged { ino: dir, what: "directory loop on the path to the root" }.into())
}

fn move_entry(tx: &mut Tx<'_>, from: Location<'_>, to: Location<'_>, source: &Target, target: Option<&Target>) -> Step<()> {
    let source_dir = of_dir(source);
    let target_dir = target.is_some_and(of_dir);
    let moves = source_dir && from.parent != to.parent;
    // A replaced directory does not move. But requesting the rename lock for it, too, costs nothing here.
    let moved: Vec<&Target> = std::iter::once(source).chain(target).collect();
    lock_moved(tx, from, to, &moved)?;
    if moves && is_inside(tx, to.parent, source.ino)? {
        return Err(FsError::Invalid("a directory cannot be moved into itself").into());
    }
    match target {
        Some(_) if source_dir && !target_dir => return Err(FsError::NotDir.into()),
        Some(_) if !source_dir && target_dir => return Err(FsError::IsDir.into()),
        Some(t) if target_dir => unlink_dir(tx, t.ino)?,
        Some(t) => unlink_file(tx, t.ino, to.parent, to.name, Cause::Replaced)?,
        None => {}
    }
    if moves && !target_dir && inode::get(tx, to.parent)?.nlink >= LINK_MAX {
        return Err(FsError::TooManyLinks.into());
    }
    match target {
        Some(_) => dir::replace(tx, to.parent, to.name, source)?,
        None => dir::insert(tx, to.parent, to.name, source)?,
    }
    dir::remove(tx, from.parent, from.name)?;
    update_moved_inode(tx, source, from.parent, to.parent)?;
    add_links(tx, from.parent, if source_dir { -1 } else { 0 })?;
    add_links(tx, to.parent, i64::from(source_dir) - i64::from(target_dir))
}

fn exchange(tx: &mut Tx<'_>, from: Location<'_>, to: Location<'_>, source: &Target, target: &Target) -> Step<()> {
    lock_moved(tx, from, to, &[source, target])?;
    if from.parent != to.parent
        && (of_dir(source) && is_inside(tx, to.parent, source.ino)? || of_dir(target) && is_inside(tx, from.parent, target.ino)?)
    {
        return Err(FsError::Invalid("a directory cannot be moved into itself").into());
    }
    dir::replace(tx, to.parent, to.name, source)?;
    dir::replace(tx, from.parent, from.name, target)?;
    update_moved_inode(tx, source, from.parent, to.parent)?;
    update_moved_inode(tx, target, to.parent, from.parent)?;
    let change = i64::from(of_dir(target)) - i64::from(of_dir(source));
    add_links(tx, from.parent, change)?;
    add_links(tx, to.parent, -change)
}

/// Sets the change time of an inode that has a new name, the parent of a directory, and the quota to which it is charged.
fn update_moved_inode(tx: &mut Tx<'_>, t: &Target, from: Ino, to: Ino) -> Step<()> {
    let now = tx.now_ns;
    inode::update(tx, t.ino, |i| {
        stamp(i, now);
        if of_dir(t) {
            i.parent = to;
        }
    })?;
    tx.effect(Effect::Inode(t.ino));
    // A rename within a quota changes no charge, even if the quota is new and the inode is not charged to it yet.
    let before = inode::get(tx, from)?.quota;
    let above = inode::get(tx, to)?.quota;
    if before == above { Ok(()) } else { quota::follow(tx, t.ino, above) }
}

fn add_links(tx: &mut Tx<'_>, dir: Ino, change: i64) -> Step<()> {
    inode::update(tx, dir, |i| i.nlink = (i64::from(i.nlink) + change).clamp(0, i64::from(u32::MAX)) as u32)
}
