//! What discards and requests for zeroes do: to their range, to the blocks beside it, and to the pool of the array.
//!
//! Each range begins and ends inside the units in which arrays give space back.

use crate::error::Result;
use crate::facts;
use crate::finding::{Advice, Check, Finding, shown};
use crate::host::{Host, has, read, write};
use crate::layout::MIB;
use crate::sealed::BLOCK;
use luna_lun::{LunSpec, device, inquiry};
use std::ops::Range;
use std::time::{Duration, Instant};

/// Blocks that are left alone at each end of a range.
const EDGE: usize = 3 * BLOCK;
const ZERO_BYTES: u64 = 4 * MIB;
/// A LUN that needs longer for the discard of one file is better trimmed at night.
const SLOW_DISCARD: Duration = Duration::from_secs(2);

const NO_DISCARDS: &str = "mount with -o nodiscard, never run luna trim, and disable discards for attached images";

pub(super) fn run(host: &Host<'_>) -> Result<()> {
    zeroes(host)?;
    let found = match (host.is_first(), host.own_facts().can_discard) {
        (false, _) => Vec::new(),
        (_, true) => vec![discard(host)?],
        _ => vec![Check::DISCARD.hurts(
            "the LUN does not support discards",
            "a thin pool cannot reclaim space",
            "none, unless the LUN is thin-provisioned",
        )],
    };
    host.judge(found)
}

fn chunks(range: &Range<u64>) -> impl Iterator<Item = (u64, usize)> + use<> {
    let end = range.end;
    range.clone().step_by(MIB as usize).map(move |at| (at, MIB.min(end - at) as usize))
}

fn inner(range: &Range<u64>) -> Range<u64> {
    range.start + EDGE as u64..range.end - EDGE as u64
}

fn fill(host: &Host<'_>, check: u64, range: &Range<u64>) -> Result<()> {
    chunks(range).try_for_each(|place| write(&*host.disk(), host.stamp(check), place, 1))?;
    Ok(host.disk().flush()?)
}

/// The edges of a range, as they read now.
fn edges(host: &Host<'_>, range: &Range<u64>) -> Result<[Vec<u8>; 2]> {
    Ok([read(&*host.disk(), range.start, EDGE)?, read(&*host.disk(), range.end - EDGE as u64, EDGE)?])
}

/// The first host zeroes, in both ways that a mount does. All hosts have read the old data before.
fn zeroes(host: &Host<'_>) -> Result<()> {
    let disk = host.disk();
    let start = host.work().start;
    let ranges = [start..start + ZERO_BYTES, start + ZERO_BYTES..start + 2 * ZERO_BYTES];
    if host.is_first() {
        ranges.iter().try_for_each(|range| fill(host, 7, range))?;
    }
    host.team.sync()?;
    read(&*disk, start, 2 * ZERO_BYTES as usize)?;
    let before = [edges(host, &ranges[0])?, edges(host, &ranges[1])?];
    host.team.sync()?;
    let begun = Instant::now();
    let len = ZERO_BYTES - 2 * EDGE as u64;
    if host.is_first() {
        disk.write_zeroes(inner(&ranges[0]).start, len)?;
        disk.allocate(inner(&ranges[1]).start, len)?;
    }
    let took = host.team.exchange(&begun.elapsed())?[0];
    let mut found =
        Check::ZEROES.ok(format!("zeroed ranges read as zeroes on all hosts, and adjacent blocks are intact; 8 MiB took {}", shown(took)));
    for (range, before) in ranges.iter().zip(before) {
        let change = "set provisioning_mode to 'disabled' and max_write_same_blocks to 0 on each path, or do not use this LUN";
        if read(&*disk, inner(range).start, len as usize)?.iter().any(|byte| *byte != 0) {
            let means = "new images and the file system find old data where they expect zeroes";
            found = Check::ZEROES.fails("a range that was zeroed still has old data", means, change);
        } else if edges(host, range)? != before {
            found = Check::ZEROES.fails("zeroing a range changed adjacent blocks", "VMs lose data", change);
        }
    }
    host.judge(vec![found.time("zeroes_ms", took)])
}

/// How much of the range has space in the pool, or a number that changes by as much. `None`: the LUN does not tell.
fn used_bytes(host: &Host<'_>, range: &Range<u64>) -> Option<u64> {
    let (LunSpec::Path(lun), sector) = (&host.link.spec, host.own_facts().sector_bytes) else { return None };
    let by_scsi = || {
        let path = device::reachable_paths(host.registration.device.as_ref()?).into_iter().next()?;
        inquiry::mapped_bytes(&path, sector.into(), (range.start, range.end - range.start)).ok()
    };
    facts::used_bytes(lun, sector).or_else(by_scsi)
}

/// Luna gives a range to a new file as soon as its discard is answered. An array may do the work later.
fn erases_later_writes(host: &Host<'_>, range: &Range<u64>) -> Result<bool> {
    let ways = host.ways()?;
    let stamp = host.stamp(10);
    let first = &*ways[0];
    let last = &*ways[ways.len() - 1];
    let places = || chunks(range).map(|(at, _)| (at + MIB / 2, BLOCK));
    places().try_for_each(|place| write(first, stamp, place, 1))?;
    first.discard(range.start, range.end - range.start)?;
    places().try_for_each(|place| write(last, stamp, place, 2))?;
    host.control.sleep(host.share(2).max(Duration::from_millis(500)))?;
    places().try_fold(false, |is_erased, place| Ok(is_erased || !has(first, stamp, place, 2)?))
}

fn discard(host: &Host<'_>) -> Result<Finding> {
    // some pools have units of hundreds of MiB
    let mib = host.share(100).as_secs().clamp(8, 512).min((host.part(0).end - host.part(0).start) / MIB);
    let disk = host.disk();
    let range = host.work().start..host.work().start + mib * MIB;
    fill(host, 8, &range)?;
    let used = used_bytes(host, &range);
    let before = edges(host, &range)?;
    let begun = Instant::now();
    disk.discard(inner(&range).start, mib * MIB - 2 * EDGE as u64)?;
    let took = begun.elapsed();
    disk.flush()?;
    if edges(host, &range)? != before {
        let found = "a discard changed blocks outside its range";
        return Ok(Check::DISCARD.fails(found, "deleting one image corrupts others", NO_DISCARDS));
    }
    let mut zeroes = 0;
    let mut old = 0;
    for (at, len) in chunks(&range).skip(1).take(mib as usize - 2) {
        zeroes += u64::from(read(&*disk, at, len)?.iter().all(|byte| *byte == 0));
        old += u64::from(has(&*disk, host.stamp(8), (at, len), 1)?);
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
    let found = format!("discarding {mib} MiB took {}, and the range then reads as {content}; {pool}", shown(took));
    let found = match took > SLOW_DISCARD {
        true => Check::DISCARD.hurts(found, "VMs wait while an image is deleted", "mount without discard, and run luna trim at night"),
        false => Check::DISCARD.ok(found).advise(Advice { discard: freed != Some(0), ..Advice::default() }),
    };
    let found = found.time("discard_ms", took).figure("discarded_mib", mib as f64);
    Ok(freed.into_iter().fold(found, |found, mib| found.figure("freed_mib", mib as f64)))
}
