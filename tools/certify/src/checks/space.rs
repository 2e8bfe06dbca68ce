//! Checks of discard and write-zeroes: their effect on the range itself, on adjacent blocks, and on the array's thin pool.
//!
//! The ranges are deliberately not aligned to the units in which arrays reclaim space.

use crate::error::Result;
use crate::facts;
use crate::finding::{Advice, Check, Finding, format_duration};
use crate::host::{Host, has, read, write};
use crate::layout::{MIB, Region};
use crate::sealed::BLOCK;
use luna_lun::{LunSpec, device, inquiry};
use std::ops::Range;
use std::time::{Duration, Instant};

/// Blocks that are left alone at each end of a range.
const EDGE_BYTES: usize = 3 * BLOCK;
const ZERO_BYTES: u64 = 4 * MIB;
/// If discarding one file takes longer than this, the LUN is better trimmed at night.
const SLOW_DISCARD: Duration = Duration::from_secs(2);

const NO_DISCARDS: &str = "none for a new volume, which then sends no discards";

pub(super) fn run(host: &Host<'_>) -> Result<()> {
    zeroes(host)?;
    let found = match (host.is_first(), host.own_facts().can_discard) {
        (false, _) => Vec::new(),
        (_, true) => vec![discard(host)?],
        _ => vec![Check::DISCARD.warns(
            "the LUN does not support discards",
            "a thin pool cannot reclaim space",
            "none, unless the LUN is thin-provisioned",
        )],
    };
    host.share_findings(found)
}

fn chunks(range: &Range<u64>) -> impl Iterator<Item = Region> + use<> {
    let end = range.end;
    range.clone().step_by(MIB as usize).map(move |at| Region { at, len: MIB.min(end - at) as usize })
}

fn inner(range: &Range<u64>) -> Range<u64> {
    range.start + EDGE_BYTES as u64..range.end - EDGE_BYTES as u64
}

fn fill(host: &Host<'_>, check: u64, range: &Range<u64>) -> Result<()> {
    chunks(range).try_for_each(|region| write(&*host.disk(), host.stamp(check), region, 1))?;
    Ok(host.disk().flush()?)
}

/// Reads the blocks at both ends of a range.
fn edges(host: &Host<'_>, range: &Range<u64>) -> Result<[Vec<u8>; 2]> {
    Ok([read(&*host.disk(), range.start, EDGE_BYTES)?, read(&*host.disk(), range.end - EDGE_BYTES as u64, EDGE_BYTES)?])
}

/// The first host zeroes ranges in both ways that a mount does. All hosts read the old data first, so that any cache holds it.
fn zeroes(host: &Host<'_>) -> Result<()> {
    let disk = host.disk();
    let start = host.test_area().start;
    let ranges = [start..start + ZERO_BYTES, start + ZERO_BYTES..start + 2 * ZERO_BYTES];
    if host.is_first() {
        ranges.iter().try_for_each(|range| fill(host, 7, range))?;
    }
    host.team.sync()?;
    read(&*disk, start, 2 * ZERO_BYTES as usize)?;
    let before = [edges(host, &ranges[0])?, edges(host, &ranges[1])?];
    host.team.sync()?;
    let begun = Instant::now();
    let len = ZERO_BYTES - 2 * EDGE_BYTES as u64;
    if host.is_first() {
        disk.write_zeroes(inner(&ranges[0]).start, len)?;
        disk.allocate(inner(&ranges[1]).start, len)?;
    }
    let took = host.team.exchange(&begun.elapsed())?[0];
    let mut found = Check::ZEROES
        .ok(format!("zeroed ranges read as zeroes on all hosts, and adjacent blocks are intact; 8 MiB took {}", format_duration(took)));
    for (range, before) in ranges.iter().zip(before) {
        let change = "set provisioning_mode to 'disabled' and max_write_same_blocks to 0 on each path, or do not use this LUN";
        if read(&*disk, inner(range).start, len as usize)?.iter().any(|byte| *byte != 0) {
            let means = "new images and the file system find old data where they expect zeroes";
            found = Check::ZEROES.fails("a range that was zeroed still has old data", means, change);
        } else if edges(host, range)? != before {
            found = Check::ZEROES.fails("zeroing a range changed adjacent blocks", "VMs lose data", change);
        }
    }
    host.share_findings(vec![found.time("zeroes_ms", took)])
}

/// The allocated bytes of the range or of the whole LUN, or `None` if the LUN does not report them. Only differences are meaningful.
fn used_bytes(host: &Host<'_>, range: &Range<u64>) -> Option<u64> {
    let LunSpec::Path(lun) = &host.link.spec else { return None };
    let sector = host.own_facts().sector_bytes;
    let by_scsi = || {
        let path = device::reachable_paths(host.registration.device.as_ref()?).into_iter().next()?;
        inquiry::mapped_bytes(&path, sector.into(), (range.start, range.end - range.start)).ok()
    };
    facts::used_bytes(lun, sector).or_else(by_scsi)
}

/// Luna reuses a range as soon as its discard completes, so an array that defers the work could erase newer data.
fn erases_later_writes(host: &Host<'_>, range: &Range<u64>) -> Result<bool> {
    let paths = host.open_paths()?;
    let stamp = host.stamp(10);
    let first = &*paths[0];
    let last = &*paths[paths.len() - 1];
    let regions = || chunks(range).map(|chunk| Region::block(chunk.at + MIB / 2));
    regions().try_for_each(|region| write(first, stamp, region, 1))?;
    first.discard(range.start, range.end - range.start)?;
    regions().try_for_each(|region| write(last, stamp, region, 2))?;
    host.control.sleep(host.share(2).max(Duration::from_millis(500)))?;
    regions().try_fold(false, |is_erased, region| Ok(is_erased || !has(first, stamp, region, 2)?))
}

fn discard(host: &Host<'_>) -> Result<Finding> {
    // some pools have units of hundreds of MiB
    let mib = host.share(100).as_secs().clamp(8, 512).min((host.part(0).end - host.part(0).start) / MIB);
    let disk = host.disk();
    let range = host.test_area().start..host.test_area().start + mib * MIB;
    fill(host, 8, &range)?;
    let used = used_bytes(host, &range);
    let before = edges(host, &range)?;
    let begun = Instant::now();
    disk.discard(inner(&range).start, mib * MIB - 2 * EDGE_BYTES as u64)?;
    let took = begun.elapsed();
    disk.flush()?;
    if edges(host, &range)? != before {
        let found = "a discard changed blocks outside its range";
        return Ok(Check::DISCARD.fails(found, "deleting one image corrupts others", NO_DISCARDS));
    }
    let mut zeroes = 0;
    let mut old = 0;
    for chunk in chunks(&range).skip(1).take(mib as usize - 2) {
        zeroes += u64::from(read(&*disk, chunk.at, chunk.len)?.iter().all(|byte| *byte == 0));
        old += u64::from(has(&*disk, host.stamp(8), chunk, 1)?);
    }
    let content = match mib - 2 {
        all if zeroes == all => "zeroes",
        all if old == all => "the old data",
        _ => "a mixture",
    };
    let freed = used.zip(used_bytes(host, &range)).map(|(before, after)| before.saturating_sub(after) / MIB);
    if erases_later_writes(host, &range)? {
        let found = "a discard erased blocks that were written after it completed";
        return Ok(Check::DISCARD.fails(found, "a new image loses data where it reuses the space of a deleted one", NO_DISCARDS));
    }
    let pool = freed.map_or("the LUN does not report reclaimed space".into(), |mib| format!("the pool reclaimed {mib} MiB"));
    let found = format!("discarding {mib} MiB took {}, and the range then reads as {content}; {pool}", format_duration(took));
    let found = match took > SLOW_DISCARD {
        true => Check::DISCARD.warns(found, "VMs wait while an image is deleted", "mount without discard, and run luna trim at night"),
        false => Check::DISCARD.ok(found).advise(Advice { discard: freed != Some(0), ..Advice::default() }),
    };
    let found = found.time("discard_ms", took).figure("discarded_mib", mib as f64);
    Ok(freed.into_iter().fold(found, |found, mib| found.figure("freed_mib", mib as f64)))
}
