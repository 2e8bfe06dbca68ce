//! Atomicity checks: whether blocks and sectors are written whole, and whether writes to adjacent sectors interfere.
//!
//! A read that overlaps a write may see parts of both versions, and Luna then repeats the read. Luna does require that a completed write is
//! whole, and that a sector with no write in flight holds the bytes of a single write.

use crate::error::Result;
use crate::finding::{Check, Finding};
use crate::host::{Host, has, versions, write};
use crate::layout::Region;
use crate::sealed::BLOCK;
use luna_lun::Disk;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Instant;

pub(super) const SHARE: u32 = 12;
/// The minimum number of writes in each phase, however slow the LUN is.
const MIN_WRITES: u64 = 100;
/// If a reader sees more torn blocks than this, the LUN does not write a block as a unit.
const MAX_TORN_PERCENT: u64 = 20;
/// Each host writes two sectors of the shared range.
const WRITERS: usize = 2;

/// Statistics of reads that overlap writes. Consecutive reads with the same result count once.
#[derive(Default)]
struct Seen {
    contents: u64,
    torn_blocks: u64,
    torn_sectors: u64,
}

/// Statistics of pairs of concurrent writes to the same block.
#[derive(Default)]
struct Collisions {
    pairs: u64,
    /// Blocks that held parts of both writes afterwards.
    mixed_blocks: u64,
    /// Blocks that had a torn sector afterwards.
    mixed_sectors: u64,
}

#[derive(Default)]
struct SectorWrites {
    writes: u64,
    lost: u64,
}

pub(super) fn run(host: &Host<'_>) -> Result<()> {
    let paths = host.open_paths()?;
    let found = torn_blocks(host, &paths)?;
    host.share_findings(vec![found])?;
    let results = std::thread::scope(|scope| {
        let paths = &paths;
        let writers: Vec<_> = (0..WRITERS).map(|n| scope.spawn(move || write_sector(host, &*paths[n % paths.len()], n))).collect();
        writers.into_iter().filter_map(|writer| writer.join().ok()).collect::<Result<Vec<_>>>()
    })?;
    let writes: u64 = results.iter().map(|result| result.writes).sum();
    let lost: u64 = results.iter().map(|result| result.lost).sum();
    let found = match lost {
        0 => Check::NEIGHBOURS.ok(format!("{writes} single-sector writes left the adjacent sectors intact")),
        _ => Check::NEIGHBOURS.fails(
            format!("{lost} of {writes} sector writes were undone by writes to adjacent sectors"),
            "guests that use this sector size lose writes",
            "configure the LUN with 4096-byte sectors, or do not use it",
        ),
    };
    host.share_findings(vec![found.figure("writes", writes as f64).figure("lost_writes", lost as f64)])
}

/// Counts rounds from 1 for a third of this step's duration.
fn rounds(host: &Host<'_>) -> impl Iterator<Item = u64> + use<> {
    let begun = Instant::now();
    let time = host.share(SHARE) / 3;
    (1..).take_while(move |round| *round <= MIN_WRITES || begun.elapsed() < time)
}

fn torn_blocks(host: &Host<'_>, paths: &[Arc<dyn Disk>]) -> Result<Finding> {
    let stamp = host.stamp(5);
    let own = Region::block(host.part(host.me()).start);
    let is_over = AtomicBool::new(false);
    write(&*paths[0], stamp, own, 0)?;
    host.team.sync()?;
    let overwrite = || {
        rounds(host).try_fold(0, |incomplete, version| {
            let path = &*paths[version as usize % paths.len()];
            write(path, stamp, own, version)?;
            let found = versions(path, stamp, own)?;
            // A block that is entirely stale is reported by `visibility` instead.
            Result::Ok(incomplete + u64::from(found.iter().any(|one| one.is_none() || *one != found[0])))
        })
    };
    let (incomplete, seen) = std::thread::scope(|scope| {
        let reader = scope.spawn(|| watch(host, &*paths[paths.len() - 1], &is_over));
        // the reader runs for as long as any host writes
        let incomplete = host.team.sync().and_then(|()| overwrite()).and_then(|incomplete| host.team.sync().map(|()| incomplete));
        is_over.store(true, Relaxed);
        (incomplete, reader.join().unwrap_or_else(|_| Ok(Seen::default())))
    });
    let incomplete = incomplete?;
    let seen = seen?;
    let Collisions { pairs, mixed_blocks, mixed_sectors } = collide(host, paths)?;
    let torn_reads = format!("{} of {} reads during a write were torn", seen.torn_blocks, seen.contents);
    let found = format!("completed writes are intact; {torn_reads}; {mixed_blocks} of {pairs} concurrent write pairs left a mix of both");
    let damage = "the file system and the disk images get corrupted";
    let found = if incomplete > 0 {
        Check::TORN_BLOCKS.fails(format!("{incomplete} completed writes of 4 KiB were stored only in part"), damage, "do not use this LUN")
    } else if mixed_sectors > 0 {
        Check::TORN_BLOCKS.fails(format!("{mixed_sectors} of {pairs} pairs of writes left a torn sector"), damage, "do not use this LUN")
    } else if seen.torn_blocks >= 10 && seen.torn_blocks * 100 > seen.contents * MAX_TORN_PERCENT {
        Check::TORN_BLOCKS.warns(found, "Luna retries torn reads, so VMs wait; a guest's own pages can be torn too", "contact the vendor")
    } else {
        Check::TORN_BLOCKS.ok(found)
    };
    let figures =
        [("reads", seen.contents), ("torn_blocks", seen.torn_blocks), ("torn_sectors", seen.torn_sectors), ("mixed_blocks", mixed_blocks)];
    Ok(figures.into_iter().fold(found, |found, (name, count)| found.figure(name, count as f64)))
}

/// Reads the block that the next host overwrites.
fn watch(host: &Host<'_>, path: &dyn Disk, is_over: &AtomicBool) -> Result<Seen> {
    let region = Region::block(host.part((host.me() + 1) % host.count()).start);
    let mut seen = Seen::default();
    let mut last = Vec::new();
    while !is_over.load(Relaxed) {
        let now = versions(path, host.stamp(5), region)?;
        if now != last {
            seen.contents += 1;
            seen.torn_sectors += u64::from(now.contains(&None));
            seen.torn_blocks += u64::from(now.iter().any(|one| one.is_none() || *one != now[0]));
        }
        last = now;
    }
    Ok(seen)
}

/// Repeatedly writes the same block over two paths concurrently.
fn collide(host: &Host<'_>, paths: &[Arc<dyn Disk>]) -> Result<Collisions> {
    let stamp = host.stamp(5);
    let region = Region::block(host.part(host.me()).start + (1 << 20));
    let start = std::sync::Barrier::new(2);
    let write_over = |path: &dyn Disk, version| {
        start.wait();
        write(path, stamp, region, version)
    };
    rounds(host).try_fold(Collisions::default(), |mut total, round| {
        std::thread::scope(|scope| {
            let other = scope.spawn(|| write_over(&*paths[paths.len() - 1], 2 * round + 1));
            write_over(&*paths[0], 2 * round).and(other.join().unwrap_or(Ok(())))
        })?;
        let found = versions(&*paths[0], stamp, region)?;
        total.pairs += 1;
        total.mixed_blocks += u64::from(found.iter().any(|one| *one != found[0]));
        total.mixed_sectors += u64::from(found.contains(&None));
        Ok(total)
    })
}

/// Repeatedly overwrites one sector that lies between the sectors of the other writers.
fn write_sector(host: &Host<'_>, path: &dyn Disk, writer: usize) -> Result<SectorWrites> {
    let sector = host.facts.iter().map(|facts| facts.sector_bytes as usize).max().unwrap_or(BLOCK);
    let stamp = host.stamp(6);
    let at = host.test_area().start + ((writer * host.count() + host.me()) * sector) as u64;
    // Reads must cover whole blocks.
    let block = at / BLOCK as u64 * BLOCK as u64;
    let inside = at as usize % BLOCK / crate::stamp::SECTOR;
    rounds(host).try_fold(SectorWrites::default(), |SectorWrites { writes, lost }, version| {
        write(path, stamp, Region { at, len: sector }, version)?;
        let is_there = || match sector {
            BLOCK => has(path, stamp, Region { at, len: sector }, version),
            _ => versions(path, stamp, Region::block(block)).map(|found| found[inside] == Some(version)),
        };
        // Read twice: a lost write stays lost, whereas one read may merely be torn by a write to an adjacent sector.
        let is_lost = !is_there()? && !is_there()?;
        Ok(SectorWrites { writes: writes + 1, lost: lost + u64::from(is_lost) })
    })
}
