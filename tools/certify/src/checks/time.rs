//! Latency checks, on an idle LUN and while all hosts load it as heavily as their VMs could.

use super::identity::remark;
use super::keys::Method;
use crate::error::Result;
use crate::facts;
use crate::finding::{Advice, Check, Finding, format_duration};
use crate::host::Host;
use crate::layout::MIB;
use crate::load::{self, Request, Times};
use crate::sealed::BLOCK;
use luna_lun::Durability;
use std::ops::Range;
use std::time::{Duration, Instant};

pub(super) const LATENCY_SHARE: u32 = 16;
pub(super) const LOAD_SHARE: u32 = 40;
const DEPTHS: [usize; 3] = [1, 32, 128];
/// An I/O or a flush that takes longer than this is slower than on a hard disk.
const SLOW_REQUEST: Duration = Duration::from_millis(10);
const SLOW_FLUSH: Duration = Duration::from_millis(30);
/// This mix fills a mount's queue: four VMs that copy files, others with small I/Os, and one that flushes.
const FULL_LOAD: [(Request, usize); 5] = [
    (Request::Write(1 << 20), 16),
    (Request::Read(1 << 20), 16),
    (Request::Write(BLOCK), 48),
    (Request::Read(BLOCK), 47),
    (Request::Flush, 1),
];
/// The default lease.
const DEFAULT_LEASE_S: u32 = 12;
const MAX_LEASE_S: u32 = 300;
/// A host stops writing after two thirds of the lease, within which two heartbeats must complete. The factor also allows for heartbeats
/// twice as slow as the slowest one in a run of a few minutes.
const LEASE_PER_BEAT: f64 = 6.0;
/// A fence that waits assumes that every write that was not aborted completes within this time.
const MAX_WRITE_TIME: Duration = Duration::from_secs(5);

/// Fills this host's test area for at most `time`, and returns the written range. Reads elsewhere would not reach a thin LUN's drives.
fn fill(host: &Host<'_>, time: Duration) -> Result<Range<u64>> {
    let begun = Instant::now();
    let part = host.part(host.me());
    let mut data = vec![0; MIB as usize];
    let mut end = part.start;
    while end < part.end && (end < part.start + 4 * MIB || begun.elapsed() < time) {
        fastrand::fill(&mut data);
        host.disk().write_at(&data, end, Durability::Plain)?;
        end += MIB;
    }
    host.disk().flush()?;
    Ok(part.start..end)
}

fn measure(host: &Host<'_>, range: &Range<u64>, mix: &[(Request, usize)], time: Duration) -> Result<Times> {
    let (times, ()) = load::run(&host.link.lun(), host.control, range, mix, || host.control.sleep(time))?;
    Ok(times)
}

/// The first host measures while the others are idle.
pub(super) fn latency(host: &Host<'_>) -> Result<()> {
    if !host.is_first() {
        return host.share_findings(remark(host, Check::QUEUE_DEPTH, &["queue"], false).into_iter().collect());
    }
    let each = host.share(LATENCY_SHARE) / 8;
    let range = fill(host, each)?;
    let mut all = Vec::new();
    for depth in DEPTHS {
        for (kind, request) in [("read", Request::Read(BLOCK)), ("write", Request::Write(BLOCK))] {
            all.push((format!("{kind}_depth_{depth}"), measure(host, &range, &[(request, depth)], each)?));
        }
    }
    let flushes = measure(host, &range, &[(Request::Flush, 1)], each)?;
    let medians = |from: usize| {
        all.iter().skip(from).step_by(2).map(|(_, times)| format_duration(times.percentile(50))).collect::<Vec<_>>().join(", ")
    };
    let found = format!("4 KiB at queue depth 1, 32, 128: reads {}; writes {}", medians(0), medians(1));
    let latency = match all[..2].iter().any(|(_, times)| times.percentile(50) > SLOW_REQUEST) {
        true => Check::LATENCY.warns(
            found,
            "VM storage is slower than a single hard disk",
            "check the load on the array and the storage network",
        ),
        false => Check::LATENCY.ok(found),
    };
    let with_figures = |found: Finding, (name, times): &(String, Times)| {
        let found = found.time(&format!("{name}_median_ms"), times.percentile(50)).time(&format!("{name}_p99_ms"), times.percentile(99));
        found.figure(&format!("{name}_per_second"), times.per_second(times.requests).round())
    };
    let (_, shallow_reads) = &all[0];
    let (_, deep_reads) = &all[4];
    let mut found = vec![all.iter().fold(latency, with_figures), flush(&flushes), queue_depth(host, shallow_reads, deep_reads)];
    found.extend(all.iter().map(|(_, times)| times).chain([&flushes]).find(|times| times.errors > 0).map(|times| busy(times, None)));
    host.share_findings(found)
}

fn flush(times: &Times) -> Finding {
    let median = times.percentile(50);
    let p99 = times.percentile(99);
    let found = format!("a flush after a write takes {} (median), {} (99th percentile)", format_duration(median), format_duration(p99));
    let found = match median > SLOW_FLUSH {
        _ if times.requests == 0 => {
            Check::FLUSH.fails("no flush succeeded", "VMs cannot make data durable", "check the array's write cache")
        }
        true => Check::FLUSH.warns(found, "databases in VMs are slow", "check the array's write cache and its battery"),
        false => Check::FLUSH.ok(found),
    };
    found.time("median_ms", median).time("p99_ms", p99)
}

fn queue_depth(host: &Host<'_>, shallow: &Times, deep: &Times) -> Finding {
    let shallow_iops = shallow.per_second(shallow.requests);
    let deep_iops = deep.per_second(deep.requests);
    let depth = host.own_facts().queue_depth.map_or_default(|depth| format!("queue depth {depth} per host; "));
    let found = Check::QUEUE_DEPTH.ok(format!("{depth}{deep_iops:.0} read IOPS at depth 128, {shallow_iops:.0} at depth 1"));
    remark(host, Check::QUEUE_DEPTH, &["queue"], false).unwrap_or(found)
}

/// `repeated` is the number of commands that the kernel retried, if it counts them.
fn busy(times: &Times, repeated: Option<u64>) -> Finding {
    let load = format!("{} I/Os at {:.0} MiB/s", times.requests, times.per_second(times.bytes / MIB));
    let change = "lower queue_depth on the paths of all hosts, or throttle VMs with luna limit";
    let found = match (&times.first_error, repeated) {
        (Some(error), _) if error.is_no_space() => {
            Check::BUSY.warns(format!("the pool is full: {error}"), "VMs wait until the pool has space", "add space to the pool")
        }
        (Some(error), _) => {
            let found = format!("{} I/Os failed under load; first error: {error}", times.errors);
            Check::BUSY.warns(found, "VMs wait for retries, or get I/O errors", change)
        }
        (_, Some(repeated)) if repeated * 100 > times.requests => {
            Check::BUSY.warns(format!("{load}; the array rejected {repeated}, which were retried"), "VMs wait for retries", change)
        }
        (_, Some(repeated @ 1..)) => Check::BUSY.ok(format!("{load}; none failed, {repeated} were retried")),
        _ => Check::BUSY.ok(format!("{load}; none failed")),
    };
    found.figure("requests", times.requests as f64).figure("failed", times.errors as f64).time("longest_ms", times.longest)
}

pub(super) fn full_load(host: &Host<'_>, method: &Method) -> Result<()> {
    let range = fill(host, host.share(LOAD_SHARE) / 10)?;
    let refused = || host.registration.device.as_deref().and_then(facts::refused_commands);
    host.team.sync()?;
    let before = refused();
    // Reset the maximum, so that only heartbeats under load count.
    host.team.take_longest_beat();
    let times = measure(host, &range, &FULL_LOAD, host.share(LOAD_SHARE) * 9 / 10)?;
    host.team.sync()?;
    let repeated = refused().zip(before).map(|(after, before)| after.saturating_sub(before));
    let relies_on_time = *method == Method::Reservation && !host.registration.write_time().is_zero();
    let mut found = vec![heartbeat(host.team.take_longest_beat(), times.longest), busy(&times, repeated)];
    if relies_on_time && times.longest > MAX_WRITE_TIME {
        let what = format!(
            "an I/O took {} under load, but a fence waits only 5 s for writes that are not aborted",
            format_duration(times.longest)
        );
        let means = "a write that the array itself delays this long can overwrite newer data";
        found.push(Check::LATE_WRITES.warns(what, means, "lower queue_depth on the paths, or throttle VMs with luna limit"));
    }
    host.share_findings(found)
}

fn heartbeat(longest: Duration, request: Duration) -> Finding {
    let found = format!("the slowest heartbeat under full load took {}; the lease is {DEFAULT_LEASE_S} s", format_duration(longest));
    let lease = (longest.as_secs_f64() * LEASE_PER_BEAT).ceil() as u32;
    let found = if lease <= DEFAULT_LEASE_S {
        Check::HEARTBEAT.ok(found)
    } else {
        let advice = Advice { lease_s: Some(lease.min(MAX_LEASE_S)), ..Advice::default() };
        let change = format!("run luna tune DIR {}; recovery of a failed host then takes longer", advice.settings().join(" "));
        Check::HEARTBEAT.warns(found, "when the array is busy, all VMs on a host pause, or the host is evicted", change).advise(advice)
    };
    found.time("longest_ms", longest).time("longest_request_ms", request)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lease_follows_the_longest_heartbeat() {
        for (ms, lease) in [(3, None), (2000, None), (2001, Some(13)), (7500, Some(45)), (900_000, Some(300))] {
            assert_eq!(heartbeat(Duration::from_millis(ms), Duration::ZERO).advice.lease_s, lease, "{ms} ms");
        }
    }
}
