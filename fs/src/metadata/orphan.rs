//! Orphans: inodes without a name. They stay until no host has them open; then their space is freed.
//!
//! [`mark_orphan`] runs in the transaction that removes the last name. [`free_part`] and [`free`] run later.
//! `volume::reaper` decides when.
//!
//! Invariants:
//! - An inode with [`FLAG_ORPHAN`] is listed in the orphan directory of its `orphan_slot`, and in no other directory.
//!   Otherwise its space is lost after a crash.
//! - Freeing takes several transactions of limited size. The last one removes the list entry, clears the inode and
//!   frees its block. A late reader of the cleared inode gets ESTALE, not a report of damage.

use crate::error::{FsError, Step, Stop};
use crate::metadata::change_time::stamp;
use crate::metadata::reserve::MetaUse;
use crate::metadata::transaction::{Effect, Tx};
use crate::metadata::{alloc, dir, extent, inode, lock_names, quota, version, xattr};
use luna_dlm::Mode;
use luna_format::inode::{FLAG_ORPHAN, FLAG_QUOTA, FLAG_RETAINED, Inode, Layout, S_IFREG};
use luna_format::{HEADER_BYTES, Ino, Slot};

/// Maximum number of extents or directory leaves freed in one transaction.
const MAX_FREED_PER_STEP: usize = 64;

/// Adds an inode that has lost its last name to the orphan directory of this host. Needs EX.
pub(crate) fn mark_orphan(tx: &mut Tx<'_>, ino: Ino) -> Step<()> {
    list(tx, ino)?;
    tx.effect(Effect::Orphan(ino));
    Ok(())
}

/// Like [`mark_orphan`], but does not wake the reaper.
pub(crate) fn list(tx: &mut Tx<'_>, ino: Ino) -> Step<()> {
    let i = inode::get(tx, ino)?;
    let slot = tx.slot;
    let target = dir::Target { ino, generation: i.generation, kind: (i.mode >> 12) as u8 };
    let own_use = std::mem::replace(&mut tx.meta_use, MetaUse::Deletion);
    dir::insert(tx, tx.sb.orphan_dir(slot), &i.orphan_entry_name(ino), &target)?;
    tx.meta_use = own_use;
    inode::update(tx, ino, |i| {
        i.flags |= FLAG_ORPHAN;
        i.orphan_slot = u32::from(slot);
    })
}

/// Takes an orphan off its orphan directory. The caller gives it a name, or lists it again.
pub(crate) fn unlist(tx: &mut Tx<'_>, ino: Ino, i: &Inode) -> Step<()> {
    if i.orphan_slot >= tx.sb.slots {
        return Err(FsError::Damaged { ino, what: "orphan with an invalid slot" }.into());
    }
    dir::remove(tx, tx.sb.orphan_dir(i.orphan_slot as Slot), &i.orphan_entry_name(ino))?;
    let now = tx.now_ns;
    inode::update(tx, ino, |i| {
        i.flags &= !(FLAG_ORPHAN | FLAG_RETAINED);
        i.orphan_slot = 0;
        stamp(i, now);
    })
}

/// Creates an empty file without a name, for the content of another one.
pub(crate) fn create(tx: &mut Tx<'_>, near: Ino) -> Step<Ino> {
    let quota = inode::get(tx, near)?.quota;
    let (ino, _) = inode::create(tx, near, |i| {
        i.mode = S_IFREG | 0o600;
        i.quota = quota;
    })?;
    mark_orphan(tx, ino)?;
    Ok(ino)
}

/// Returns the fields of the inode if it is an orphan. Needs EX.
pub(crate) fn get_orphan(tx: &mut Tx<'_>, ino: Ino) -> Step<Option<Inode>> {
    tx.need(lock_names::inode(ino), Mode::Ex)?;
    match inode::get(tx, ino) {
        Ok(i) if i.nlink == 0 && i.flags & FLAG_ORPHAN != 0 => Ok(Some(i)),
        Ok(_) | Err(Stop::Error(FsError::Stale)) => Ok(None),
        Err(e) => Err(e),
    }
}

/// Frees a part of the orphan's blocks. Returns where to continue; `None` if only the inode itself is left.
pub(crate) fn free_part(tx: &mut Tx<'_>, ino: Ino, i: &Inode, start: u64) -> Step<Option<u64>> {
    match Layout::from_u8(i.layout) {
        Some(Layout::Extents | Layout::ExtentTree) if i.family != 0 => Ok((!extent::discard(tx, ino, MAX_FREED_PER_STEP)?).then_some(0)),
        Some(Layout::Extents | Layout::ExtentTree) => extent::punch(tx, ino, start, u64::MAX, MAX_FREED_PER_STEP),
        Some(Layout::DirTree) => Ok((!dir::clear(tx, ino, MAX_FREED_PER_STEP)?).then_some(0)),
        _ => Ok(None),
    }
}

/// Last transaction for an orphan: removes the list entry, clears the inode and frees its block.
///
/// # Errors
/// `Busy`: it is a directory with a quota, and deleted files below it are still open.
pub(crate) fn free(tx: &mut Tx<'_>, ino: Ino, i: &Inode) -> Step<()> {
    let list = tx.sb.orphan_dir(i.orphan_slot as Slot);
    if i.orphan_slot >= tx.sb.slots {
        return Err(FsError::Damaged { ino, what: "orphan with an invalid slot" }.into());
    }
    match dir::remove(tx, list, &i.orphan_entry_name(ino)) {
        Ok(_) => {}
        Err(Stop::Error(FsError::NotFound)) => {
            tracing::warn!(ino, slot = i.orphan_slot, "an orphan is missing in its orphan directory; freeing it anyway")
        }
        Err(e) => return Err(e),
    }
    xattr::free(tx, ino, i)?;
    version::leave_origin(tx, ino, i.origin)?;
    if i.flags & FLAG_QUOTA != 0 {
        quota::free(tx, i.quota)?;
    }
    // Change the block before freeing it, so that the version floor of the group covers the version of the cleared
    // image.
    tx.change(inode::fetch_of(ino))?;
    alloc::free_meta(tx, ino)?;
    let block = tx.change(inode::fetch_of(ino))?;
    block.0[HEADER_BYTES..].fill(0);
    let cleared = Inode { generation: i.generation, ..Inode::empty() };
    *block.view_mut::<Inode>(HEADER_BYTES).ok_or(FsError::Damaged { ino, what: "inode block" })? = cleared;
    tx.effect(Effect::Freed(ino));
    Ok(())
}

/// How far an orphan has been freed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reaping {
    pub(crate) ino: Ino,
    pub(crate) generation: Option<u64>,
    /// The next logical block, or `None` once the content is gone.
    pub(crate) from: Option<u64>,
    /// An estimate. It includes what an earlier mount has freed of an image that had snapshots.
    pub(crate) remaining_blocks: u64,
    pub(crate) quota: luna_format::BlockNo,
}

impl Reaping {
    pub(crate) fn new(ino: Ino) -> Self {
        Self { ino, generation: None, from: Some(0), remaining_blocks: 0, quota: 0 }
    }
}
