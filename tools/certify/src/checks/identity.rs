//! Identity checks: whether all hosts see the same whole LUN over healthy paths, and whether its reported capacity is real.

use crate::error::Result;
use crate::finding::{Check, Finding, ONLY_SAN, counted};
use crate::host::{Host, has, write};
use crate::layout::{MIB, Region, address_probes};
use crate::sealed::BLOCK;
use luna_lun::{Durability, multipathd};

/// A lower maximum I/O size makes sequential I/O in VMs slow.
const MIN_IO_LIMIT_BYTES: u64 = 64 << 10;

pub(super) fn run(host: &Host<'_>) -> Result<()> {
    let mut found = vec![same_lun(host), cache(host), sectors(host)?];
    found.extend(paths(host));
    host.share_findings(found)?;
    host.share_findings(if host.is_first() { vec![addresses(host)?] } else { Vec::new() })
}

/// Turns the findings of the `luna doctor` checks in `names` into one finding. With `loses_data`, a bad one is `unsafe`.
pub(super) fn remark(host: &Host<'_>, check: Check, names: &[&str], loses_data: bool) -> Option<Finding> {
    let all: Vec<_> = host.remarks.iter().filter(|remark| names.contains(&remark.check)).collect();
    let worst = all.iter().max_by_key(|remark| remark.is_bad)?;
    let found = all.iter().map(|remark| remark.found.as_str()).collect::<Vec<_>>().join("; ");
    let change = all.iter().map(|remark| remark.change.as_str()).collect::<Vec<_>>().join("; ");
    Some(if worst.is_bad && loses_data { check.fails(found, &worst.means, change) } else { check.warns(found, &worst.means, change) })
}

fn same_lun(host: &Host<'_>) -> Finding {
    let first = &host.facts[0];
    let own = host.own_facts();
    if host.count() == 1 {
        return Check::SAME_LUN.skipped("needs a second host");
    }
    if own.sector_bytes != first.sector_bytes {
        let found = format!("the sector size is {} bytes, but {} on host 1", own.sector_bytes, first.sector_bytes);
        return Check::SAME_LUN.warns(found, "a VM may not run on every host", "connect all hosts to the LUN in the same way");
    }
    if own.size_bytes != first.size_bytes {
        let found = format!("the LUN has {} MiB, but {} MiB on host 1", own.size_bytes / MIB, first.size_bytes / MIB);
        let change = "rescan the LUN on all hosts (see docs/san.md)";
        return Check::SAME_LUN.warns(found, "a host that sees a smaller LUN cannot mount the volume", change);
    }
    Check::SAME_LUN.ok(format!("{} hosts see each other's writes and the same LUN size", host.count()))
}

fn paths(host: &Host<'_>) -> Vec<Finding> {
    let checks = [Check::WHOLE_LUN, Check::PATHS, Check::MULTIPATH];
    if host.registration.device.is_none() {
        return checks.map(|check| check.skipped(ONLY_SAN)).into();
    }
    if let Some(part) = remark(host, Check::WHOLE_LUN, &["whole-lun"], true) {
        return [part].into_iter().chain(checks[1..].iter().map(|check| check.skipped("only for a whole LUN"))).collect();
    }
    let facts = host.own_facts();
    let paths = match facts.paths {
        1 => Check::PATHS.warns(
            "the LUN has only one path",
            "if the path fails, all VMs on the host stall",
            "set up multipath (docs/san.md)",
        ),
        paths => Check::PATHS.ok(format!("{paths} paths, all working")),
    };
    let never_queues = facts.multipath.get("features").is_some_and(|features| !features.contains("queue_if_no_path"));
    let multipath = if never_queues || host.registration.device.as_deref().is_some_and(multipathd::gives_up_at) {
        Check::MULTIPATH.warns(
            "the multipath device returns errors if all paths stay down",
            "attached images get no FUSE bypass",
            multipathd::QUEUE_ADVICE,
        )
    } else if facts.paths == 1 {
        Check::MULTIPATH.skipped("needs a second path")
    } else {
        Check::MULTIPATH.ok("the timeouts and the path policy are suitable")
    };
    vec![
        Check::WHOLE_LUN.ok("not a partition, a logical volume or a single path"),
        remark(host, Check::PATHS, &["paths"], false).unwrap_or(paths),
        remark(host, Check::MULTIPATH, &["path-timeouts", "reconnect", "path-policy"], false).unwrap_or(multipath),
    ]
}

fn cache(host: &Host<'_>) -> Finding {
    remark(host, Check::CACHE, &["flushes"], true).unwrap_or_else(|| match host.own_facts().write_cache.as_str() {
        "write through" => Check::CACHE.ok("the LUN reports no volatile write cache"),
        _ => Check::CACHE.ok("the LUN reports that a flush makes its cache durable"),
    })
}

fn sectors(host: &Host<'_>) -> Result<Finding> {
    let facts = host.own_facts();
    let disk = host.disk();
    let stamp = host.stamp(1);
    let len = (facts.largest_request_bytes.min(8 * MIB) as usize).next_multiple_of(BLOCK);
    let region = Region { at: host.part(host.me()).start, len };
    write(&*disk, stamp, region, 1)?;
    let physical = match facts.physical_sector_bytes {
        bytes if bytes > facts.sector_bytes => format!(" ({bytes} physical)"),
        _ => String::new(),
    };
    let found = format!("sector size {} bytes{physical}, I/O size up to {} KiB", facts.sector_bytes, facts.largest_request_bytes >> 10);
    Ok(if !has(&*disk, stamp, region, 1)? {
        let found = format!("{found}; a write of {} KiB was not stored correctly", region.len >> 10);
        Check::SECTORS.fails(found, "disk images get corrupted", "lower max_sectors_kb on the paths, and contact the vendor")
    } else if facts.largest_request_bytes < MIN_IO_LIMIT_BYTES {
        Check::SECTORS.warns(found, "large reads and writes are slow", "raise max_sectors_kb on the paths, if the array allows it")
    } else {
        Check::SECTORS.ok(found)
    })
}

/// A LUN that ignores the upper address bits, or is smaller than it reports, stores two of the probe blocks at the same location.
fn addresses(host: &Host<'_>) -> Result<Finding> {
    let disk = host.disk();
    let stamp = host.stamp(2);
    let regions: Vec<Region> = address_probes(disk.geometry().size_bytes).map(Region::block).collect();
    regions.iter().rev().try_for_each(|region| write(&*disk, stamp, *region, 1))?;
    disk.flush()?;
    let mut wrong = None;
    for region in &regions {
        if !has(&*disk, stamp, *region, 1)? {
            wrong.get_or_insert(region.at);
        }
    }
    regions.iter().try_for_each(|region| disk.write_at(&[0; BLOCK], region.at, Durability::Plain))?;
    Ok(match wrong {
        Some(at) => Check::ADDRESSES.fails(
            format!("the block at {} MiB does not keep what was written to it", at / MIB),
            "disk images overwrite each other",
            "use a smaller LUN, and contact the vendor",
        ),
        None => {
            Check::ADDRESSES.ok(format!("{} across the whole LUN, including the last, keep their content", counted(regions.len(), "block")))
        }
    })
}
