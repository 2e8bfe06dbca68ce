//! Finds out from the LUN alone which hosts use a volume: reads the newest membership record and the heartbeats.
//!
//! `luna mkfs` and `luna fsck` must not write to a volume in use; `luna status LUN` and `luna dump` print what is found here.
//! Invariant: a host counts as live only if its heartbeat changed while it was watched. A host without a change may still be alive, so
//! the messages say "no host seems to".

use anyhow::{Result, bail};
use luna_format::{
    Block, CheckError, VolumeId,
    cluster::{self, BEAT_FREE, BEAT_JOINING, BEAT_LEAVING, BEAT_MEMBER, BEAT_WITHDRAWN, Beat, Record},
    superblock::Superblock,
};
use luna_lun::{Disk, bad_blocks};
use std::collections::BTreeMap;
use std::time::Duration;

/// Reads the block at address `n`.
pub fn read_block(disk: &dyn Disk, n: u64) -> Result<Block> {
    let mut block = Block::zeroed();
    disk.read_at(&mut block.0, n * luna_format::BLOCK_U64)?;
    Ok(block)
}

/// The valid heartbeats, with their slots. Torn or foreign blocks are skipped; fsck reports them. A heartbeat of a newer Luna is an error,
/// because its host may be alive.
pub fn beats(disk: &dyn Disk, volume: VolumeId, sb: &Superblock) -> Result<Vec<(u16, Beat)>> {
    let mut found = Vec::new();
    for slot in 0..sb.slots as u16 {
        let at = sb.beat_start + u64::from(slot);
        let mut block = bad_blocks::read_block(disk, at)?;
        if block.is_unreadable() {
            // A live owner must not be overlooked, and its next heartbeat repairs the block.
            std::thread::sleep(luna_label::heartbeats::watch_time(0));
            block = bad_blocks::read_block(disk, at)?;
        }
        match cluster::read_beat(&block, volume, at, slot) {
            Ok(beat) => found.extend(beat.map(|b| (slot, b))),
            Err(e @ CheckError::Future { .. }) => bail!("{}: {e}", disk.describe()),
            Err(_) => {}
        }
    }
    Ok(found)
}

/// The newest membership record. `None` if the volume was never mounted. A record of a newer Luna is an error, because it may be the newest
/// one.
pub fn newest_record(disk: &dyn Disk, volume: VolumeId, sb: &Superblock) -> Result<Option<Record>> {
    Ok(records(disk, volume, sb)?.pop())
}

/// All membership records that the LUN still has, in order.
pub fn records(disk: &dyn Disk, volume: VolumeId, sb: &Superblock) -> Result<Vec<Record>> {
    let mut all = Vec::new();
    let mut buffer = luna_lun::AlignedBuf::new(64 << 10);
    let per_read = (64 << 10) / luna_format::BLOCK_U64;
    let mut at = 0;
    while at < sb.log_blocks {
        let n = per_read.min(sb.log_blocks - at);
        let bytes = &mut buffer.bytes_mut()[..(n * luna_format::BLOCK_U64) as usize];
        bad_blocks::read_into(disk, bytes, sb.log_start + at)?;
        for (i, chunk) in bytes.chunks(luna_format::BLOCK_BYTES).enumerate() {
            let mut block = luna_format::Block::zeroed();
            block.0.copy_from_slice(chunk);
            match cluster::read_record(&block, volume, sb.log_start, sb.log_blocks, at + i as u64) {
                Ok(Some(r)) => all.push(r),
                Err(e @ CheckError::Future { .. }) => bail!("{}: {e}", disk.describe()),
                _ => {}
            }
        }
        at += n;
    }
    all.sort_unstable_by_key(|r| r.index);
    Ok(all)
}

/// Slots and names of the hosts whose heartbeat changes within 2.5 heartbeat periods (0.5 s to 20 s).
pub fn live(disk: &dyn Disk, volume: VolumeId, sb: &Superblock) -> Result<BTreeMap<u16, String>> {
    let before = beats(disk, volume, sb)?;
    let active = |b: &Beat| matches!(b.state, BEAT_JOINING | BEAT_MEMBER | BEAT_LEAVING);
    let Some(period) = before.iter().filter(|(_, b)| active(b)).map(|(_, b)| u64::from(b.beat_ms)).max() else {
        return Ok(BTreeMap::new());
    };
    std::thread::sleep(Duration::from_millis((period * 5 / 2).clamp(500, 20_000)));
    let after = beats(disk, volume, sb)?;
    let moved = |(slot, b): &(u16, Beat)| before.iter().any(|(s, old)| s == slot && old.counter != b.counter);
    Ok(after.iter().filter(|x| active(&x.1) && moved(x)).map(|(slot, b)| (*slot, cluster::untext(&b.name))).collect())
}

/// Names of the hosts that [`live`] found, for messages.
pub fn names(live: BTreeMap<u16, String>) -> String {
    live.into_values().collect::<Vec<_>>().join(", ")
}

/// The state in a heartbeat as a word.
pub fn beat_state(state: u32) -> &'static str {
    match state {
        BEAT_FREE => "free",
        BEAT_JOINING => "joining",
        BEAT_MEMBER => "member",
        BEAT_LEAVING => "leaving",
        BEAT_WITHDRAWN => "withdrawn",
        _ => "unknown",
    }
}

/// The state of a slot in a membership record as a word.
pub fn slot_state(state: u32) -> &'static str {
    match state {
        cluster::SLOT_FREE => "free",
        cluster::SLOT_MEMBER => "member",
        cluster::SLOT_EVICTED => "evicted",
        cluster::SLOT_FENCED => "fenced",
        cluster::SLOT_JOINED => "joined",
        _ => "unknown",
    }
}
