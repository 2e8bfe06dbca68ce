//! The limits and the usage of a quota, as `luna quota` and `df` show them.

use luna_format::quota::{Amount, NO_LIMIT};
use luna_format::{BlockNo, Ino};
use std::collections::HashMap;
use std::time::Duration;

/// What a quota allows and what its files use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct QuotaUse {
    /// Address of the quota.
    pub(crate) quota: BlockNo,
    /// Its directory.
    pub(crate) dir: Ino,
    /// The limits. [`NO_LIMIT`]: none.
    pub(crate) limit: Amount,
    /// What is used.
    pub(crate) used: Amount,
    /// Files that were there before the quota are still being counted.
    pub(crate) is_counting: bool,
}

impl QuotaUse {
    /// What may still be used, at least 0. `None`: there is no limit.
    pub(crate) fn left(&self) -> [Option<u64>; 2] {
        let left = (self.limit - self.used).max(Amount::default());
        [(self.limit.blocks, left.blocks), (self.limit.files, left.files)].map(|(limit, left)| (limit < NO_LIMIT).then_some(left as u64))
    }
}

/// What `df` has shown, by the number of the quota.
pub(super) type Shown = HashMap<BlockNo, (Duration, QuotaUse)>;
