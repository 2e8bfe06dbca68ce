//! Fencing checks: one host fences another, the victim, which has writes in flight and keeps retrying them.
//!
//! The fencing host reads the victim's blocks as soon as the fence is confirmed, and again later. Any difference is a late write.

use super::faults::{ask, operator, own_paths, run_manual_step, wait_for_paths};
use super::keys::{LATE_WRITE, Method, OTHER_FENCE, own_key, register_new_key};
use crate::control::silence_limit;
use crate::error::{CertifyError, Result};
use crate::finding::{Advice, Check, Finding, ONLY_SAN, format_duration};
use crate::host::{Host, read};
use crate::link;
use crate::options::Action;
use crate::registration::new_key;
use crate::sealed::BLOCK;
use luna_lun::reserve::NoAbort;
use luna_lun::{Disk, Durability, FenceOutcome, LunError, OpenOptions, client_fence};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

const WRITERS: u64 = 8;
/// Larger than the immediate data that iSCSI and NVMe send with a command.
const WRITE_BYTES: usize = 512 << 10;
const AREA_BYTES: usize = WRITERS as usize * WRITE_BYTES;
/// A fence that is not confirmed within this time counts as hung.
const FENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// A longer fence delays the recovery noticeably.
const SLOW_FENCE: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(50);
const CHECKS: [Check; 4] = [Check::FENCE, Check::LATE_WRITES, Check::STAYS_OUT, Check::ERRORS];

/// One round, in which host `by` fences host `victim`.
#[derive(Clone, Copy)]
struct Round<'a> {
    method: &'a Method,
    victim: usize,
    by: usize,
    /// Whether the victim loses all its paths before the fence, and regains them afterwards.
    is_cut_off: bool,
}

/// The outcome of a round. The variant names are exchanged as JSON with hosts of other releases.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
enum Outcome {
    #[default]
    Skipped,
    /// The LUN has no way to fence.
    Unable,
    Fenced(Duration),
}

pub(super) fn run(host: &Host<'_>, method: &Method) -> Result<()> {
    if let Some(why) = skip_reason(host, method) {
        CHECKS.into_iter().for_each(|check| host.record(check.skipped(why)));
        return Ok(());
    }
    for victim in 0..host.count() {
        if fence(host, Round { method, victim, by: (victim + 1) % host.count(), is_cut_off: false })? == Outcome::Unable {
            let means = "recovery waits for the lease to expire, and a write that the server delays for over 5 s overwrites newer data";
            host.record(Check::FENCE.warns(
                "this NBD server cannot fence a host",
                means,
                "use luna serve, or mount with -o fence_qmp=SOCKET",
            ));
            CHECKS[1..].iter().for_each(|check| host.record(check.skipped("needs a LUN that can fence")));
            break;
        }
    }
    Ok(())
}

/// The manual step in which a host loses all its paths.
pub(super) fn cut_off(host: &Host<'_>, method: &Method) -> Result<()> {
    let why = match (skip_reason(host, method), operator(host)) {
        (Some(why), _) | (_, Err(why)) => why,
        _ if *method != Method::Reservation => ONLY_SAN,
        (_, Ok(by)) => {
            match run_manual_step(host, || fence(host, Round { method, victim: (by + 1) % host.count(), by, is_cut_off: true }))? {
                Outcome::Fenced(_) => return Ok(()),
                _ => "skipped by the administrator",
            }
        }
    };
    host.record(Check::CUT_OFF.skipped(why));
    Ok(())
}

fn skip_reason<'a>(host: &Host<'_>, method: &'a Method) -> Option<&'a str> {
    match method {
        Method::None(why) => Some(why),
        _ => (host.count() == 1).then_some("needs a second host"),
    }
}

fn fence(host: &Host<'_>, round: Round<'_>) -> Result<Outcome> {
    let is_victim = host.me() == round.victim;
    host.registration.expect_conflicts(is_victim);
    let key = host.team.exchange(&host.registration.held().map_or_else(new_key, |(key, _)| key))?[round.victim];
    host.registration.has_fenced.store(round.is_cut_off, SeqCst);
    let outcome = if host.me() == round.by {
        fence_victim(host, round, key)?
    } else {
        let (outcome, found) = if is_victim { be_fenced(host, round, key)? } else { (host.team.peek(round.by)?, Vec::new()) };
        host.registration.expect_conflicts(false);
        host.team.exchange(&outcome)?;
        host.share_findings(found)?;
        outcome
    };
    host.registration.has_fenced.store(false, SeqCst);
    Ok(outcome)
}

fn client_name(key: u64) -> String {
    format!("certify-{key:x}")
}

fn fence_victim(host: &Host<'_>, round: Round<'_>, key: u64) -> Result<Outcome> {
    let disk = host.disk();
    let at = host.part(round.victim).start;
    let name = host.team.name(round.victim).to_owned();
    wait_for_writes(host, &*disk, at)?;
    let mut outcome = Outcome::Skipped;
    let mut data_at_fence = Vec::new();
    if !round.is_cut_off || ask(host, &Action::CutHost(name.clone()))? {
        let fenced = fence_until_confirmed(host, round, key).and_then(|outcome| Ok((outcome, read(&*disk, at, AREA_BYTES)?)));
        if round.is_cut_off {
            ask(host, &Action::HealHost(name))?;
        }
        (outcome, data_at_fence) = fenced?;
    }
    let watch = (host.share(2) / host.count() as u32).max(Duration::from_secs(1));
    if matches!(outcome, Outcome::Fenced(_)) {
        host.control.sleep(watch)?;
    }
    // The victim enters this exchange only after all its writes have completed.
    host.team.exchange(&outcome)?;
    let mut found = Vec::new();
    if let Outcome::Fenced(took) = outcome {
        host.control.sleep(watch / 2)?;
        found = judge_fence(host, round, took, read(&*disk, at, AREA_BYTES)? != data_at_fence)?;
    }
    host.share_findings(found)?;
    Ok(outcome)
}

fn wait_for_writes(host: &Host<'_>, disk: &dyn Disk, at: u64) -> Result<()> {
    let begun = Instant::now();
    let mut last = read(disk, at, BLOCK)?;
    let mut changes = 0;
    while changes < 2 {
        host.control.sleep(PAUSE)?;
        let now = read(disk, at, BLOCK)?;
        changes += u32::from(now != last);
        last = now;
        if begun.elapsed() > FENCE_TIMEOUT {
            return Err(CertifyError::NoVictimWrites);
        }
    }
    Ok(())
}

/// Repeats the fence until it is confirmed, as a recovery does.
fn fence_until_confirmed(host: &Host<'_>, round: Round<'_>, key: u64) -> Result<Outcome> {
    let begun = Instant::now();
    loop {
        let outcome = match host.registration.held().filter(|_| *round.method == Method::Reservation) {
            Some((_, reservation)) => reservation.fence(key),
            None => client_fence(&host.link.spec, &client_name(key), 1),
        };
        match outcome {
            FenceOutcome::Fenced => return Ok(Outcome::Fenced(begun.elapsed())),
            FenceOutcome::CannotFence(_) => return Ok(Outcome::Unable),
            FenceOutcome::MayStillRun(why) if begun.elapsed() > FENCE_TIMEOUT.min(silence_limit(host.share(100)) / 2) => {
                let check = if round.is_cut_off { Check::CUT_OFF } else { Check::FENCE };
                let change = "mount with -o preempt_abort=no, and contact the vendor";
                host.record(check.fails(format!("the fence hangs: {why}"), "one failed host stalls the VMs on all hosts", change));
                return Err(CertifyError::FenceHangs);
            }
            FenceOutcome::MayStillRun(_) => host.control.sleep(PAUSE * 10)?,
        }
    }
}

fn judge_fence(host: &Host<'_>, round: Round<'_>, took: Duration, has_changed: bool) -> Result<Vec<Finding>> {
    let check = if round.is_cut_off { Check::CUT_OFF } else { Check::LATE_WRITES };
    let late = match (has_changed, round.is_cut_off) {
        (true, _) => no_fence(check, "a write from the fenced host arrived after the LUN had confirmed the fence"),
        (_, true) => check.ok(format!("the host was fenced in {}, and none of its queued writes arrived later", format_duration(took))),
        _ => check.ok(format!("none of {WRITERS} writes in flight arrived after the fence was confirmed")),
    };
    if round.is_cut_off {
        return Ok(vec![late.time("longest_ms", took)]);
    }
    let no_abort = if *round.method == Method::Server { None } else { own_key(host)?.reservation.no_abort() };
    let found = format!("a host is fenced in {}", format_duration(took));
    let slower = "after a host failure, its images stay locked this much longer";
    let fence = match no_abort {
        Some(why @ NoAbort::Refused) => Check::FENCE.warns(format!("{found}: {why}"), slower, "ask the vendor to support it"),
        Some(why) => Check::FENCE.warns(format!("{found}: Luna sends PREEMPT without ABORT, because {why}"), slower, "none"),
        _ if took > SLOW_FENCE => Check::FENCE.warns(found, slower, "contact the vendor"),
        _ => Check::FENCE.ok(found),
    };
    Ok(vec![fence.time("longest_ms", took), late])
}

fn no_fence(check: Check, found: &str) -> Finding {
    let change = format!("disable reservations on the array and {OTHER_FENCE}; contact the vendor");
    check.fails(found, LATE_WRITE, change).advise(Advice { needs_fence_option: true, ..Advice::default() })
}

/// The victim's handle to the LUN. With `luna serve`, it connects under the client name that will be fenced.
fn victim_disk(host: &Host<'_>, round: Round<'_>, key: u64) -> luna_lun::Result<Arc<dyn Disk>> {
    if *round.method == Method::Reservation {
        return Ok(host.disk());
    }
    let options = OpenOptions { client_name: Some(format!("{}#1", client_name(key))), ..link::options(false) };
    Ok(host.control.gate.guard(luna_lun::open(&host.link.spec, &options)?.disk))
}

fn be_fenced(host: &Host<'_>, round: Round<'_>, key: u64) -> Result<(Outcome, Vec<Finding>)> {
    let disk = victim_disk(host, round, key)?;
    let is_over = AtomicBool::new(false);
    let start = host.part(host.me()).start;
    let paths = own_paths(host).len();
    let (outcome, was_unreachable) = std::thread::scope(|scope| {
        for at in (0..WRITERS).map(|n| start + n * WRITE_BYTES as u64) {
            let disk = &disk;
            let is_over = &is_over;
            scope.spawn(move || keep_writing(&**disk, at, is_over));
        }
        let lost_paths = round.is_cut_off.then(|| scope.spawn(|| loses_paths(host, &is_over)));
        let outcome = host.team.peek::<Outcome>(round.by);
        is_over.store(true, SeqCst);
        (outcome, lost_paths.is_none_or(|watcher| watcher.join().unwrap_or(false)))
    });
    let outcome = outcome?;
    let mut found = Vec::new();
    if matches!(outcome, Outcome::Fenced(_)) {
        found = match (round.is_cut_off, was_unreachable) {
            (false, _) => write_while_fenced(host, round, disk, key)?,
            (_, false) => vec![Check::CUT_OFF.skipped("the host did not lose all its paths")],
            _ => Vec::new(),
        };
        if *round.method == Method::Reservation {
            wait_for_paths(host, if round.is_cut_off { paths } else { 0 })?;
            register_new_key(host, Vec::new())?;
        }
    }
    Ok((outcome, found))
}

fn keep_writing(disk: &dyn Disk, at: u64, is_over: &AtomicBool) {
    let mut data = luna_lun::AlignedBuf::new(WRITE_BYTES);
    fastrand::fill(data.bytes_mut());
    while !is_over.load(SeqCst) {
        data.bytes_mut().chunks_exact_mut(BLOCK).for_each(|block| fastrand::fill(&mut block[..8]));
        if disk.write_at(data.bytes(), at, Durability::Plain).is_err() {
            std::thread::sleep(PAUSE);
        }
    }
}

/// Whether the LUN becomes unreachable for more than a second.
fn loses_paths(host: &Host<'_>, is_over: &AtomicBool) -> bool {
    let mut answered = Instant::now();
    while !is_over.load(SeqCst) {
        let is_read = read(&*host.link.disk(), 0, BLOCK).is_ok();
        if answered.elapsed() > Duration::from_secs(1) {
            return true;
        }
        if is_read {
            answered = Instant::now();
        }
        std::thread::sleep(PAUSE);
    }
    false
}

/// The fenced host tries each kind of write on each path.
fn write_while_fenced(host: &Host<'_>, round: Round<'_>, disk: Arc<dyn Disk>, key: u64) -> Result<Vec<Finding>> {
    let is_san = *round.method == Method::Reservation;
    let paths = if is_san { host.open_paths()? } else { [disk].into_iter().chain(victim_disk(host, round, key).ok()).collect() };
    let at = host.part(host.me()).start + 2 * AREA_BYTES as u64;
    let mut results: Vec<(&str, luna_lun::Result<()>)> = Vec::new();
    for path in &paths {
        results.push(("write", path.write_at(&[1; BLOCK], at, Durability::Plain)));
        results.push(("write-zeroes request", path.write_zeroes(at, AREA_BYTES as u64)));
        if path.geometry().can_trim {
            results.push(("discard", path.discard(at, AREA_BYTES as u64)));
        }
    }
    host.control.require_running()?;
    let is_clear = |error: &LunError| link::is_conflict(error) || !is_san && matches!(error, LunError::Gone(_));
    let is_refused = results.iter().all(|(what, result)| *what != "write" || result.as_ref().is_err_and(is_clear));
    let stays_out = match results.iter().find(|(_, result)| result.is_ok()) {
        Some((what, _)) => no_fence(Check::STAYS_OUT, &format!("the LUN accepts a {what} from a fenced host")),
        None if !is_refused => Check::STAYS_OUT.skipped("a write failed for a reason other than fencing"),
        None => Check::STAYS_OUT
            .ok(format!("writes, zeroing and discards are rejected on every {}", if is_san { "path" } else { "connection" })),
    };
    let writes: Vec<&LunError> =
        results.iter().filter(|(what, _)| *what == "write").filter_map(|(_, result)| result.as_ref().err()).collect();
    let errors = match writes.iter().find(|error| !is_clear(error)) {
        _ if writes.is_empty() => Check::ERRORS.skipped("no write was rejected"),
        Some(error) => Check::ERRORS.warns(
            format!("a rejected write is not reported as a reservation conflict: {error}"),
            "VMs get I/O errors from a path that only needs to be registered",
            "contact the vendor",
        ),
        None => Check::ERRORS.ok("a rejected write can be distinguished from a path failure or a bad block"),
    };
    Ok(vec![stays_out, errors])
}
