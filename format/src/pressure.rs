//! Decides who yields as a volume or a quota runs out of space. All thresholds of that order are defined here.
//!
//! 1. Background defragmentation stops first. It counts retained images as used, so it never displaces one.
//! 2. Retained images are freed whenever replication or a guest needs their space. Both therefore count that space as free.
//! 3. Replication deletes its base and pauses. That frees only one interval of changes and costs a full comparison later, so it comes late.
//! 4. Guests may use the last block.

/// Background defragmentation copies shared blocks only while this much stays free.
pub const MIN_FREE_PERCENT_FOR_BACKGROUND_DEFRAG: u64 = 12;
/// The same for `luna defrag`, which must not pause replication either.
pub const MIN_FREE_PERCENT_FOR_REQUESTED_DEFRAG: u64 = 5;
/// Below this, deleted data is freed at full speed, so that nothing else has to be given up for space.
pub const MIN_FREE_PERCENT_FOR_PACED_FREEING: u64 = 8;
/// Paused replication resumes here. The gap keeps it from alternating between a pause and a full comparison.
pub const MIN_FREE_PERCENT_TO_RESUME_REPLICATION: u64 = 5;
/// Below this, the sender deletes its snapshots, because VMs matter more than their replica.
pub const MIN_FREE_PERCENT_FOR_REPLICATION: u64 = 3;
/// If metadata can use less of the volume than this, `luna status` warns, and background defragmentation leaves shared blocks alone.
pub const MIN_FREE_PERCENT_FOR_METADATA: u64 = 1;
/// Slightly less than the reserve for metadata, which is 5% of each group, so that guests take little of that while retained images could
/// make room.
const UNDELETE_HEADROOM_PERCENT: u64 = 4;

const _: () = assert!(MIN_FREE_PERCENT_FOR_BACKGROUND_DEFRAG >= MIN_FREE_PERCENT_FOR_REQUESTED_DEFRAG);
const _: () = assert!(MIN_FREE_PERCENT_FOR_REQUESTED_DEFRAG >= MIN_FREE_PERCENT_TO_RESUME_REPLICATION);
const _: () = assert!(MIN_FREE_PERCENT_TO_RESUME_REPLICATION > MIN_FREE_PERCENT_FOR_REPLICATION);
const _: () = assert!(MIN_FREE_PERCENT_FOR_PACED_FREEING > MIN_FREE_PERCENT_FOR_REQUESTED_DEFRAG);
const _: () = assert!(MIN_FREE_PERCENT_FOR_REQUESTED_DEFRAG > UNDELETE_HEADROOM_PERCENT);

/// The space of a volume or a quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// The size of the volume, or the limit of the quota.
    pub total_blocks: u64,
    /// How much of that is free.
    pub free_blocks: u64,
}

impl Space {
    /// The free share, rounded down.
    pub fn free_percent(self) -> u64 {
        (u128::from(self.free_blocks) * 100 / u128::from(self.total_blocks.max(1))).min(100) as u64
    }

    /// The blocks that optional work may take if it must leave this share free.
    pub fn blocks_beyond(self, min_free_percent: u64) -> u64 {
        self.free_blocks.saturating_sub(self.total_blocks.div_ceil(100) * min_free_percent)
    }

    /// Whether the sender may keep its snapshots.
    pub fn allows_replication(self) -> bool {
        self.free_percent() >= MIN_FREE_PERCENT_FOR_REPLICATION
    }

    /// Whether a sender that has no snapshot may take one.
    pub fn allows_resuming_replication(self) -> bool {
        self.free_percent() >= MIN_FREE_PERCENT_TO_RESUME_REPLICATION
    }
}

/// Retained images are freed ahead of need to keep this many blocks of a volume unallocated, so that guests rarely wait for that.
pub fn undelete_headroom_blocks(total_blocks: u64) -> u64 {
    total_blocks / 100 * UNDELETE_HEADROOM_PERCENT
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defragmentation_yields_before_replication() {
        let least_free =
            |allows: fn(Space) -> bool| (0..1000).find(|free_blocks| allows(Space { total_blocks: 1000, free_blocks: *free_blocks }));
        assert_eq!(least_free(|space| space.blocks_beyond(MIN_FREE_PERCENT_FOR_BACKGROUND_DEFRAG) > 0), Some(121));
        assert_eq!(least_free(|space| space.blocks_beyond(MIN_FREE_PERCENT_FOR_REQUESTED_DEFRAG) > 0), Some(51));
        assert_eq!(least_free(Space::allows_resuming_replication), Some(50));
        assert_eq!(least_free(Space::allows_replication), Some(30));
    }

    #[test]
    fn extreme_sizes_do_not_overflow() {
        assert_eq!(Space { total_blocks: u64::MAX, free_blocks: u64::MAX }.free_percent(), 100);
        assert_eq!(Space { total_blocks: 0, free_blocks: 0 }.free_percent(), 0);
        assert_eq!(undelete_headroom_blocks(1000), 40);
        assert_eq!(undelete_headroom_blocks(1 << 34), 687_194_764);
    }
}
