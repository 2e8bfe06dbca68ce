//! Fencing checks: one host fences another, the victim, which has writes in flight and keeps retrying them.
//!
//! A write is in the wrong place at the moment of a fence only by chance, so the hosts take turns for many rounds. [`super::late_writes`]
//! has the I/O of a round.
//!
//! Invariants, without which the LUN would be right to accept a write of the victim:
//! - The victim registers again only after its last write has completed.
//! - A host that leaves during a round keeps the LUN reserved.

use super::faults::{ask, operator, own_paths, run_manual_step, wait_for_paths};
use super::keys::{LATE_WRITE, Method, OTHER_FENCE, own_key, register_new_key};
use super::late_writes::{LateWrite, Markers, WRITERS, Writers, wait_for_writers};
use crate::control::{MAX_SILENCE, silence_limit};
use crate::error::{CertifyError, Result};
use crate::finding::{Advice, Check, FENCES, Finding, ONLY_SAN, counted, format_duration};
use crate::host::{Host, read};
use crate::layout::MIN_PART_BYTES;
use crate::link;
use crate::options::Action;
use crate::sealed::BLOCK;
use luna_lun::reserve::NoAbort;
use luna_lun::{Disk, Durability, FenceOutcome, LunError, OpenOptions, client_fence};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

/// The percentage of the run's duration that these checks take.
pub(super) const SHARE: u32 = 12;
/// Even the shortest run has this many fences, unless Luna has to wait for the writes after each one.
const MIN_FENCES: usize = 6;
const MAX_FENCES: usize = 100;
/// The size of the requests with which a fenced host tries to zero and to discard.
const ERASE_BYTES: u64 = 4 << 20;
/// A fence that is not confirmed within this time counts as hung.
const FENCE_TIMEOUT: Duration = Duration::from_mins(1);
/// A longer fence delays the recovery noticeably.
const SLOW_FENCE: Duration = Duration::from_secs(5);
/// A write that fails only after this time has got no reply. The kernel gives up a SCSI command after 30 s.
const MIN_STALL: Duration = Duration::from_secs(20);
const WITHOUT_ABORT: &str = "mount with -o preempt_abort=no on every host, and repeat this test with --preempt-abort no";
const PAUSE: Duration = Duration::from_millis(50);
const CHECKS: [Check; 4] = [Check::FENCE, Check::LATE_WRITES, Check::STAYS_OUT, Check::ERRORS];

/// One round, in which host `by` fences host `victim`.
#[derive(Clone, Copy)]
struct Round<'a> {
    method: &'a Method,
    /// Counted from 1.
    number: usize,
    victim: usize,
    by: usize,
    /// Whether the victim loses all its paths before the fence, and regains them afterwards.
    is_cut_off: bool,
    /// Whether host `by` sends PREEMPT AND ABORT.
    aborts: bool,
}

impl Round<'_> {
    /// The first fence of each host is watched for longer, and is followed by every kind of write on every path.
    fn is_thorough(self, host: &Host<'_>) -> bool {
        self.number <= host.count()
    }
}

/// What one host has seen in a round.
#[derive(Default, Serialize, Deserialize)]
struct Observation {
    outcome: Outcome,
    /// Only the fencing host knows this.
    has_late_write: bool,
    /// Only the victim knows this.
    was_writing: bool,
    /// This host needs no further round.
    is_enough: bool,
}

/// The outcome of a round. The variant names are exchanged as JSON with hosts of other releases.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
enum Outcome {
    #[default]
    Skipped,
    /// The LUN has no way to fence.
    Unable,
    /// The fencing host has lost its own paths instead of the victim.
    WrongHost,
    Fenced(Duration),
}

pub(super) fn run(host: &Host<'_>, method: &Method) -> Result<()> {
    if let Some(why) = skip_reason(host, method) {
        CHECKS.into_iter().for_each(|check| host.record(check.skipped(why)));
        return Ok(());
    }
    let begun = Instant::now();
    let waits_for_writes = !host.registration.write_time().is_zero();
    let aborts = host.team.exchange(&host.registration.aborts())?;
    let mut fences = 0;
    let mut has_late_write = false;
    for number in 1..=MAX_FENCES {
        let by = number % host.count();
        let round = Round { method, number, victim: (number - 1) % host.count(), by, is_cut_off: false, aborts: aborts[by] };
        let own = if round.aborts { fence_with_abort(host, round)? } else { fence(host, round)? };
        if own.outcome == Outcome::Unable {
            let means = "recovery waits for the lease to expire, and a write that the server delays for over 5 s overwrites newer data";
            host.record(Check::FENCE.warns(
                "this NBD server cannot fence a host",
                means,
                "use luna serve, or mount with -o fence_qmp=SOCKET; -o fence=lease accepts the risk",
            ));
            CHECKS[1..].iter().for_each(|check| host.record(check.skipped("needs a LUN that can fence")));
            return Ok(());
        }
        let is_time_over = begun.elapsed() >= host.share(SHARE) && (number >= MIN_FENCES || waits_for_writes);
        let is_enough = own.is_enough || is_time_over;
        let all = host.team.exchange(&Observation { is_enough, ..own })?;
        fences += usize::from(all[round.victim].was_writing);
        has_late_write |= all[round.by].has_late_write;
        if number >= host.count() && (has_late_write || all.iter().any(|one| one.is_enough)) {
            break;
        }
    }
    if !has_late_write {
        host.record(not_observed(fences));
    }
    Ok(())
}

/// A target may drop the aborted commands without a reply. The victim is then silent until its kernel gives them up.
fn fence_with_abort(host: &Host<'_>, round: Round<'_>) -> Result<Observation> {
    let result = host.control.tolerating_silence(MAX_SILENCE, || fence(host, round));
    if matches!(result, Err(CertifyError::NoHeartbeat { host: silent, .. }) if silent == round.victim + 1) {
        let found = "the fenced host has not returned; unless it has failed, PREEMPT AND ABORT has stalled it";
        host.record(stalled_by_abort(found.into()));
    }
    result
}

fn stalled_by_abort(found: String) -> Finding {
    let means = "an evicted host hangs and loses its paths; SCST behaves like this, and the command can also crash it";
    Check::FENCE.warns(found, means, WITHOUT_ABORT).advise(Advice { avoids_abort: true, ..Advice::default() })
}

/// `fences` counts only those that have interrupted the victim's writes.
fn not_observed(fences: usize) -> Finding {
    let finding = match fences {
        0 => Check::LATE_WRITES.skipped("no host was writing when it was fenced"),
        _ => Check::LATE_WRITES.ok(format!("not observed in {}, each with {WRITERS} concurrent writers", counted(fences, "fence"))),
    };
    finding.figure(FENCES, fences as f64)
}

/// The manual step in which a host loses all its paths.
pub(super) fn cut_off(host: &Host<'_>, method: &Method) -> Result<()> {
    let why = match (skip_reason(host, method), operator(host)) {
        (Some(why), _) => why,
        _ if *method != Method::Reservation => ONLY_SAN,
        (_, Err(why)) => why,
        (_, Ok(by)) => {
            let aborts = host.team.exchange(&host.registration.aborts())?[by];
            let round = Round { method, number: 1, victim: (by + 1) % host.count(), by, is_cut_off: true, aborts };
            match run_manual_step(host, || fence(host, round))?.outcome {
                Outcome::Fenced(_) => return Ok(()),
                Outcome::WrongHost => "the wrong host has lost its paths",
                Outcome::Skipped | Outcome::Unable => "skipped by the administrator",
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

fn fence(host: &Host<'_>, round: Round<'_>) -> Result<Observation> {
    let is_victim = host.me() == round.victim;
    host.registration.expect_conflicts(is_victim);
    // `luna serve` stores each client name that it has fenced, so a host keeps its name, and each round is a new incarnation.
    let own_id = host.team.members[host.me()].slot.id;
    // The fence can begin as soon as this host has entered the exchange.
    host.registration.has_fenced.store(true, SeqCst);
    let key = host.team.exchange(&host.registration.held().map_or(own_id, |(key, _)| key))?[round.victim];
    let observation = if host.me() == round.by {
        fence_victim(host, round, key)?
    } else {
        let writers = Writers::default();
        let (outcome, mut found) = if is_victim { be_fenced(host, round, key, &writers)? } else { (host.team.peek(round.by)?, Vec::new()) };
        host.registration.expect_conflicts(false);
        let stall = writers.slowest_rejection();
        let has_stalled = round.aborts && !round.is_cut_off && stall >= MIN_STALL;
        if has_stalled {
            let what = format!("after PREEMPT AND ABORT, writes of the fenced host got no reply for {}", format_duration(stall));
            found.push(stalled_by_abort(what).time("longest_ms", stall));
        }
        host.team.exchange(&outcome)?;
        host.share_findings(found)?;
        Observation { outcome, was_writing: writers.was_rejected(), is_enough: has_stalled, ..Observation::default() }
    };
    host.registration.has_fenced.store(false, SeqCst);
    Ok(observation)
}

fn client_name(key: u64) -> String {
    format!("certify-{key:x}")
}

fn fence_victim(host: &Host<'_>, round: Round<'_>, key: u64) -> Result<Observation> {
    let disk = host.disk();
    let start = host.part(round.victim).start;
    let name = host.team.name(round.victim).to_owned();
    let mut outcome = Outcome::Skipped;
    let mut is_cut = false;
    let markers = Markers::write_after(&*disk, start, || {
        wait_for_writers(host, start)?;
        is_cut = round.is_cut_off && ask(host, &Action::CutHost(name.clone()))?;
        if is_cut && !reaches_lun(host)? {
            outcome = Outcome::WrongHost;
        } else if is_cut || !round.is_cut_off {
            outcome = fence_until_confirmed(host, round, key)?;
        }
        Ok(matches!(outcome, Outcome::Fenced(_)))
    });
    if is_cut {
        ask(host, &Action::HealHost(name))?;
    }
    let markers = markers?;
    let long_watch = (host.share(2) / host.count() as u32).max(Duration::from_secs(1));
    let watch = if round.is_thorough(host) { long_watch } else { long_watch / 10 };
    if markers.is_some() {
        host.control.sleep(watch)?;
    }
    // The victim enters this exchange only after all its writes have completed.
    host.team.exchange(&outcome)?;
    let mut found = Vec::new();
    let mut late_write = None;
    if let (Outcome::Fenced(took), Some(markers)) = (&outcome, markers) {
        host.control.sleep(watch / 2)?;
        late_write = markers.find_late_write(&*disk)?;
        found = judge_fence(host, round, *took, late_write)?;
    }
    host.share_findings(found)?;
    Ok(Observation { outcome, has_late_write: late_write.is_some(), ..Observation::default() })
}

/// Whether this host still has a path. Without one, its fence would hang through no fault of the LUN.
fn reaches_lun(host: &Host<'_>) -> Result<bool> {
    // A busy path can miss one probe.
    for _ in 0..5 {
        if !own_paths(host).is_empty() {
            return Ok(true);
        }
        host.control.sleep(PAUSE * 10)?;
    }
    Ok(false)
}

/// Repeats the fence until it is confirmed, as a recovery does.
fn fence_until_confirmed(host: &Host<'_>, round: Round<'_>, key: u64) -> Result<Outcome> {
    let mut begun = Instant::now();
    loop {
        let outcome = match host.registration.held().filter(|_| *round.method == Method::Reservation) {
            Some((_, reservation)) => reservation.fence(key),
            None => client_fence(&host.link.spec, &client_name(key), round.number as u64),
        };
        match outcome {
            FenceOutcome::Fenced => return Ok(Outcome::Fenced(begun.elapsed())),
            FenceOutcome::CannotFence(_) => return Ok(Outcome::Unable),
            FenceOutcome::MayStillRun(_) if host.control.was_suspended_since(begun) => {
                host.control.sleep(PAUSE * 10)?;
                begun = Instant::now();
            }
            FenceOutcome::MayStillRun(why) if begun.elapsed() > FENCE_TIMEOUT.min(silence_limit(host.share(100)) / 2) => {
                let check = if round.is_cut_off { Check::CUT_OFF } else { Check::FENCE };
                let change = if round.aborts { WITHOUT_ABORT } else { "contact the vendor" };
                host.record(check.fails(format!("the fence hangs: {why}"), "one failed host stalls the VMs on all hosts", change));
                return Err(CertifyError::FenceHangs);
            }
            FenceOutcome::MayStillRun(_) => host.control.sleep(PAUSE * 10)?,
        }
    }
}

fn judge_fence(host: &Host<'_>, round: Round<'_>, took: Duration, late_write: Option<LateWrite>) -> Result<Vec<Finding>> {
    let late = late_write.map(|late_write| judge_late_write(round, late_write));
    if round.is_cut_off {
        let found = format!("the host was fenced in {}, and none of its queued writes arrived later", format_duration(took));
        return Ok(vec![late.unwrap_or_else(|| Check::CUT_OFF.ok(found)).time("longest_ms", took)]);
    }
    let no_abort = if *round.method == Method::Server { None } else { own_key(host)?.reservation.no_abort() };
    let found = format!("a host is fenced in {}", format_duration(took));
    let slower = "after a host failure, its images stay locked this much longer";
    let stuck = "a write that the array itself delays for over 5 s after the fence can overwrite newer data";
    let wait = host.registration.write_time();
    let fence = match no_abort {
        Some(why @ NoAbort::Refused) => Check::FENCE.warns(format!("{found}: {why}"), stuck, "ask the vendor to support it"),
        Some(why) => Check::FENCE
            .warns(format!("{found}: Luna sends PREEMPT without ABORT, because {why}"), stuck, "none")
            .advise(Advice { avoids_abort: why == NoAbort::Disabled, ..Advice::default() }),
        None if took > SLOW_FENCE + wait => Check::FENCE.warns(found, slower, "contact the vendor"),
        None if wait.is_zero() => Check::FENCE.ok(found),
        None => Check::FENCE.ok(format!("{found}, including a wait of {} s for writes on other controllers", wait.as_secs())),
    };
    Ok([fence.time("longest_ms", took)].into_iter().chain(late).collect())
}

fn judge_late_write(round: Round<'_>, LateWrite { lost_markers }: LateWrite) -> Finding {
    let check = if round.is_cut_off { Check::CUT_OFF } else { Check::LATE_WRITES };
    let fence = if round.is_cut_off { "the fence".into() } else { format!("fence {}", round.number) };
    let mut found = format!("a write from the fenced host arrived after the LUN had confirmed {fence}");
    if lost_markers > 0 {
        found += &format!(", and overwrote newer data in {lost_markers} of {WRITERS} ranges");
    }
    no_fence(check, &found).figure(FENCES, round.number as f64).figure("lost_markers", lost_markers as f64)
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
    let options = OpenOptions { client_name: Some(format!("{}#{}", client_name(key), round.number)), ..link::options(false) };
    Ok(host.control.gate.guard(luna_lun::open(&host.link.spec, &options)?.disk))
}

fn be_fenced(host: &Host<'_>, round: Round<'_>, key: u64, writers: &Writers) -> Result<(Outcome, Vec<Finding>)> {
    let disk = victim_disk(host, round, key)?;
    let paths = own_paths(host).len();
    let (outcome, was_unreachable) = std::thread::scope(|scope| {
        let lost_paths = round.is_cut_off.then(|| scope.spawn(|| loses_paths(host, writers)));
        let outcome = writers.run(&*disk, host.part(host.me()).start, || host.team.peek::<Outcome>(round.by));
        (outcome, lost_paths.is_none_or(|watcher| watcher.join().unwrap_or(false)))
    });
    let outcome = outcome?;
    let mut found = Vec::new();
    if matches!(outcome, Outcome::Fenced(_)) {
        found = match (round.is_cut_off, was_unreachable) {
            (false, _) if round.is_thorough(host) => write_while_fenced(host, round, disk, key)?,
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

/// Whether the LUN becomes unreachable for more than a second.
fn loses_paths(host: &Host<'_>, writers: &Writers) -> bool {
    let mut answered = Instant::now();
    while !writers.is_over() {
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
    // These requests must not touch the markers.
    let at = host.part(host.me()).start + MIN_PART_BYTES - ERASE_BYTES;
    let mut results: Vec<(&str, luna_lun::Result<()>)> = Vec::new();
    for path in &paths {
        results.push(("write", path.write_at(&[1; BLOCK], at, Durability::Plain)));
        results.push(("write-zeroes request", path.write_zeroes(at, ERASE_BYTES)));
        if path.geometry().can_trim {
            results.push(("discard", path.discard(at, ERASE_BYTES)));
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
