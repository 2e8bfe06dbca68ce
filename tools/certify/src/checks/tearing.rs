//! Whether blocks and sectors are written as a whole, and whether the writes of neighbouring sectors disturb each other.
//!
//! A read beside a write may see parts of both versions; Luna reads such a block again. It relies on this: a completed write is whole, and a
//! sector that is at rest has the bytes of one write.

use crate::error::Result;
use crate::finding::{Check, Finding};
use crate::host::{Host, has, versions, write};
use crate::sealed::BLOCK;
use luna_lun::Disk;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Instant;

pub(super) const SHARE: u32 = 12;
/// Each part has at least so many writes, however slow the LUN is.
const MIN_WRITES: u64 = 100;
/// If more of the versions that a reader sees are torn, the LUN does not write a block in one chunk.
const OFTEN_PERCENT: u64 = 20;
/// Each host writes two sectors of the shared range.
const WRITERS: usize = 2;

/// Reads beside writes. Reads in a row that found the same count once.
#[derive(Default)]
struct Seen {
    contents: u64,
    torn_blocks: u64,
    torn_sectors: u64,
}

pub(super) fn run(host: &Host<'_>) -> Result<()> {
    let ways = host.ways()?;
    let found = torn_blocks(host, &ways)?;
    host.judge(vec![found])?;
    let lost = std::thread::scope(|scope| {
        let ways = &ways;
        let writers: Vec<_> = (0..WRITERS).map(|n| scope.spawn(move || write_sector(host, &*ways[n % ways.len()], n))).collect();
        writers.into_iter().filter_map(|writer| writer.join().ok()).collect::<Result<Vec<_>>>()
    })?;
    let (writes, lost) = lost.iter().fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1));
    let found = match lost {
        0 => Check::NEIGHBOURS.ok(format!("{writes} single-sector writes left the adjacent sectors intact")),
        _ => Check::NEIGHBOURS.fails(
            format!("{lost} of {writes} sector writes were undone by writes to adjacent sectors"),
            "guests that use this sector size lose writes",
            "configure the LUN with 4096-byte sectors, or do not use it",
        ),
    };
    host.judge(vec![found.figure("writes", writes as f64).figure("lost_writes", lost as f64)])
}

/// The numbers from 1 on, for a third of the time of this step.
fn rounds(host: &Host<'_>) -> impl Iterator<Item = u64> + use<> {
    let begun = Instant::now();
    let time = host.share(SHARE) / 3;
    (1..).take_while(move |round| *round <= MIN_WRITES || begun.elapsed() < time)
}

fn torn_blocks(host: &Host<'_>, ways: &[Arc<dyn Disk>]) -> Result<Finding> {
    let stamp = host.stamp(5);
    let own = (host.part(host.me()).start, BLOCK);
    let is_over = AtomicBool::new(false);
    write(&*ways[0], stamp, own, 0)?;
    host.team.sync()?;
    let overwrite = || {
        rounds(host).try_fold(0, |incomplete, version| {
            let way = &*ways[version as usize % ways.len()];
            write(way, stamp, own, version)?;
            let found = versions(way, stamp, own)?;
            // a block that is old as a whole is left to `visibility`
            Result::Ok(incomplete + u64::from(found.iter().any(|one| one.is_none() || *one != found[0])))
        })
    };
    let (incomplete, seen) = std::thread::scope(|scope| {
        let reader = scope.spawn(|| watch(host, &*ways[ways.len() - 1], &is_over));
        // the reader runs for as long as any host writes
        let incomplete = host.team.sync().and_then(|()| overwrite()).and_then(|incomplete| host.team.sync().map(|()| incomplete));
        is_over.store(true, Relaxed);
        (incomplete, reader.join().unwrap_or_else(|_| Ok(Seen::default())))
    });
    let incomplete = incomplete?;
    let seen = seen?;
    let (pairs, mixed_blocks, mixed_sectors) = collide(host, ways)?;
    let beside = format!("{} of {} reads during a write were torn", seen.torn_blocks, seen.contents);
    let found = format!("completed writes are intact; {beside}; {mixed_blocks} of {pairs} concurrent write pairs left a mix of both");
    let damage = "the file system and the disk images get corrupted";
    let found = if incomplete > 0 {
        Check::TORN_BLOCKS.fails(format!("{incomplete} completed writes of 4 KiB were stored only in part"), damage, "do not use this LUN")
    } else if mixed_sectors > 0 {
        Check::TORN_BLOCKS.fails(format!("{mixed_sectors} of {pairs} pairs of writes left a torn sector"), damage, "do not use this LUN")
    } else if seen.torn_blocks >= 10 && seen.torn_blocks * 100 > seen.contents * OFTEN_PERCENT {
        Check::TORN_BLOCKS.hurts(found, "Luna retries torn reads, so VMs wait; a guest's own pages can be torn too", "contact the vendor")
    } else {
        Check::TORN_BLOCKS.ok(found)
    };
    let figures =
        [("reads", seen.contents), ("torn_blocks", seen.torn_blocks), ("torn_sectors", seen.torn_sectors), ("mixed_blocks", mixed_blocks)];
    Ok(figures.into_iter().fold(found, |found, (name, count)| found.figure(name, count as f64)))
}

/// Reads the block that the next host overwrites.
fn watch(host: &Host<'_>, way: &dyn Disk, is_over: &AtomicBool) -> Result<Seen> {
    let place = (host.part((host.me() + 1) % host.count()).start, BLOCK);
    let mut seen = Seen::default();
    let mut last = Vec::new();
    while !is_over.load(Relaxed) {
        let now = versions(way, host.stamp(5), place)?;
        if now != last {
            seen.contents += 1;
            seen.torn_sectors += u64::from(now.contains(&None));
            seen.torn_blocks += u64::from(now.iter().any(|one| one.is_none() || *one != now[0]));
        }
        last = now;
    }
    Ok(seen)
}

/// Writes one block over two paths at the same moment. Returns the number of such pairs, of blocks with parts of both, and of torn sectors.
fn collide(host: &Host<'_>, ways: &[Arc<dyn Disk>]) -> Result<(u64, u64, u64)> {
    let stamp = host.stamp(5);
    let place = (host.part(host.me()).start + (1 << 20), BLOCK);
    let start = std::sync::Barrier::new(2);
    let write_over = |way: &dyn Disk, version| {
        start.wait();
        write(way, stamp, place, version)
    };
    rounds(host).try_fold((0, 0, 0), |(pairs, blocks, sectors), round| {
        std::thread::scope(|scope| {
            let other = scope.spawn(|| write_over(&*ways[ways.len() - 1], 2 * round + 1));
            write_over(&*ways[0], 2 * round).and(other.join().unwrap_or(Ok(())))
        })?;
        let found = versions(&*ways[0], stamp, place)?;
        Ok((pairs + 1, blocks + u64::from(found.iter().any(|one| *one != found[0])), sectors + u64::from(found.contains(&None))))
    })
}

/// Overwrites one sector between those of all other writers. Returns the number of writes, and of those that were lost.
fn write_sector(host: &Host<'_>, way: &dyn Disk, writer: usize) -> Result<(u64, u64)> {
    let sector = host.facts.iter().map(|facts| facts.sector_bytes as usize).max().unwrap_or(BLOCK);
    let stamp = host.stamp(6);
    let at = host.work().start + ((writer * host.count() + host.me()) * sector) as u64;
    // reads have whole blocks
    let block = at / BLOCK as u64 * BLOCK as u64;
    let inside = at as usize % BLOCK / crate::stamp::SECTOR;
    rounds(host).try_fold((0, 0), |(writes, lost), version| {
        write(way, stamp, (at, sector), version)?;
        let is_there = || match sector {
            BLOCK => has(way, stamp, (at, sector), version),
            _ => versions(way, stamp, (block, BLOCK)).map(|found| found[inside] == Some(version)),
        };
        // a sector that is lost stays so; a read beside the write of a neighbour may be torn
        Ok((writes + 1, lost + u64::from(!is_there()? && !is_there()?)))
    })
}
