//! Free blocks that must not be allocated yet: the freeing transaction is not durable (R9), or they are being discarded,
//! zeroed or filled.

use crate::metadata::cache::{MetadataCache, PendingFree};
use luna_format::BlockNo;
use luna_format::superblock::Superblock;

/// Excludes the run of free blocks at `start` from allocation. The run must be inside one group.
pub(crate) fn add_pending_free(meta: &mut MetadataCache, sb: &Superblock, start: BlockNo, run: PendingFree) {
    remove_pending_free(meta, sb, start);
    if let Some(ag) = sb.ag_of(start) {
        meta.hints.add_pending(ag, run.len);
    }
    meta.pending_free.insert(start, run);
}

/// Makes the run at `start` usable.
pub(crate) fn remove_pending_free(meta: &mut MetadataCache, sb: &Superblock, start: BlockNo) {
    let Some(run) = meta.pending_free.remove(&start) else { return };
    if let Some(ag) = sb.ag_of(start) {
        meta.hints.remove_pending(ag, run.len);
    }
}
