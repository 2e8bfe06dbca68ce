//! Damage to quotas.

use super::{InjectResult, Injector, NamedInode};
use luna_format::HEADER_BYTES;
use luna_format::inode::{FLAG_QUOTA, S_IFMT, S_IFREG};
use luna_format::quota::{Quota, grant};

fn with_quota(w: &mut Injector) -> Option<NamedInode> {
    w.pick(|n| n.inode.flags & FLAG_QUOTA != 0)
}

/// Changes what a slot may still use.
pub(crate) fn used(w: &mut Injector) -> InjectResult {
    let Some(n) = with_quota(w) else { return Ok(None) };
    w.edit(grant(n.inode.quota, 0), |b| b.0[HEADER_BYTES] ^= 1)?;
    Ok(Some(format!("what slot 0 may use of the quota of inode {}", n.ino)))
}

/// Makes a file count for a quota that does not exist.
pub(crate) fn missing(w: &mut Injector) -> InjectResult {
    let is_empty_file = |n: &NamedInode| n.inode.mode & S_IFMT == S_IFREG && n.inode.blocks == 0 && n.inode.quota == 0;
    let Some(n) = w.pick(is_empty_file) else { return Ok(None) };
    w.edit_inode(n.ino, |i| i.quota = n.ino)?;
    Ok(Some(format!("the quota of inode {}", n.ino)))
}

/// Changes the number of blocks that other versions lend to a file.
pub(crate) fn inherited(w: &mut Injector) -> InjectResult {
    let Some(n) = w.pick(|n| n.inode.quota != 0 && n.inode.family == 0) else { return Ok(None) };
    w.edit_inode(n.ino, |i| i.inherited += 3)?;
    Ok(Some(format!("the shared block count of inode {}", n.ino)))
}

/// Changes the directory of a quota.
pub(crate) fn other_directory(w: &mut Injector) -> InjectResult {
    let Some(n) = with_quota(w) else { return Ok(None) };
    w.edit(n.inode.quota, |b| {
        if let Some(q) = b.view_mut::<Quota>(HEADER_BYTES) {
            q.dir += 1;
        }
    })?;
    Ok(Some(format!("the directory in the quota of inode {}", n.ino)))
}
