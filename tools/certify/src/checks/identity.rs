//! Whether all hosts have the same whole LUN, over good paths, and whether it is as large as it says.

use crate::error::Result;
use crate::finding::{Check, Finding, ONLY_SAN, counted};
use crate::host::{Host, has, write};
use crate::layout::{MIB, address_probes};
use crate::sealed::BLOCK;
use luna_lun::Durability;

/// With shorter requests, a guest that copies a file needs many.
const SHORT_REQUEST: u64 = 64 << 10;

pub(super) fn run(host: &Host<'_>) -> Result<()> {
    let mut found = vec![same_lun(host), cache(host), sectors(host)?];
    found.extend(paths(host));
    host.judge(found)?;
    host.judge(if host.is_first() { vec![addresses(host)?] } else { Vec::new() })
}

/// The worst that `luna doctor` has found in these of its checks. `loses_data`: what it calls bad can lose data.
pub(super) fn remark(host: &Host<'_>, check: Check, names: &[&str], loses_data: bool) -> Option<Finding> {
    let all: Vec<_> = host.options.remarks.iter().filter(|remark| names.contains(&remark.check)).collect();
    let worst = all.iter().max_by_key(|remark| remark.is_bad)?;
    let found = all.iter().map(|remark| remark.found.as_str()).collect::<Vec<_>>().join("; ");
    let change = all.iter().map(|remark| remark.change.as_str()).collect::<Vec<_>>().join("; ");
    Some(if worst.is_bad && loses_data { check.fails(found, &worst.means, change) } else { check.hurts(found, &worst.means, change) })
}

fn same_lun(host: &Host<'_>) -> Finding {
    let first = &host.facts[0];
    let own = host.own_facts();
    if host.count() == 1 {
        return Check::SAME_LUN.skipped("needs a second host");
    }
    if own.sector_bytes != first.sector_bytes {
        let found = format!("the sector size is {} bytes, but {} on host 1", own.sector_bytes, first.sector_bytes);
        return Check::SAME_LUN.hurts(found, "a VM may not run on every host", "connect all hosts to the LUN in the same way");
    }
    if own.size_bytes != first.size_bytes {
        let found = format!("the LUN has {} MiB, but {} MiB on host 1", own.size_bytes / MIB, first.size_bytes / MIB);
        let change = "rescan the LUN on all hosts (see docs/san.md)";
        return Check::SAME_LUN.hurts(found, "a host that sees a smaller LUN cannot mount the volume", change);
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
        1 => Check::PATHS.hurts(
            "the LUN has only one path",
            "if the path fails, all VMs on the host stall",
            "set up multipath (docs/san.md)",
        ),
        paths => Check::PATHS.ok(format!("{paths} paths, all working")),
    };
    let features = facts.multipath.get("features").filter(|features| !features.contains("queue_if_no_path"));
    let multipath = match features {
        Some(_) => Check::MULTIPATH.hurts(
            "the multipath device returns errors while all paths are down",
            "VMs on attached images get these errors; other VMs wait",
            "set no_path_retry queue in multipath.conf",
        ),
        None if facts.paths == 1 => Check::MULTIPATH.skipped("needs a second path"),
        None => Check::MULTIPATH.ok("the timeouts and the path policy are suitable"),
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
    let place = (host.part(host.me()).start, (facts.largest_request_bytes.min(8 * MIB) as usize).next_multiple_of(BLOCK));
    write(&*disk, stamp, place, 1)?;
    let physical = match facts.physical_sector_bytes {
        bytes if bytes > facts.sector_bytes => format!(" ({bytes} physical)"),
        _ => String::new(),
    };
    let found = format!("sector size {} bytes{physical}, I/O size up to {} KiB", facts.sector_bytes, facts.largest_request_bytes >> 10);
    Ok(if !has(&*disk, stamp, place, 1)? {
        let found = format!("{found}; a write of {} KiB was not stored correctly", place.1 >> 10);
        Check::SECTORS.fails(found, "disk images get corrupted", "lower max_sectors_kb on the paths, and contact the vendor")
    } else if facts.largest_request_bytes < SHORT_REQUEST {
        Check::SECTORS.hurts(found, "large reads and writes are slow", "raise max_sectors_kb on the paths, if the array allows it")
    } else {
        Check::SECTORS.ok(found)
    })
}

/// A LUN that ignores the upper bits of an address, or is smaller than it says, stores two of these blocks in one place.
fn addresses(host: &Host<'_>) -> Result<Finding> {
    let disk = host.disk();
    let stamp = host.stamp(2);
    let places: Vec<(u64, usize)> = address_probes(disk.geometry().size_bytes).map(|at| (at, BLOCK)).collect();
    places.iter().rev().try_for_each(|place| write(&*disk, stamp, *place, 1))?;
    disk.flush()?;
    let mut wrong = None;
    for place in &places {
        if !has(&*disk, stamp, *place, 1)? {
            wrong.get_or_insert(place.0);
        }
    }
    places.iter().try_for_each(|place| disk.write_at(&[0; BLOCK], place.0, Durability::Plain))?;
    Ok(match wrong {
        Some(at) => Check::ADDRESSES.fails(
            format!("the block at {} MiB does not keep what was written to it", at / MIB),
            "disk images overwrite each other",
            "use a smaller LUN, and contact the vendor",
        ),
        None => {
            Check::ADDRESSES.ok(format!("{} across the whole LUN, including the last, keep their content", counted(places.len(), "block")))
        }
    })
}
