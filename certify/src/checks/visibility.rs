//! Whether a completed write is read at once, over each path and by each host.
//!
//! Between hosts, only the LUN can say that a write has completed. So a host writes one of its blocks, and then the number of that write to
//! its counter. Another host that has read the counter must find at least this version in the block.

use crate::error::Result;
use crate::finding::{Check, counted};
use crate::host::{Host, versions, write};
use crate::sealed::BLOCK;
use crate::stamp::Stamp;
use luna_lun::Disk;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Instant;

pub(super) const SHARE: u32 = 10;
/// Blocks of a host. They lie apart, so that they are not in one line of a cache.
const BLOCKS: u64 = 16;
const DISTANCE: u64 = 256 << 10;

#[derive(Default)]
struct Count {
    reads: u64,
    stale: u64,
}

/// Block `BLOCKS` is the counter.
fn place(host: &Host<'_>, owner: usize, block: u64) -> (u64, usize) {
    (host.part(owner).start + block * DISTANCE, BLOCK)
}

/// Whether the whole block is older than `least`. One that is being written may be a mixture, which is left to `tearing`.
fn is_stale(disk: &dyn Disk, stamp: Stamp, place: (u64, usize), least: u64) -> Result<bool> {
    Ok(versions(disk, stamp, place)?.iter().all(|version| version.is_some_and(|version| version < least)))
}

pub(super) fn run(host: &Host<'_>) -> Result<()> {
    let (ways, stamp, is_over) = (host.ways()?, host.stamp(4), AtomicBool::new(false));
    (0..=BLOCKS).try_for_each(|block| write(&*ways[0], stamp, place(host, host.me(), block), 0))?;
    host.team.sync()?;
    let (own, others) = std::thread::scope(|scope| {
        let reader = scope.spawn(|| read_others(host, &ways, &is_over));
        let own = write_own(host, &ways);
        is_over.store(true, Relaxed);
        (own, reader.join().unwrap_or_else(|_| Ok(Count::default())))
    });
    let (own, others) = (own?, others?);
    let (reads, stale) = (own.reads + others.reads, own.stale + others.stale);
    let found = match stale {
        0 if host.count() == 1 && ways.len() == 1 => Check::VISIBILITY.skipped("needs a second host or path"),
        0 => Check::VISIBILITY
            .ok(format!("{reads} reads after writes, of {} over each path, found the new data", counted(host.count(), "host"))),
        _ => Check::VISIBILITY.fails(
            format!("{stale} of {reads} reads found old data after a completed write"),
            "the file system and the disks of guests are damaged as soon as two hosts or paths use them",
            "switch off caches of single controllers, paths or hosts; else do not use this LUN",
        ),
    };
    host.judge(vec![found.figure("reads", reads as f64).figure("stale_reads", stale as f64)])
}

/// Writes over each path in turn, and reads over all of them.
fn write_own(host: &Host<'_>, ways: &[Arc<dyn Disk>]) -> Result<Count> {
    let (begun, stamp, mut count) = (Instant::now(), host.stamp(4), Count::default());
    for version in (1..).take_while(|version| *version <= 4 * BLOCKS || begun.elapsed() < host.share(SHARE)) {
        let (block, way) = (place(host, host.me(), version % BLOCKS), &ways[fastrand::usize(..ways.len())]);
        write(&**way, stamp, block, version)?;
        write(&**way, stamp, place(host, host.me(), BLOCKS), version)?;
        for way in ways {
            count.reads += 1;
            count.stale += u64::from(is_stale(&**way, stamp, block, version)?);
        }
    }
    Ok(count)
}

fn read_others(host: &Host<'_>, ways: &[Arc<dyn Disk>], is_over: &AtomicBool) -> Result<Count> {
    let (stamp, mut count) = (host.stamp(4), Count::default());
    let any = || &*ways[fastrand::usize(..ways.len())];
    for other in (0..host.count()).filter(|other| *other != host.me()).cycle().take_while(|_| !is_over.load(Relaxed)) {
        let Some(newest) = versions(any(), stamp, place(host, other, BLOCKS))?[0] else { continue };
        // the newest block, and an older one: a cache then holds blocks of all ages
        for version in [newest, newest.saturating_sub(fastrand::u64(..BLOCKS))] {
            count.reads += 1;
            count.stale += u64::from(is_stale(any(), stamp, place(host, other, version % BLOCKS), version)?);
        }
    }
    Ok(count)
}
