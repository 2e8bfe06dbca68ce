//! Finds the next allocation group that offers enough of something, in logarithmic time.
//!
//! Each group has one number in each column. A binary tree holds the maximum of each column, with one leaf for a bucket of adjacent groups.

use std::ops::Range;

/// A change recomputes a whole bucket, and a search examines one.
pub(super) const GROUPS_PER_BUCKET: usize = 16;

#[derive(Debug, Default)]
pub(super) struct GroupIndex<const COLUMNS: usize> {
    /// The root is at 1, the children of `n` are at `2 * n` and `2 * n + 1`, and the second half holds the buckets.
    nodes: Vec<[u32; COLUMNS]>,
}

impl<const COLUMNS: usize> GroupIndex<COLUMNS> {
    /// An index in which no group offers anything.
    pub(super) fn new(groups: usize) -> Self {
        Self { nodes: vec![[0; COLUMNS]; 2 * groups.div_ceil(GROUPS_PER_BUCKET).next_power_of_two()] }
    }

    pub(super) fn set(&mut self, bucket: usize, mut maxima: [u32; COLUMNS]) {
        let mut node = self.nodes.len() / 2 + bucket;
        while node > 0 && self.nodes[node] != maxima {
            self.nodes[node] = maxima;
            maxima = std::array::from_fn(|column| maxima[column].max(self.nodes[node ^ 1][column]));
            node /= 2;
        }
    }

    pub(super) fn maxima(&self, bucket: usize) -> [u32; COLUMNS] {
        self.nodes[self.nodes.len() / 2 + bucket]
    }

    /// The groups of `range` that lie in the first bucket whose maxima are enough.
    pub(super) fn first_bucket(&self, range: Range<usize>, is_enough: impl Fn(&[u32; COLUMNS]) -> bool) -> Option<Range<usize>> {
        let first_leaf = self.nodes.len() / 2;
        let mut node = first_leaf + range.start / GROUPS_PER_BUCKET;
        loop {
            if !is_enough(self.nodes.get(node)?) {
                // Continue with the largest subtree that begins after this one. At the right edge, that leads back to the root.
                node = Some((node + 1) >> node.trailing_ones()).filter(|next| *next > 1)?;
            } else if node < first_leaf {
                node *= 2;
            } else {
                let first = (node - first_leaf) * GROUPS_PER_BUCKET;
                return Some(first.max(range.start)..range.end.min(first + GROUPS_PER_BUCKET)).filter(|groups| !groups.is_empty());
            }
        }
    }
}
