//! Keeps an unfinished sweep findable after a crash, an unmount or a restart.
//!
//! The inode of a deleted snapshot stays in its orphan directory as a *marker*, and names the version that has taken over its blocks.
//! That needs no free space. To everything but this module, the inode counts as freed.
//!
//! Invariant: a marker is only a hint. `FLAG_SWEEP` decides what is swept, so a marker may be freed like any empty orphan.

use crate::error::{FsError, Step, Stop};
use crate::metadata::transaction::{Effect, Tx};
use crate::metadata::{inode, lock_names, orphan, xattr};
use luna_dlm::Mode;
use luna_format::Ino;
use luna_format::inode::{FLAG_ORPHAN, FLAG_REAPING, FLAG_RETAINED, Inode, S_IFREG, SWEEP_MARKER};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Marker {
    pub(crate) heir: Ino,
    /// Of the heir. A later snapshot takes over this value together with the deadlist.
    pub(crate) own_from: u32,
}

/// Disposes of the snapshot `ino` after `version::hand_over`. `before` has its earlier fields. Returns whether it has become a marker.
pub(crate) fn leave_behind(tx: &mut Tx<'_>, ino: Ino, before: &Inode) -> Step<bool> {
    if inode::get(tx, before.successor)?.dropped_first == 0 || before.flags & FLAG_RETAINED != 0 {
        return orphan::free(tx, ino, &Inode { origin: 0, ..*before }).map(|()| false);
    }
    xattr::free(tx, ino, before)?;
    inode::body_mut(tx, ino)?.fill(0);
    inode::update(tx, ino, |fields| {
        *fields = Inode {
            mode: S_IFREG,
            flags: FLAG_ORPHAN | FLAG_REAPING,
            orphan_slot: before.orphan_slot,
            generation: before.generation,
            btime_ns: SWEEP_MARKER,
            size: before.successor,
            atime_ns: before.own_from.into(),
            ..Inode::empty()
        };
    })?;
    tx.effect(Effect::Freed(ino));
    Ok(true)
}

fn fields_of(tx: &mut Tx<'_>, ino: Ino) -> Step<Option<Inode>> {
    tx.need(lock_names::inode(ino), Mode::Ex)?;
    match tx.read(inode::fetch_of(ino)) {
        Err(Stop::Error(FsError::Stale)) => Ok(None),
        block => Ok(Some(*inode::fields(ino, block?)?).filter(Inode::is_sweep_marker)),
    }
}

/// `None` if the inode is anything else.
pub(crate) fn read(tx: &mut Tx<'_>, ino: Ino) -> Step<Option<Marker>> {
    Ok(fields_of(tx, ino)?.map(|fields| Marker { heir: fields.size, own_from: u32::try_from(fields.atime_ns).unwrap_or(0) }))
}

/// Frees the inode if it still is this marker.
pub(crate) fn remove(tx: &mut Tx<'_>, ino: Ino, marker: Marker) -> Step<()> {
    let is_same = read(tx, ino)? == Some(marker);
    fields_of(tx, ino)?.filter(|_| is_same).map_or(Ok(()), |fields| orphan::free(tx, ino, &fields))
}
