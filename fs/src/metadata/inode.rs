//! Access to inode blocks for operations: the fields and the body of an inode.
//!
//! An inode is verified when its block enters the cache (`format::inode::check`). Reads need CR, changes need EX.

use crate::error::{Fetch, FsError, Step, Stop};
use crate::metadata::transaction::{Effect, Tx};
use crate::metadata::{alloc, lock_names};
use luna_format::inode::{BODY_AT, BODY_BYTES, Inode};
use luna_format::{Block, BlockNo, HEADER_BYTES, Ino, Kind};

/// The request that reads the block of inode `ino`.
pub fn fetch_of(ino: Ino) -> Fetch {
    Fetch { block: ino, kind: Kind::Inode, owner: ino, lock: lock_names::inode(ino) }
}

/// Returns the fields of an inode in use; `Stale` if it was freed. Needs CR.
pub fn get(tx: &mut Tx<'_>, ino: Ino) -> Step<Inode> {
    let found = *fields(ino, tx.read(fetch_of(ino))?)?;
    if found.mode == 0 || found.is_sweep_marker() { Err(FsError::Stale.into()) } else { Ok(found) }
}

/// Creates an inode near another block. `set` sets its other fields.
pub fn create(tx: &mut Tx<'_>, near: BlockNo, set: impl FnOnce(&mut Inode)) -> Step<(Ino, Inode)> {
    let (ino, floor) = alloc::meta_block(tx, near)?;
    tx.need(lock_names::inode(ino), luna_dlm::Mode::Ex)?;
    // All earlier files with this inode number had lower generations.
    let mut new =
        Inode { generation: floor + 1, ctime_ns: tx.now_ns, btime_ns: tx.now_ns, writer_epoch: tx.writer_epoch, ..Inode::empty() };
    set(&mut new);
    let block = tx.create(fetch_of(ino), floor)?;
    *block.view_mut::<Inode>(HEADER_BYTES).ok_or_else(|| damaged(ino))? = new;
    Ok((ino, new))
}

/// Changes the fields of an inode in use. Needs EX.
pub fn update<R>(tx: &mut Tx<'_>, ino: Ino, f: impl FnOnce(&mut Inode) -> R) -> Step<R> {
    let (fields, kept_times) = begin_update(tx, ino)?;
    let result = f(fields);
    if let Some(times) = kept_times {
        fields.mtime_ns = times.mtime_ns;
        fields.ctime_ns = times.ctime_ns;
    }
    Ok(result)
}

/// The times of an inode that an update must not change.
struct KeptTimes {
    mtime_ns: i64,
    ctime_ns: i64,
}

/// The part of [`update`] that is not generic, so that it is not compiled again for each caller.
fn begin_update<'a>(tx: &'a mut Tx<'_>, ino: Ino) -> Step<(&'a mut Inode, Option<KeptTimes>)> {
    tx.need(lock_names::inode(ino), luna_dlm::Mode::Ex)?;
    let old = get(tx, ino)?;
    let keeps_times = tx.meta.inodes_keeping_times.contains(&ino);
    let block = tx.change(fetch_of(ino))?;
    let Some(fields) = block.view_mut::<Inode>(HEADER_BYTES) else { return Err(damaged(ino)) };
    Ok((fields, keeps_times.then_some(KeptTimes { mtime_ns: old.mtime_ns, ctime_ns: old.ctime_ns })))
}

/// Records that the file is used by a writer in the current epoch. Needs EX only if the inode does not say so yet.
pub(crate) fn store_writer_epoch(tx: &mut Tx<'_>, ino: Ino) -> Step<()> {
    let epoch = tx.writer_epoch;
    if get(tx, ino)?.writer_epoch < epoch {
        update(tx, ino, |inode| inode.writer_epoch = epoch)?;
        tx.effect(Effect::WriterEpoch);
    }
    Ok(())
}

/// Adds to the number of blocks of an inode.
pub fn count_blocks(tx: &mut Tx<'_>, ino: Ino, more: i64) -> Step<()> {
    let is_possible = update(tx, ino, |i| i.blocks.checked_add_signed(more).map(|n| i.blocks = n).is_some())?;
    if is_possible { Ok(()) } else { Err(FsError::Damaged { ino, what: "fewer blocks counted than freed" }.into()) }
}

/// Returns the body of an inode in use: inline data, extents or directory records. Needs CR.
pub fn body<'a>(tx: &'a mut Tx<'_>, ino: Ino) -> Step<&'a [u8; BODY_BYTES]> {
    get(tx, ino)?;
    tx.read(fetch_of(ino))?.view::<[u8; BODY_BYTES]>(BODY_AT).ok_or_else(|| damaged(ino))
}

/// Returns the body of an inode in use for changing. Needs EX.
pub fn body_mut<'a>(tx: &'a mut Tx<'_>, ino: Ino) -> Step<&'a mut [u8; BODY_BYTES]> {
    tx.need(lock_names::inode(ino), luna_dlm::Mode::Ex)?;
    get(tx, ino)?;
    tx.change(fetch_of(ino))?.view_mut::<[u8; BODY_BYTES]>(BODY_AT).ok_or_else(|| damaged(ino))
}

pub(super) fn fields(ino: Ino, block: &Block) -> Step<&Inode> {
    block.view::<Inode>(HEADER_BYTES).ok_or_else(|| damaged(ino))
}

fn damaged(ino: Ino) -> Stop {
    FsError::Damaged { ino, what: "the inode block is too short" }.into()
}
