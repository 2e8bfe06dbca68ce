//! Reads the heartbeats on a LUN, and watches whether members write to it.
//!
//! Every member writes its heartbeat to all LUNs of the volume, so this works on each of them. Nothing is written.

use luna_format::cluster::{BEAT_LEAVING, BEAT_MEMBER, Beat, read_beat};
use luna_format::superblock::Superblock;
use luna_format::{Block, Slot, VolumeId};
use luna_lun::{Disk, LunError, bad_blocks};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(25);
const MIN_WATCH_MS: u64 = 500;
const MAX_WATCH_MS: u64 = 20_000;

/// The heartbeat of each slot; `None` where there is no valid one.
pub fn read(disk: &dyn Disk, volume: VolumeId, sb: &Superblock) -> Result<Vec<Option<Beat>>, LunError> {
    let blocks = bad_blocks::read_blocks(disk, sb.beat_start, sb.slots.into())?;
    let parse = |(slot, block): (Slot, Block)| read_beat(&block, volume, sb.beat_start + u64::from(slot), slot).ok().flatten();
    Ok((0..).zip(blocks).map(parse).collect())
}

fn is_of_member(beat: &Beat) -> bool {
    matches!(beat.state, BEAT_MEMBER | BEAT_LEAVING)
}

/// Whether a member has written a heartbeat between two reads.
pub fn has_member_written(before: &[Option<Beat>], after: &[Option<Beat>]) -> bool {
    before.iter().zip(after).any(|(old, new)| old != new && new.as_ref().is_some_and(is_of_member))
}

/// How long it takes until a running host with this heartbeat period must have written again: 2.5 periods, within limits.
pub fn watch_time(period_ms: u64) -> Duration {
    Duration::from_millis((period_ms * 5 / 2).clamp(MIN_WATCH_MS, MAX_WATCH_MS))
}

/// Waits for up to [`watch_time`] until a member has written since `before` was read, and returns whether one has.
pub fn wait_for_member(disk: &dyn Disk, volume: VolumeId, sb: &Superblock, before: &[Option<Beat>]) -> Result<bool, LunError> {
    let period_ms = before.iter().flatten().map(|beat| u64::from(beat.beat_ms)).max().unwrap_or(0);
    let deadline = Instant::now() + watch_time(period_ms);
    loop {
        // The last read must begin after the deadline, even on a slow LUN.
        let is_last = Instant::now() >= deadline;
        let has_written = has_member_written(before, &read(disk, volume, sb)?);
        if has_written || is_last {
            return Ok(has_written);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Whether members write to this LUN now. Returns at once if all of them have unmounted.
pub fn is_live(disk: &dyn Disk, volume: VolumeId, sb: &Superblock) -> Result<bool, LunError> {
    let before = read(disk, volume, sb)?;
    Ok(before.iter().flatten().any(is_of_member) && wait_for_member(disk, volume, sb, &before)?)
}
