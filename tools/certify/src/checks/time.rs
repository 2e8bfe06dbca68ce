//! How long requests take: on an idle LUN, and while all hosts load it as much as their guests could.

use super::identity::remark;
use super::keys::Method;
use crate::error::Result;
use crate::facts;
use crate::finding::{Advice, Check, Finding, shown};
use crate::host::Host;
use crate::layout::MIB;
use crate::load::{self, Request, Times};
use crate::sealed::BLOCK;
use luna_lun::Durability;
use std::ops::Range;
use std::time::{Duration, Instant};

pub(super) const LATENCY_SHARE: u32 = 24;
pub(super) const LOAD_SHARE: u32 = 40;
const DEPTHS: [usize; 3] = [1, 32, 128];
/// A single request or a flush that takes longer is slower than a spinning disk.
const SLOW_REQUEST: Duration = Duration::from_millis(10);
const SLOW_FLUSH: Duration = Duration::from_millis(30);
/// The queue of a mount is full with these: four guests that copy, others with small requests, and one that syncs.
const FULL_LOAD: [(Request, usize); 5] = [
    (Request::Write(1 << 20), 16),
    (Request::Read(1 << 20), 16),
    (Request::Write(BLOCK), 48),
    (Request::Read(BLOCK), 47),
    (Request::Flush, 1),
];
/// The default lease.
const LEASE_S: u32 = 12;
const MAX_LEASE_S: u32 = 300;
/// A host stops writing after two thirds of the lease, in which two heartbeats must end. The longest one of some minutes may double.
const LEASE_PER_BEAT: f64 = 6.0;
/// Without an abort, a fence relies on the end of each write within this time.
const WRITE_TIME: Duration = Duration::from_secs(5);

/// Writes the part of this host for at most `time`, and returns what was written: a thin LUN reads other places without its disks.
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
    Ok(load::run((&host.link.lun(), host.control), range, mix, || host.control.sleep(time))?.0)
}

/// The first host measures while the others rest.
pub(super) fn latency(host: &Host<'_>) -> Result<()> {
    if !host.is_first() {
        return host.judge(remark(host, Check::QUEUE_DEPTH, &["queue"], false).into_iter().collect());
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
    let medians =
        |from: usize| all.iter().skip(from).step_by(2).map(|(_, times)| shown(times.percentile(50))).collect::<Vec<_>>().join(", ");
    let found = format!("4 KiB at queue depth 1, 32, 128: reads {}; writes {}", medians(0), medians(1));
    let latency = match all[..2].iter().any(|(_, times)| times.percentile(50) > SLOW_REQUEST) {
        true => Check::LATENCY.hurts(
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
    let mut found = vec![all.iter().fold(latency, with_figures), flush(&flushes), queue_depth(host, [&all[0].1, &all[4].1])];
    found.extend(all.iter().map(|(_, times)| times).chain([&flushes]).find(|times| times.errors > 0).map(|times| busy(times, None)));
    host.judge(found)
}

fn flush(times: &Times) -> Finding {
    let median = times.percentile(50);
    let p99 = times.percentile(99);
    let found = format!("a flush after a write takes {} (median), {} (99th percentile)", shown(median), shown(p99));
    let found = match median > SLOW_FLUSH {
        _ if times.requests == 0 => {
            Check::FLUSH.fails("no flush succeeded", "VMs cannot make data durable", "check the array's write cache")
        }
        true => Check::FLUSH.hurts(found, "databases in VMs are slow", "check the array's write cache and its battery"),
        false => Check::FLUSH.ok(found),
    };
    found.time("median_ms", median).time("p99_ms", p99)
}

fn queue_depth(host: &Host<'_>, [one, many]: [&Times; 2]) -> Finding {
    let one = one.per_second(one.requests);
    let many = many.per_second(many.requests);
    let depth = host.own_facts().queue_depth.map_or(String::new(), |depth| format!("queue depth {depth} per host; "));
    let found = Check::QUEUE_DEPTH.ok(format!("{depth}{many:.0} read IOPS at depth 128, {one:.0} at depth 1"));
    remark(host, Check::QUEUE_DEPTH, &["queue"], false).unwrap_or(found)
}

/// `repeated`: commands that the kernel has sent again, if it counts them.
fn busy(times: &Times, repeated: Option<u64>) -> Finding {
    let load = format!("{} I/Os at {:.0} MiB/s", times.requests, times.per_second(times.bytes / MIB));
    let change = "lower queue_depth on the paths of all hosts, or throttle VMs with luna limit";
    let found = match (&times.first_error, repeated) {
        (Some(error), _) if error.is_no_space() => {
            Check::BUSY.hurts(format!("the pool is full: {error}"), "VMs wait until the pool has space", "add space to the pool")
        }
        (Some(error), _) => {
            let found = format!("{} I/Os failed under load; first error: {error}", times.errors);
            Check::BUSY.hurts(found, "VMs wait for retries, or get I/O errors", change)
        }
        (_, Some(repeated)) if repeated * 100 > times.requests => {
            Check::BUSY.hurts(format!("{load}; the array rejected {repeated}, which were retried"), "VMs wait for retries", change)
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
    let _ = host.team.take_longest_beat();
    let times = measure(host, &range, &FULL_LOAD, host.share(LOAD_SHARE) * 9 / 10)?;
    host.team.sync()?;
    let repeated = refused().zip(before).map(|(after, before)| after.saturating_sub(before));
    let relies_on_time = *method == Method::Reservation && host.registration.held().is_some_and(|held| !held.1.write_time().is_zero());
    let mut found = vec![heartbeat(host.team.take_longest_beat(), times.longest), busy(&times, repeated)];
    if relies_on_time && times.longest > WRITE_TIME {
        let what = format!("an I/O took {} under load, but fencing without ABORT waits only 5 s", shown(times.longest));
        let means = "a write that the array itself delays this long can overwrite newer data";
        found.push(Check::LATE_WRITES.hurts(what, means, "lower queue_depth on the paths, or throttle VMs with luna limit"));
    }
    host.judge(found)
}

fn heartbeat(longest: Duration, request: Duration) -> Finding {
    let found = format!("the slowest heartbeat under full load took {}; the lease is {LEASE_S} s", shown(longest));
    let lease = (longest.as_secs_f64() * LEASE_PER_BEAT).ceil() as u32;
    let found = if lease <= LEASE_S {
        Check::HEARTBEAT.ok(found)
    } else {
        let advice = Advice { lease_s: Some(lease.min(MAX_LEASE_S)), ..Advice::default() };
        let change = format!("run luna tune DIR {}; recovery of a failed host then takes longer", advice.settings().join(" "));
        Check::HEARTBEAT.hurts(found, "when the array is busy, all VMs on a host pause, or the host is evicted", change).advise(advice)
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
