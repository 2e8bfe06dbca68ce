//! The manual steps that inject a path failure and an array restart.
//!
//! Invariant: a step in which no host has noticed the fault is `skipped`, whatever the administrator has answered.

use super::keys::{Method, OwnKey, own_key};
use crate::control::MARK_LOST;
use crate::error::{CertifyError, Result};
use crate::facts::{working_paths, writes};
use crate::finding::{Advice, Check, Finding, Grade, ONLY_SAN, format_duration};
use crate::host::{Host, read, versions};
use crate::layout::Region;
use crate::link::is_conflict;
use crate::load::{self, Request};
use crate::options::Action;
use crate::sealed::BLOCK;
use luna_lun::{Durability, inquiry};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

/// How long the LUN may be unreachable during a manual step.
const MANUAL_STEP_SILENCE_LIMIT: Duration = Duration::from_mins(30);
/// A longer stall after a path failure means that a timeout is set too high.
const MAX_PATH_FAILOVER: Duration = Duration::from_secs(30);
/// The default of the setting `failover`, and its maximum.
const DEFAULT_FAILOVER_S: u32 = 75;
const MAX_FAILOVER_S: u32 = 3600;
/// How long to wait for paths to come back.
const PATH_RETURN_TIMEOUT: Duration = Duration::from_secs(90);
/// The number of blocks that each host overwrites in rotation during the restart.
const RING_BLOCKS: u64 = 1024;
const PAUSE: Duration = Duration::from_millis(20);
/// A restart that causes no I/O error delays an I/O for at least this long.
const MIN_RESTART_STALL: Duration = Duration::from_secs(1);
const DECLINED: &str = "skipped by the administrator";

/// The host that performs the manual steps, or the reason for skipping them.
pub(super) fn operator(host: &Host<'_>) -> std::result::Result<usize, &'static str> {
    let first = |is_program| host.team.members.iter().position(|member| member.slot.operator == Some(is_program));
    first(true).or(first(false)).ok_or("needs a manual step: run on a terminal, without --yes")
}

/// Performs a manual step. Must be called only on the host that [`operator`] returns.
pub(super) fn ask(host: &Host<'_>, action: &Action) -> Result<bool> {
    host.options.operator.as_ref().map_or(Ok(false), |operator| operator.perform(action).map_err(CertifyError::Step))
}

/// Has host `by` perform a manual step, and tells all hosts whether it was done.
fn perform(host: &Host<'_>, by: usize, action: &Action) -> Result<bool> {
    let is_done = if by == host.me() { ask(host, action)? } else { host.team.peek(by)? };
    Ok(host.team.exchange(&is_done)?[by])
}

/// Runs a manual step with a longer silence limit, because hosts may lose the LUN for a long time.
pub(super) fn run_manual_step<T>(host: &Host<'_>, step: impl FnOnce() -> Result<T>) -> Result<T> {
    let mut state = host.control.state();
    if let Some(by) = operator(host).ok().filter(|by| *by != host.me()) {
        state.progress.status = format!("{}: watch for a prompt on {}", state.progress.status, host.team.name(by));
    }
    drop(state);
    host.control.tolerating_silence(MANUAL_STEP_SILENCE_LIMIT, || host.team.sync().and_then(|()| step()))
}

pub(super) fn own_paths(host: &Host<'_>) -> Vec<PathBuf> {
    host.registration.device.as_deref().map_or_default(working_paths)
}

/// Waits until this host has `paths` working paths again, or the timeout expires.
pub(super) fn wait_for_paths(host: &Host<'_>, paths: usize) -> Result<()> {
    let begun = Instant::now();
    while own_paths(host).len() < paths && begun.elapsed() < PATH_RETURN_TIMEOUT {
        host.control.sleep(Duration::from_millis(500))?;
    }
    Ok(())
}

pub(super) fn path_failure(host: &Host<'_>) -> Result<()> {
    let paths = own_paths(host);
    let found = match (operator(host), host.team.exchange(&paths.len())?.iter().all(|paths| *paths > 1)) {
        _ if host.registration.device.is_none() => Check::PATH_FAILURE.skipped(ONLY_SAN),
        (_, false) => Check::PATH_FAILURE.skipped("needs two paths on each host"),
        (Err(why), _) => Check::PATH_FAILURE.skipped(why),
        (Ok(by), _) => return run_manual_step(host, || host.share_findings(vec![lose_path(host, by, &paths)?])),
    };
    host.record(found);
    Ok(())
}

fn lose_path(host: &Host<'_>, by: usize, paths: &[PathBuf]) -> Result<Finding> {
    let before: Vec<Option<u64>> = paths.iter().map(|path| writes(path)).collect();
    let mix = [(Request::Read(BLOCK), 4), (Request::Write(BLOCK), 4)];
    let (times, is_cut) = load::run(&host.link.lun(), host.control, &host.part(host.me()), &mix, || {
        host.control.sleep(MIN_RESTART_STALL)?;
        let is_cut = perform(host, by, &Action::CutPath)?;
        // a program may return before the path has failed
        if is_cut {
            host.control.sleep(host.share(3).max(Duration::from_secs(3)))?;
        }
        Ok(is_cut)
    })?;
    if !is_cut {
        return Ok(Check::PATH_FAILURE.skipped(DECLINED));
    }
    let working = own_paths(host);
    let lost = paths.iter().zip(before).filter(|(path, _)| !working.contains(path));
    // For each lost path, whether it was carrying writes.
    let lost = host.team.exchange(&lost.map(|(path, before)| writes(path) != before).collect::<Vec<_>>())?.concat();
    perform(host, by, &Action::HealPath)?;
    wait_for_paths(host, paths.len())?;
    let found = format!("the longest I/O took {}", format_duration(times.longest));
    let failover = u32::try_from(times.longest.as_secs() * 2).unwrap_or(u32::MAX).min(MAX_FAILOVER_S);
    let advice = Advice { failover_s: (failover > DEFAULT_FAILOVER_S).then_some(failover), ..Advice::default() };
    let change = "shorten the multipath timeouts (see docs/san.md)";
    let found = match &times.first_error {
        _ if lost.is_empty() => return Ok(Check::PATH_FAILURE.skipped("no host lost a path")),
        _ if !lost.contains(&true) => {
            return Ok(Check::PATH_FAILURE.skipped("the failed path was on standby; choose an active path next time"));
        }
        Some(error) => {
            Check::PATH_FAILURE.warns(format!("{found}, and some I/Os failed: {error}"), "VMs on attached images get I/O errors", change)
        }
        None if times.longest > MAX_PATH_FAILOVER => Check::PATH_FAILURE.warns(found, "guests time out and report I/O errors", change),
        None => Check::PATH_FAILURE.ok(found),
    };
    Ok(found.time("longest_ms", times.longest).advise(advice))
}

/// The flushed writes of a host during the restart.
#[derive(Default)]
struct Ledger {
    /// The newest version that the LUN has confirmed. It is in block `version % RING`.
    version: u64,
    lost: u64,
    torn: u64,
    longest: Duration,
    has_failed: bool,
}

impl Ledger {
    /// Verifies the block of a confirmed version. Any of its sectors may already hold the version that replaces it.
    fn verify(&mut self, host: &Host<'_>, version: u64) -> luna_lun::Result<()> {
        let found = versions(&*host.disk(), host.stamp(9), Self::region(host, version))?;
        let is_right = |one: &Option<u64>| *one == Some(version) || *one == Some(version + RING_BLOCKS);
        let is_torn = found.contains(&None) && found.iter().any(is_right);
        self.torn += u64::from(is_torn);
        self.lost += u64::from(!is_torn && !found.iter().all(is_right));
        Ok(())
    }

    fn region(host: &Host<'_>, version: u64) -> Region {
        Region::block(host.part(host.me()).start + version % RING_BLOCKS * BLOCK as u64)
    }

    /// Writes the next version, in one of the two ways in which Luna makes data durable.
    fn append(&mut self, host: &Host<'_>) -> luna_lun::Result<()> {
        let version = self.version + 1;
        let disk = host.disk();
        if version > RING_BLOCKS {
            self.verify(host, version - RING_BLOCKS)?;
        }
        let Region { at, len } = Self::region(host, version);
        let data = host.stamp(9).data(at, len, version);
        if version.is_multiple_of(2) { disk.write_at(&data, at, Durability::Fua) } else { disk.write_and_flush(&[&data], at) }?;
        self.version = version;
        Ok(())
    }

    fn keep(host: &Host<'_>, is_over: &AtomicBool) -> Result<Self> {
        let mut me = Self::default();
        let mut begun = Instant::now();
        let losses = host.link.disk().cache_losses();
        loop {
            let is_last = is_over.load(SeqCst);
            if let Err(error) = me.append(host) {
                me.has_failed = true;
                if is_conflict(&error) {
                    host.registration.repair(&*host.link.disk());
                }
                host.link.reopen();
                host.control.sleep(PAUSE * 10)?;
                continue;
            }
            me.longest = me.longest.max(begun.elapsed());
            if is_last {
                break;
            }
            host.control.sleep(PAUSE)?;
            begun = Instant::now();
        }
        me.has_failed |= host.link.disk().cache_losses() != losses;
        (me.version.saturating_sub(RING_BLOCKS) + 1..=me.version).try_for_each(|version| me.verify(host, version))?;
        Ok(me)
    }
}

pub(super) fn restart(host: &Host<'_>, method: &Method) -> Result<()> {
    let by = match operator(host) {
        Ok(by) => by,
        Err(why) => return host.share_findings(not_restarted(host, method, why)),
    };
    let begun = Instant::now();
    let result = run_manual_step(host, || host.share_findings(write_during_restart(host, method, by)?));
    if host.control.stop_reason() == Some(MARK_LOST) && has_lost_mark(host, begun) {
        host.record(lost_data("a block that was flushed minutes before the restart was lost".into()));
    }
    result
}

/// Whether the LUN itself has lost the mark since `begun`, and is as empty as before the run. If this host was away, the others may have given
/// up, and `luna mkfs` or a later run may have replaced the mark.
fn has_lost_mark(host: &Host<'_>, begun: Instant) -> bool {
    !host.control.was_suspended_since(begun) && read(&*host.link.disk(), 0, BLOCK).is_ok_and(|block| block == [0; BLOCK])
}

fn lost_data(found: String) -> Finding {
    let change = "use a battery-backed write cache, or disable the caches of the array and its drives (ZFS: sync=always); an NBD server must honor flushes";
    Check::RESTART_DATA.fails(found, "an array restart or power failure corrupts the file system and the disk images", change)
}

fn forgets_keys(found: &str) -> Finding {
    let means = "after an array restart, a fenced host can overwrite newer data until the LUN is reserved again (5 s)";
    Check::RESTART_KEYS.fails(found, means, "enable persistence through power loss (APTPL), or power off evicted hosts before a restart")
}

/// The result of `restart-keys`, given what the hosts have `seen`. It also fails if the LUN reports that its keys are not persistent:
/// keys may survive the failover of one controller, but not the loss of both.
fn restart_keys(host: &Host<'_>, method: &Method, seen: Finding) -> Finding {
    match method {
        Method::Reservation if seen.result != Grade::Unsafe && host.registration.device.as_deref().is_some_and(inquiry::forgets_keys) => {
            forgets_keys("the LUN reports that its keys do not survive a restart")
        }
        Method::Reservation => seen,
        Method::Server => Check::RESTART_KEYS.skipped(ONLY_SAN),
        Method::None(why) => Check::RESTART_KEYS.skipped(why),
    }
}

fn not_restarted(host: &Host<'_>, method: &Method, why: &str) -> Vec<Finding> {
    vec![restart_keys(host, method, Check::RESTART_KEYS.skipped(why)), Check::RESTART_DATA.skipped(why)]
}

fn write_during_restart(host: &Host<'_>, method: &Method, by: usize) -> Result<Vec<Finding>> {
    let mut registered = Vec::new();
    if *method == Method::Reservation {
        let OwnKey { paths, key, reservation } = own_key(host)?;
        reservation.check();
        registered.extend(paths.into_iter().filter(|path| reservation.is_registered_as(path, key) == Some(true)));
    }
    let paths = own_paths(host).len();
    let refusals = host.registration.refusals.load(SeqCst);
    let is_over = AtomicBool::new(false);
    let (ledger, is_done) = std::thread::scope(|scope| {
        let ledger = scope.spawn(|| Ledger::keep(host, &is_over));
        let is_done =
            host.control.sleep(MIN_RESTART_STALL).and_then(|()| host.team.sync()).and_then(|()| perform(host, by, &Action::Restart));
        is_over.store(true, SeqCst);
        (ledger.join().unwrap_or_else(|_| Ok(Ledger::default())), is_done)
    });
    let is_done = is_done?;
    let ledger = ledger?;
    wait_for_paths(host, paths)?;
    let mut has_lost_reservation = false;
    let mut has_lost_key = false;
    if *method == Method::Reservation {
        let OwnKey { paths, key, reservation } = own_key(host)?;
        // Check the reservation first, because probing for a key reserves the LUN.
        has_lost_reservation = paths.iter().any(|path| inquiry::keys(path).is_ok_and(|list| !list.is_reserved));
        let mut had_key = paths.iter().filter(|path| registered.contains(path));
        has_lost_key = had_key.any(|path| reservation.is_registered_as(path, key) == Some(false));
        // Rejected writes prove a lost key only if all paths were registered: the first write on a standby path is rejected too.
        let had_all = paths.iter().all(|path| registered.contains(path)) && own_paths(host).len() == host.own_facts().paths;
        has_lost_key |= had_all && host.registration.refusals.load(SeqCst) != refusals;
    }
    let is_noticed =
        ledger.has_failed || ledger.longest > MIN_RESTART_STALL || has_lost_reservation || has_lost_key || ledger.lost + ledger.torn > 0;
    let is_noticed = host.team.exchange(&is_noticed)?.contains(&true);
    host.registration.held().into_iter().for_each(|(_, reservation)| reservation.check());
    let data = match (ledger.lost, ledger.torn) {
        (0, 0) if !is_done => return Ok(not_restarted(host, method, DECLINED)),
        (0, 0) if !is_noticed => return Ok(not_restarted(host, method, "no host noticed a restart")),
        (0, 0) => Check::RESTART_DATA.ok(format!(
            "all {} flushed writes survived; the longest took {}",
            ledger.version,
            format_duration(ledger.longest)
        )),
        (0, torn) => lost_data(format!("{torn} flushed blocks have torn sectors after the restart")),
        (lost, _) => lost_data(format!("{lost} of {} flushed writes were lost in the restart", ledger.version)),
    };
    let keys = if has_lost_reservation {
        forgets_keys("the LUN lost its keys or its reservation in the restart")
    } else if has_lost_key {
        // The reservation still keeps fenced hosts out. A new iSCSI session can have another identity, and therefore no key.
        Check::RESTART_KEYS.warns(
            "the reservation survived, but a path had to register again",
            "VMs that use --bypass-writes pause after an array restart",
            "give such VMs werror=stop, and resume them after a restart",
        )
    } else {
        Check::RESTART_KEYS.ok("the reservation and all keys survived")
    };
    Ok(vec![data.time("longest_ms", ledger.longest), restart_keys(host, method, keys)])
}
