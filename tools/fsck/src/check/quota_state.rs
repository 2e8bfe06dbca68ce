//! What a check remembers about quotas, and what a repair must correct in them.

use luna_format::quota::Amount;
use luna_format::{BlockNo, Ino};
use std::collections::BTreeMap;

/// What a repair must write so that the findings about quotas disappear.
#[derive(Debug, Default)]
pub(crate) struct QuotaFixes {
    /// Inodes with the right quota and number of inherited blocks.
    pub(crate) inodes: Vec<(Ino, BlockNo, i64)>,
    /// Quotas, with what is used.
    pub(crate) quotas: Vec<(BlockNo, Amount)>,
}

/// What the inodes say about quotas.
#[derive(Default)]
pub(super) struct Quotas {
    /// The directory of each quota.
    pub(super) dirs: BTreeMap<BlockNo, Ino>,
    /// What counts for each quota.
    pub(super) used: BTreeMap<BlockNo, Amount>,
    /// Inodes whose quota was not found yet.
    pub(super) strays: Vec<(Ino, BlockNo, i64)>,
    pub(super) fixes: QuotaFixes,
}
