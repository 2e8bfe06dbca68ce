//! Read-after-write consistency: whether a completed write is immediately visible on every path and to every host.
//!
//! The hosts can tell each other that a write has completed only through the LUN. So a host writes one of its blocks, and then writes that
//! version number to its counter block. Any host that has read the counter must find at least that version in the block.
//!
//! This test misses controllers that mirror all writes to each other late but in order. So pairs of hosts also write their own counter and
//! then read their partner's. Of any two such rounds, at least one must see the other's write. Cluster membership relies on this property.

use crate::error::Result;
use crate::finding::{Check, counted};
use crate::host::{Host, versions, write};
use crate::layout::Region;
use crate::stamp::Stamp;
use luna_lun::Disk;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

pub(super) const SHARE: u32 = 10;
/// The number of blocks per host. They are spaced out so that they do not share a cache line in the array.
const BLOCKS: u64 = 16;
const STRIDE_BYTES: u64 = 256 << 10;

/// Rounds of a pair of hosts between two exchanges, and the longest pause after one.
const ROUNDS: u64 = 200;
const PAUSE: Duration = Duration::from_millis(4);

/// How many inconclusive passes may be repeated.
const EXTRA_PASSES: u64 = 16;

#[derive(Default)]
struct Count {
    reads: u64,
    stale: u64,
}

/// Block `BLOCKS` is the counter.
fn region(host: &Host<'_>, owner: usize, block: u64) -> Region {
    Region::block(host.part(owner).start + block * STRIDE_BYTES)
}

/// Whether the whole block is older than `min_version`. A block that is being written may be a mixture, which `tearing` checks.
fn is_stale(disk: &dyn Disk, stamp: Stamp, region: Region, min_version: u64) -> Result<bool> {
    Ok(versions(disk, stamp, region)?.iter().all(|version| version.is_some_and(|version| version < min_version)))
}

pub(super) fn run(host: &Host<'_>) -> Result<()> {
    let paths = host.open_paths()?;
    let stamp = host.stamp(4);
    let is_over = AtomicBool::new(false);
    (0..=BLOCKS).try_for_each(|block| write(&*paths[0], stamp, region(host, host.me(), block), 0))?;
    host.team.sync()?;
    let (own, others) = std::thread::scope(|scope| {
        let reader = scope.spawn(|| read_others(host, &paths, &is_over));
        let own = write_own(host, &paths);
        is_over.store(true, Relaxed);
        (own, reader.join().unwrap_or_else(|_| Ok(Count::default())))
    });
    let own = own?;
    let others = others?;
    let pairs = write_then_read(host, &paths)?;
    let reads = own.reads + others.reads + pairs.reads;
    let stale = own.stale + others.stale + pairs.stale;
    let found = match stale {
        0 if host.count() == 1 && paths.len() == 1 => Check::VISIBILITY.skipped("needs a second host or path"),
        0 => Check::VISIBILITY
            .ok(format!("{reads} reads after writes, by {} on every path, returned the new data", counted(host.count(), "host"))),
        _ => Check::VISIBILITY.fails(
            format!("{stale} of {reads} reads returned stale data after a completed write"),
            "the file system and the disk images get corrupted as soon as two hosts or paths use them",
            "disable any cache that is private to a controller, path or host, or do not use this LUN",
        ),
    };
    host.share_findings(vec![found.figure("reads", reads as f64).figure("stale_reads", stale as f64)])
}

/// Writes over each path in turn, and reads over all of them.
fn write_own(host: &Host<'_>, paths: &[Arc<dyn Disk>]) -> Result<Count> {
    let begun = Instant::now();
    let stamp = host.stamp(4);
    let mut count = Count::default();
    for version in (1..).take_while(|version| *version <= 4 * BLOCKS || begun.elapsed() < host.share(SHARE) * 2 / 3) {
        let block = region(host, host.me(), version % BLOCKS);
        let path = &paths[fastrand::usize(..paths.len())];
        write(&**path, stamp, block, version)?;
        write(&**path, stamp, region(host, host.me(), BLOCKS), version)?;
        for path in paths {
            count.reads += 1;
            count.stale += u64::from(is_stale(&**path, stamp, block, version)?);
        }
    }
    Ok(count)
}

fn read_others(host: &Host<'_>, paths: &[Arc<dyn Disk>], is_over: &AtomicBool) -> Result<Count> {
    let stamp = host.stamp(4);
    let mut count = Count::default();
    let any = || &*paths[fastrand::usize(..paths.len())];
    for other in (0..host.count()).filter(|other| *other != host.me()).cycle().take_while(|_| !is_over.load(Relaxed)) {
        let Some(newest) = versions(any(), stamp, region(host, other, BLOCKS))?[0] else { continue };
        // the newest block, and an older one: a cache then holds blocks of all ages
        for version in [newest, newest.saturating_sub(fastrand::u64(..BLOCKS))] {
            count.reads += 1;
            count.stale += u64::from(is_stale(any(), stamp, region(host, other, version % BLOCKS), version)?);
        }
    }
    Ok(count)
}

/// A host's partners are the hosts whose number differs from its own in one bit, so some pair spans any division into two groups.
fn write_then_read(host: &Host<'_>, paths: &[Arc<dyn Disk>]) -> Result<Count> {
    let stamp = host.stamp(11);
    let bits = host.count().next_power_of_two().ilog2();
    let mut count = Count::default();
    let passes = ((host.share(SHARE) / 3).as_millis() / (PAUSE * ROUNDS as u32).as_millis()).max(bits.into()) as u64;
    let counter = |owner| region(host, owner, BLOCKS);
    write(&*paths[0], stamp, counter(host.me()), 0)?;
    let mut done = 0;
    for pass in (0..passes + EXTRA_PASSES).filter(|_| bits > 0) {
        if done == passes {
            break;
        }
        let partner = host.me() ^ (1 << (done % u64::from(bits)));
        let first = pass * ROUNDS + 1;
        let mut seen = Vec::new();
        host.team.sync()?;
        // all paths of a host take part in turn, and those of the partner in another order
        let path = &*paths[((pass as usize / bits as usize) >> usize::from(host.me() > partner)) % paths.len()];
        for version in (first..first + ROUNDS).filter(|_| partner < host.count()) {
            write(path, stamp, counter(host.me()), version)?;
            // a torn block proves nothing
            seen.push(versions(path, stamp, counter(partner))?[0].unwrap_or(u64::MAX));
            std::thread::sleep(PAUSE.mul_f32(fastrand::f32()));
        }
        let all = host.team.exchange(&seen)?;
        // A pass proves nothing if one host finished before the other began.
        done += u64::from(all.iter().flatten().any(|version| (first..first + ROUNDS - 1).contains(version)));
        let theirs = all.get(partner).cloned().unwrap_or_default();
        count.reads += seen.len() as u64;
        count.stale += missed(first, &seen, &theirs);
    }
    Ok(count)
}

/// Counts this host's rounds for which a round of the partner exists such that neither saw the other. Versions start at `first`.
fn missed(first: u64, own: &[u64], theirs: &[u64]) -> u64 {
    let is_missed = |(mine, seen): &(u64, &u64)| (first..).zip(theirs).any(|(other, seen_by_other)| **seen < other && seen_by_other < mine);
    (first..).zip(own).filter(is_missed).count() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_of_two_rounds_must_see_the_other() {
        assert_eq!(missed(1, &[0, 0], &[2, 2]), 0, "one after the other");
        assert_eq!(missed(1, &[0, 1], &[1, 2]), 0, "in turns");
        assert_eq!(missed(1, &[1, 2], &[1, 2]), 0, "both write, then both read");
        assert_eq!(missed(1, &[0, 1], &[0, 1]), 2, "each write arrives a round late");
    }
}
