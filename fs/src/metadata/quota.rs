//! Quotas: how many blocks and files the tree below a directory may use (`docs/internals/decisions.md`, 26).
//!
//! Each inode names the quota to which it is charged; a new inode takes that of its directory. It is charged for the blocks that it owns,
//! which excludes inherited ones. Each slot has a *grant*, a part of the quota that it can spend without asking other hosts. At the end of
//! each operation, `settle` compares the changed inodes with their previous state and deducts the difference from this host's grant. An
//! exhausted grant is refilled from the quota. If that is exhausted too, the driver collects the grants of other slots (`volume::quota`).
//!
//! Invariants:
//! - A quota's counters change in the same transaction as the inodes that are charged to it, so they agree after a crash.
//! - A grant is never negative. Usage beyond a limit makes the quota's own free amount negative, so all hosts notice it.
//! - Only operations that request space are refused (`Tx::obeys_quotas`). Freeing blocks and marking them as written must succeed, even if
//!   they need a new tree node.
//! - Quota locks sort after all others that an allocation needs, and the lock of the limits after those of the grants. So a host that waits
//!   for the grant of a failed host does not block the refills of others.

use crate::error::{Fetch, FsError, QuotaShortfall, Step, Stop};
use crate::metadata::transaction::Tx;
use crate::metadata::{alloc, inode, lock_names};
use luna_dlm::Mode;
use luna_format::inode::{FLAG_QUOTA, Inode, is_dir};
use luna_format::quota::{self, Amount, NO_LIMIT, Quota};
use luna_format::{BLOCK_U64, Block, BlockNo, CheckError, HEADER_BYTES, Ino, Kind, Slot};
use std::collections::BTreeMap;

/// For an operation that requests space, a refill adds at least this surplus, if the quota has it: 64 MiB if blocks are missing, 64 files
/// if files are. Otherwise each allocation would need the lock of the limits.
const MIN_GRANT: Amount = Amount { blocks: (64 << 20) / BLOCK_U64 as i64, files: 64 };
/// On top of what is missing, a refill adds the rest of the quota's free amount divided by this.
const GRANT_DIVISOR: i64 = 16;

fn limits(tx: &Tx<'_>, quota: BlockNo) -> Fetch {
    // This name sorts after those of the grants.
    let name = lock_names::quota(quota + quota::blocks(tx.sb.slots));
    Fetch { block: quota, kind: Kind::Quota, owner: quota, lock: name }
}

fn grant(quota: BlockNo, slot: Slot) -> Fetch {
    let block = quota::grant(quota, slot);
    Fetch { block, kind: Kind::Grant, owner: quota, lock: lock_names::quota(block) }
}

/// The limits of a quota, and the amount that is not granted to any slot.
pub(crate) fn read_limits(tx: &mut Tx<'_>, quota: BlockNo) -> Step<Quota> {
    let f = limits(tx, quota);
    Ok(quota::read(tx.read(f)?)?)
}

/// The unspent grant of a slot.
pub(crate) fn read_grant(tx: &mut Tx<'_>, quota: BlockNo, slot: Slot) -> Step<Amount> {
    Ok(quota::read_grant(tx.read(grant(quota, slot))?)?)
}

fn write<T: zerocopy::IntoBytes + zerocopy::Immutable>(tx: &mut Tx<'_>, f: Fetch, content: &T) -> Step<()> {
    let bytes = content.as_bytes();
    tx.change(f)?.0[HEADER_BYTES..HEADER_BYTES + bytes.len()].copy_from_slice(bytes);
    Ok(())
}

/// Changes the limits, under their lock.
fn change_limits(tx: &mut Tx<'_>, quota: BlockNo, change: impl FnOnce(&mut Quota)) -> Step<()> {
    let f = limits(tx, quota);
    tx.need(f.lock, Mode::Ex)?;
    let mut q = read_limits(tx, quota)?;
    change(&mut q);
    write(tx, f, &q)
}

/// The amount that an inode is charged.
fn count(i: &Inode) -> Amount {
    if i.mode == 0 { Amount::default() } else { Amount { blocks: i.blocks as i64 - i.inherited, files: 1 } }
}

/// What the transaction adds to each quota.
fn charges(tx: &mut Tx<'_>) -> BTreeMap<BlockNo, Amount> {
    let fields = |b: &Block| b.view::<Inode>(HEADER_BYTES).copied();
    let now: Vec<(Ino, Inode)> =
        tx.staged.iter().filter(|(_, s)| s.kind == Kind::Inode).filter_map(|(ino, s)| Some((*ino, fields(&s.block)?))).collect();
    let mut all = BTreeMap::<BlockNo, Amount>::new();
    for (ino, now) in now {
        let before = tx.meta.get(ino).filter(|c| c.kind == Kind::Inode).and_then(|c| fields(&c.image)).unwrap_or_else(Inode::empty);
        if (before.quota, count(&before)) != (now.quota, count(&now)) {
            let old = all.entry(before.quota).or_default();
            *old = *old - count(&before);
            *all.entry(now.quota).or_default() += count(&now);
        }
    }
    all.retain(|quota, more| *quota != 0 && *quota != tx.removed_quota && *more != Amount::default());
    all
}

/// Deducts the transaction's quota charges from this slot's grants. Call it at the end of each operation.
///
/// # Errors
/// `Stop::Quota`: the operation wants more space than the slot and the quota have.
pub(crate) fn settle(tx: &mut Tx<'_>) -> Step<()> {
    for (quota, more) in charges(tx) {
        let own = grant(quota, tx.slot);
        tx.need(own.lock, Mode::Ex)?;
        let mut left = read_grant(tx, quota, tx.slot)? - more;
        let missing = Amount::default() - left.min(Amount::default());
        if missing != Amount::default() {
            let obeys = tx.obeys_quotas;
            let mut granted = None;
            change_limits(tx, quota, |q| {
                let least = if obeys { MIN_GRANT } else { Amount::default() };
                let blocks = refill_amount(missing.blocks, q.free.blocks, least.blocks);
                let files = refill_amount(missing.files, q.free.files, least.files);
                granted = blocks.zip(files).map(|(blocks, files)| Amount { blocks, files }).or((!obeys).then_some(missing));
                q.free = q.free - granted.unwrap_or_default();
            })?;
            let Some(granted) = granted else {
                let free = read_limits(tx, quota)?.free;
                let lack = |wanted: i64, free: i64| if wanted == 0 { 0 } else { (wanted - free).max(0) };
                let missing = Amount { blocks: lack(missing.blocks, free.blocks), files: lack(missing.files, free.files) };
                return Err(Stop::Quota(QuotaShortfall { quota, missing }));
            };
            left += granted;
        }
        write(tx, own, &left)?;
    }
    Ok(())
}

/// How much of `free` a slot is granted if it needs `missing`. It gets a surplus, so that the next allocations need not lock the limits.
/// Returns `None` if too little is free.
fn refill_amount(missing: i64, free: i64, least: i64) -> Option<i64> {
    match free - missing {
        _ if missing == 0 => Some(0),
        rest if rest < 0 => None,
        rest => Some(missing + (rest / GRANT_DIVISOR).max(least).min(rest)),
    }
}

/// Returns the grant of a slot to the quota.
///
/// # Errors
/// `Stale`: the quota was removed.
pub(crate) fn collect(tx: &mut Tx<'_>, quota: BlockNo, slot: Slot) -> Step<()> {
    let theirs = grant(quota, slot);
    tx.need(theirs.lock, Mode::Ex)?;
    let left = read_grant(tx, quota, slot)?;
    if left == Amount::default() {
        return Ok(());
    }
    write(tx, theirs, &Amount::default())?;
    change_limits(tx, quota, |q| q.free += left)
}

/// Moves the charge for an inode to `quota`, because it is getting a name in a directory of that quota.
///
/// # Errors
/// `OtherQuota`: it is a directory, whose whole tree would have to be counted, or a file with other links or with an unknown number of
/// inherited blocks. mv(1) then falls back to copying.
pub(crate) fn follow(tx: &mut Tx<'_>, ino: Ino, quota: BlockNo) -> Step<()> {
    let i = inode::get(tx, ino)?;
    if i.quota == quota || i.flags & FLAG_QUOTA != 0 {
        return Ok(());
    }
    if is_dir(i.mode) || i.nlink > 1 || !i.has_known_inherited() {
        return Err(FsError::OtherQuota.into());
    }
    tx.obeys_quotas = true;
    inode::update(tx, ino, |i| i.quota = quota)
}

/// Like [`follow`], for a file whose directory is about to move into the quota of `dir`.
pub(crate) fn follow_in_advance(tx: &mut Tx<'_>, ino: Ino, quota: BlockNo, dir: Ino) -> Step<()> {
    tx.need(lock_names::inode(ino), Mode::Ex)?;
    require_existing(tx, quota, dir)?;
    follow(tx, ino, quota)
}

/// Without this check, the freed blocks of a quota that was removed meanwhile would be modified.
fn require_existing(tx: &mut Tx<'_>, quota: BlockNo, dir: Ino) -> Step<()> {
    if quota != 0 && own_quota(tx, dir)? != quota {
        return Err(FsError::Stale.into());
    }
    Ok(())
}

/// Charges an existing file to `quota` from now on, or to none if that is 0. Returns the file's origin if that has no name and is charged
/// to the file's previous quota.
///
/// # Errors
/// `Exists`: it is a directory with a quota of its own. `Stale`, `NoAttribute`: directory `dir` does not have this quota.
pub fn join(tx: &mut Tx<'_>, ino: Ino, (quota, dir): (BlockNo, Ino)) -> Step<Option<Ino>> {
    tx.need(lock_names::inode(ino), Mode::Ex)?;
    let i = inode::get(tx, ino)?;
    if i.flags & FLAG_QUOTA != 0 {
        return Err(FsError::Exists.into());
    }
    require_existing(tx, quota, dir)?;
    inode::update(tx, ino, |i| i.quota = quota)?;
    if i.origin == 0 || i.quota == quota {
        return Ok(None);
    }
    let o = inode::get(tx, i.origin)?;
    Ok((o.nlink == 0 && o.quota == i.quota).then_some(i.origin))
}

/// Gives a directory a quota of its own, or changes its limits. Its existing files must still be charged with [`join`].
pub fn set(tx: &mut Tx<'_>, dir: Ino, limit: Amount) -> Step<BlockNo> {
    tx.need(lock_names::inode(dir), Mode::Ex)?;
    let i = inode::get(tx, dir)?;
    if !is_dir(i.mode) {
        return Err(FsError::NotDir.into());
    }
    if i.flags & FLAG_QUOTA != 0 {
        // Grants that were made under the old limit must not outlive it.
        (0..tx.sb.slots as Slot).try_for_each(|slot| collect(tx, i.quota, slot))?;
        change_limits(tx, i.quota, |q| {
            q.free += limit - q.limit;
            q.limit = limit;
        })?;
        return Ok(i.quota);
    }
    let (quota, floor) = alloc::meta_run(tx, dir, quota::blocks(tx.sb.slots))?;
    let f = limits(tx, quota);
    for slot in 0..tx.sb.slots as Slot {
        tx.create(grant(quota, slot), floor)?;
    }
    tx.create(f, floor)?;
    write(tx, f, &Quota { dir, limit, free: limit, is_counting: 1 })?;
    inode::update(tx, dir, |i| {
        i.quota = quota;
        i.flags |= FLAG_QUOTA;
    })?;
    Ok(quota)
}

/// Lifts the limits of a quota whose directory is being removed. Files that are charged to it may still have links elsewhere.
pub(crate) fn end_limits(tx: &mut Tx<'_>, quota: BlockNo) -> Step<()> {
    const NONE: Amount = Amount { blocks: NO_LIMIT, files: NO_LIMIT };
    change_limits(tx, quota, |q| {
        q.free += NONE - q.limit;
        q.limit = NONE;
    })
}

/// Records that all existing files below the directory have been charged.
pub fn end_counting(tx: &mut Tx<'_>, dir: Ino) -> Step<()> {
    let quota = own_quota(tx, dir)?;
    change_limits(tx, quota, |q| q.is_counting = 0)
}

/// The quota of a directory that has one of its own.
pub(crate) fn own_quota(tx: &mut Tx<'_>, dir: Ino) -> Step<BlockNo> {
    let i = inode::get(tx, dir)?;
    if i.flags & FLAG_QUOTA == 0 { Err(FsError::NoAttribute.into()) } else { Ok(i.quota) }
}

/// Removes the quota of a directory. The directory is charged to that of its parent again.
///
/// # Errors
/// `Busy`: other files are still charged to it.
pub(crate) fn remove(tx: &mut Tx<'_>, dir: Ino) -> Step<()> {
    tx.need(lock_names::inode(dir), Mode::Ex)?;
    let quota = own_quota(tx, dir)?;
    let parent = inode::get(tx, dir)?.parent;
    let above = inode::get(tx, parent)?.quota;
    free(tx, quota)?;
    inode::update(tx, dir, |i| {
        i.quota = above;
        i.flags &= !FLAG_QUOTA;
    })
}

/// Frees the blocks of a quota to which only its directory is charged.
///
/// # Errors
/// `Busy`: other files are still charged to it.
pub(crate) fn free(tx: &mut Tx<'_>, quota: BlockNo) -> Step<()> {
    let slots: Vec<Fetch> = (0..tx.sb.slots as Slot).map(|slot| grant(quota, slot)).collect();
    let all: Vec<Fetch> = slots.into_iter().chain([limits(tx, quota)]).collect();
    all.iter().try_for_each(|f| tx.need(f.lock, Mode::Ex))?;
    let q = read_limits(tx, quota)?;
    let mut used = q.limit - q.free;
    for slot in 0..tx.sb.slots as Slot {
        used = used - read_grant(tx, quota, slot)?;
    }
    if used.files > 1 {
        return Err(FsError::Busy.into());
    }
    tx.removed_quota = quota;
    for f in all {
        // The block is cleared, so that a host that has waited for this quota finds nothing to collect. It is changed before it is freed,
        // so that the version floor of the group covers the cleared image.
        tx.change(f)?;
        alloc::free_meta(tx, f.block)?;
        tx.change(f)?.0[HEADER_BYTES..].fill(0);
    }
    Ok(())
}

/// Checks the numbers in a block of a quota that was read from the LUN.
pub(crate) fn check_block(b: &Block, kind: Kind) -> Result<(), CheckError> {
    match kind {
        Kind::Quota => quota::read(b).map(|_| ()),
        Kind::Grant => quota::read_grant(b).map(|_| ()),
        _ => Ok(()),
    }
}
