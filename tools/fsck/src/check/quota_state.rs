//! The quota accounting of a check, and the corrections that it passes to a repair.

use luna_format::quota::Amount;
use luna_format::{BlockNo, Ino};
use std::collections::BTreeMap;

/// The values of the quota fields of an inode.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InodeCharge {
    pub(crate) ino: Ino,
    pub(crate) quota: BlockNo,
    pub(crate) inherited: i64,
}

/// The corrections that resolve all findings about quotas.
#[derive(Debug, Default)]
pub(crate) struct QuotaFixes {
    /// The inodes to correct.
    pub(crate) inodes: Vec<InodeCharge>,
    /// The quotas to correct, each with its actual usage.
    pub(crate) quotas: Vec<(BlockNo, Amount)>,
}

/// Quota usage according to the inodes.
#[derive(Default)]
pub(super) struct Quotas {
    /// The directory of each quota.
    pub(super) dirs: BTreeMap<BlockNo, Ino>,
    /// The total that is charged to each quota.
    pub(super) used: BTreeMap<BlockNo, Amount>,
    /// Inodes whose quota was not found yet.
    pub(super) unresolved: Vec<InodeCharge>,
    pub(super) fixes: QuotaFixes,
}
