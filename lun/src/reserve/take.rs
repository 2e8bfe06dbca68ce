//! The first registration of a process at a LUN, and the decision whether the LUN can fence at all.
//!
//! Invariants:
//! - Nothing is registered before the keys have been read. A registration replaces the key that another cluster has for this host.
//! - [`NoReservation::Unable`] lets the caller write without a key. So it needs a LUN that is not reserved, and either the LUN's own statement
//!   that it lacks a feature, or the same refusal again and again while other commands succeed.
//! - After a failure, the key is gone again, and a LUN that was reserved on purpose still is.

use super::fence::remove_key;
use super::known_paths::{Sharing, separate_keys};
use super::order::{PrCommand, PrOutcome};
use super::paths::{DevicePaths, Paths, SURVEY_TIME, Survey};
use super::{Keys, NoReservation, PARKED, Reservation, UNUSED, reserved_by_others};
use crate::Claim;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How long to wait for the first path: as long as the kernel waits for any request.
const FIRST_PATH_TIME: Duration = Duration::from_secs(30);
/// How many attempts in a row must find a feature missing, unless the LUN says so itself.
const MIN_AGREEING_ATTEMPTS: u32 = 3;
/// See [`is_foreign`].
const MIN_FOREIGN_ZERO_BYTES: usize = 4;

/// The choices of a caller of [`Reservation::take_with`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Policy {
    /// Whether to fence with PREEMPT AND ABORT, and to rely on its reply. `None` leaves both to Luna.
    pub preempt_abort: Option<bool>,
    /// The administrator has chosen a fencing method for LUNs without reservations. An unreserved LUN that refuses APTPL then stays unreserved:
    /// that method survives a restart of the array.
    pub has_other_method: bool,
    /// The caller will remove all other keys, so those that other software has left behind are no reason to refuse the LUN.
    pub removes_stray_keys: bool,
}

/// Why an attempt has failed.
enum Failure {
    Final(NoReservation),
    /// The next attempt may succeed.
    Temporary(NoReservation),
}

/// Whether other software has registered this key. Luna's keys are random, whereas `fence_scsi`, `lvmpersist` and administrators use small
/// numbers, or a few of them side by side. One random key in 60 million has as many zero bytes.
fn is_foreign(key: u64) -> bool {
    key != 0 && key.to_be_bytes().iter().filter(|byte| **byte == 0).count() >= MIN_FOREIGN_ZERO_BYTES
}

impl Reservation {
    /// Registers `key` over all reachable paths of the LUN at `device`, and reserves the LUN for registered hosts.
    ///
    /// # Errors
    /// The device cannot fence with reservations, other software uses them, running hosts have no key, or the LUN stays busy.
    pub fn take(device: &Path, claim: Arc<Claim>, key: u64, known: &Keys) -> Result<Arc<Self>, NoReservation> {
        Self::take_with(device, claim, key, known, Policy::default())
    }

    /// Like [`Self::take`], with another policy than the default.
    pub fn take_with(device: &Path, claim: Arc<Claim>, key: u64, known: &Keys, policy: Policy) -> Result<Arc<Self>, NoReservation> {
        Self::take_over(device, Arc::new(DevicePaths(claim)), key, known, policy)
    }

    pub(super) fn take_over(
        device: &Path,
        paths: Arc<dyn Paths>,
        key: u64,
        known: &Keys,
        policy: Policy,
    ) -> Result<Arc<Self>, NoReservation> {
        paths.all().map_err(|error| NoReservation::Unable(error.to_string()))?;
        // A member that takes another LUN finds its present key in the record. Removing that would fence this host itself.
        let past = known.past.iter().copied().filter(|old| *old != key).collect();
        let reservation = Self::unregistered(device, paths, key, past);
        let mut taker = Taker { reservation, known, policy, before: None, registered: Vec::new() };
        if let Err(error) = taker.attempt_repeatedly() {
            taker.undo(&error);
            let error = taker.forbid_fallback_if_reserved(error);
            if let (NoReservation::Unable(_), Some(before)) = (&error, &taker.before) {
                // The LUN may have been reserved when the kernel found it.
                taker.enable_flushes(&before.paths())?;
            }
            return Err(error);
        }
        if taker.reservation.loses_keys {
            let effect = "so a fenced host can write after a restart of the array, until the LUN is reserved again";
            tracing::warn!(lun = %device.display(), "the LUN cannot keep its reservation keys through a power loss (APTPL), {effect}");
        }
        taker.reservation.has_registered.store(true, Ordering::Release);
        Ok(Arc::new(taker.reservation))
    }
}

/// The state that the attempts share.
struct Taker<'a> {
    reservation: Reservation,
    known: &'a Keys,
    policy: Policy,
    /// What the LUN reported before this process changed anything.
    before: Option<Survey>,
    /// The paths that have the key, or may have it although they reported an error.
    registered: Vec<PathBuf>,
}

impl Taker<'_> {
    fn run(&self, path: &Path, command: PrCommand) -> PrOutcome {
        self.reservation.paths.run(path, command)
    }

    fn lun(&self) -> std::path::Display<'_> {
        self.reservation.device.display()
    }

    fn attempt_repeatedly(&mut self) -> Result<(), NoReservation> {
        let mut first_failure = None;
        let mut agreeing_attempts = 0;
        loop {
            let error = match self.attempt() {
                Ok(()) => return Ok(()),
                Err(Failure::Final(error)) => return Err(error),
                Err(Failure::Temporary(error)) => error,
            };
            let is_unable = matches!(error, NoReservation::Unable(_));
            agreeing_attempts = if is_unable { agreeing_attempts + 1 } else { 0 };
            let is_late = first_failure.get_or_insert_with(Instant::now).elapsed() >= self.reservation.paths.retry_time();
            if is_late && (!is_unable || agreeing_attempts >= MIN_AGREEING_ATTEMPTS) {
                return Err(error);
            }
            self.reservation.paths.pause();
        }
    }

    fn attempt(&mut self) -> Result<(), Failure> {
        let survey = self.read_keys()?;
        self.refuse_foreign_users(&survey).map_err(Failure::Final)?;
        self.refuse_shared_initiator(&survey).map_err(Failure::Final)?;
        let first = self.register_first_path(&survey);
        self.before.get_or_insert(survey);
        let registered = self.register_other_paths(first?)?;
        if !self.known.without.is_empty() {
            // The LUN is not reserved yet, or these hosts could not write. If it cannot fence either, this host may join them.
            self.test_preempt(&registered[0])?;
            return Err(Failure::Final(NoReservation::Refused(written_without_key(&self.known.without.join(", ")))));
        }
        let path = self.reserve(&registered)?;
        self.test_preempt(path)?;
        let key = self.reservation.key;
        let paths = Arc::clone(&self.reservation.paths);
        let accepts_abort =
            || (0..MIN_AGREEING_ATTEMPTS).any(|_| paths.run(path, PrCommand::PreemptAndAbort(key, UNUSED)).refusal().is_none());
        self.reservation.choose_abort(self.policy.preempt_abort, accepts_abort);
        self.remove_old_keys(path)?;
        self.enable_flushes(&registered).map_err(Failure::Final)
    }

    fn enable_flushes(&self, paths: &[PathBuf]) -> Result<(), NoReservation> {
        self.reservation.paths.enable_flushes(paths, true).map_err(|error| {
            let what = format!("the kernel sends no flushes to {}, although the LUN has a write cache: {error}", self.lun());
            NoReservation::Refused(format!("{what}; run 'multipath -r', and try again"))
        })
    }

    fn read_keys(&self) -> Result<Survey, Failure> {
        let lun = self.lun();
        let survey = self.reservation.paths.survey(FIRST_PATH_TIME);
        if !survey.reports.is_empty() {
            return Ok(survey);
        }
        let find = |kind| survey.errors.iter().find(|error| error.kind() == kind);
        if let Some(error) = find(ErrorKind::Unsupported) {
            let why = format!("{lun} cannot be reserved: {error} ('sg_persist -c' shows whether a SCSI disk has persistent reservations)");
            return Err(Failure::Final(NoReservation::Unable(why)));
        }
        if let Some(error) = find(ErrorKind::PermissionDenied) {
            let why = format!("cannot read the reservation keys of {lun}: {error}; run luna as root, with the capability CAP_SYS_RAWIO");
            return Err(Failure::Final(NoReservation::Refused(why)));
        }
        let cause = survey.errors.first().map_or_default(|error| format!(" ({error})"));
        Err(Failure::Temporary(NoReservation::Refused(format!("cannot register at {lun}: no path to it answers{cause}"))))
    }

    fn refuse_foreign_users(&self, survey: &Survey) -> Result<(), NoReservation> {
        let lun = self.lun();
        if survey.has_other_reservation() {
            return Err(NoReservation::Refused(reserved_by_others(&lun)));
        }
        let is_known = |key: u64| {
            key == self.reservation.key || self.known.past.contains(&key) || self.known.others.iter().any(|(other, _)| *other == key)
        };
        let is_unknown_foreign = |key: u64| is_foreign(key) && !is_known(key);
        let Some(key) = survey.reports.iter().flat_map(|report| &report.list.keys).find(|key| is_unknown_foreign(**key)) else {
            return Ok(());
        };
        let is_their_reservation = survey.is_reserved() && survey.count(|key| !is_unknown_foreign(key)) == 0;
        if self.policy.removes_stray_keys && !is_their_reservation {
            return Ok(());
        }
        let what = format!("{lun} has the reservation key 0x{key:x} of another cluster or application, so nothing was written");
        let advice = format!("see 'sg_persist -k {lun}' (NVMe: 'nvme resv-report -e {lun}'), and remove the key where it was registered");
        Err(NoReservation::Refused(format!("{what}; {advice}")))
    }

    fn refuse_shared_initiator(&self, survey: &Survey) -> Result<(), NoReservation> {
        for (theirs, name) in self.known.others.iter().filter(|(theirs, _)| survey.lists(*theirs)) {
            // RESERVE with a foreign key succeeds only if the initiator of this machine is registered with that key
            if survey.reports.iter().any(|report| self.run(&report.path, PrCommand::Reserve(*theirs)) == PrOutcome::Done) {
                let what = "reaches this LUN through the same initiator as this host, so one could not be fenced without the other";
                let advice = "give each host its own initiator (iSCSI inside the VM, or NPIV; NVMe: /etc/nvme/hostid)";
                return Err(NoReservation::Shared(format!("{}: {name} {what}; {advice}", self.lun()), *theirs));
            }
        }
        Ok(())
    }

    /// Registers over one path. Later attempts use the same one, or one that lists the key: a key at two gateways would look like a shared one.
    fn register_first_path(&mut self, survey: &Survey) -> Result<PathBuf, Failure> {
        let key = self.reservation.key;
        let sharing = survey.reports.iter().filter(|report| report.lists(key)).map(|report| report.path.clone());
        let candidates = self.registered.first().map_or_else(|| survey.paths(), |first| sharing.chain([first.clone()]).collect());
        let mut failure = self.busy(survey, "no path to it answers");
        for path in candidates {
            let mut outcome = self.run(&path, PrCommand::RegisterPersistently(key));
            if outcome.refusal().is_some() && self.reservation.paths.lacks_aptpl(&path) {
                if !survey.is_reserved() && (self.policy.has_other_method || !self.known.without.is_empty()) {
                    let why = format!("{} cannot keep reservation keys through a power loss (APTPL)", self.lun());
                    return Err(Failure::Final(NoReservation::Unable(why)));
                }
                self.reservation.loses_keys = true;
                outcome = self.run(&path, PrCommand::Register(key));
            }
            let is_done = outcome == PrOutcome::Done;
            let is_registered = is_done || self.reservation.paths.survey(SURVEY_TIME).lists(key);
            if is_registered && !self.registered.contains(&path) {
                self.registered.push(path.clone());
            }
            if is_done {
                return Ok(path);
            }
            failure = self.explain_failed_registration(&path, &outcome, survey, is_registered);
            if is_registered {
                break;
            }
        }
        Err(failure)
    }

    fn explain_failed_registration(&self, path: &Path, outcome: &PrOutcome, survey: &Survey, is_registered: bool) -> Failure {
        let unable = |why: String| Failure::Temporary(NoReservation::Unable(format!("{} cannot be reserved: {why}", self.lun())));
        match outcome {
            PrOutcome::Refused(error) if is_registered => {
                unable(format!("{error}, as a Linux target does that cannot store its keys; create the directory /var/target/pr there"))
            }
            // The running hosts have not been able to register either.
            PrOutcome::Refused(error) if !self.known.without.is_empty() => unable(error.clone()),
            PrOutcome::Refused(error) => match self.run(path, PrCommand::TestRegister(UNUSED)) {
                PrOutcome::Unsupported(_) => unable("it lists keys, but does not implement registrations".into()),
                _ => self.busy(survey, error),
            },
            PrOutcome::Unsupported(error) => unable(error.clone()),
            PrOutcome::PathFailed(error) => self.busy(survey, error),
            PrOutcome::Done | PrOutcome::Conflict | PrOutcome::KeyNotFound => self.busy(survey, "reservation conflict"),
        }
    }

    fn busy(&self, survey: &Survey, error: &str) -> Failure {
        let keys = survey.count(|_| true);
        let what = format!("cannot register at {}: {error}", self.lun());
        let advice = format!("the array may be busy, or have no room for another key (the LUN has {keys}); check its log, and try again");
        Failure::Temporary(NoReservation::Refused(format!("{what}. It supports reservations, so {advice}")))
    }

    /// Checks that every path lists the key that `first` has, and then registers over them. Returns all paths that have the key.
    fn register_other_paths(&mut self, first: PathBuf) -> Result<Vec<PathBuf>, Failure> {
        let reservation = &self.reservation;
        let survey = self.read_keys()?;
        if let Some(report) = survey.reports.iter().find(|report| !report.lists(reservation.key)) {
            let why = match report.path == first {
                true => format!("{} cannot be reserved: it accepts a key, but does not list it", self.lun()),
                false => separate_keys(&reservation.device, &report.path),
            };
            return Err(Failure::Temporary(NoReservation::Unable(why)));
        }
        let mut known_paths = reservation.known_paths.lock();
        known_paths.note_survey(&survey.paths(), &survey);
        for report in &survey.reports {
            known_paths.set_sharing(&report.path, Sharing::Shared);
        }
        drop(known_paths);
        let mut accepted = vec![first];
        let refusal = reservation.register_other_paths(&survey, &mut accepted);
        for path in &accepted {
            if !self.registered.contains(path) {
                self.registered.push(path.clone());
            }
        }
        // Multipath would send writes over that path, and each rejected one holds up all others.
        refusal.map_or(Ok(accepted), |error| Err(self.busy(&survey, &error)))
    }

    /// Reserves the LUN for registered hosts. Returns the path that did it.
    fn reserve<'p>(&self, registered: &'p [PathBuf]) -> Result<&'p Path, Failure> {
        let lun = self.lun();
        let mut error = NoReservation::Refused(reserved_by_others(&lun));
        for path in registered {
            match self.run(path, PrCommand::Reserve(self.reservation.key)) {
                // This is tgt. It also frees the registration that holds the reservation when a fence removes it, and goes on using it.
                PrOutcome::Done if self.reservation.loses_keys && self.run(path, PrCommand::Reserve(UNUSED)) == PrOutcome::Done => {
                    let why = format!(
                        "{lun} cannot be reserved safely: its target has no APTPL and accepts RESERVE with a wrong key, as tgt does"
                    );
                    return Err(Failure::Final(NoReservation::Unable(why)));
                }
                PrOutcome::Done => return Ok(path),
                PrOutcome::Refused(why) | PrOutcome::Unsupported(why) => {
                    error = NoReservation::Unable(format!("{lun} cannot be reserved for several hosts: {why}"));
                }
                PrOutcome::PathFailed(why) => error = NoReservation::Refused(format!("cannot reserve {lun}: {why}; try again")),
                PrOutcome::Conflict | PrOutcome::KeyNotFound => {}
            }
        }
        Err(Failure::Temporary(error))
    }

    /// Tests whether the array can remove keys at all.
    fn test_preempt(&self, path: &Path) -> Result<(), Failure> {
        let outcome = self.run(path, PrCommand::Preempt(self.reservation.key, UNUSED));
        let Some(error) = outcome.refusal() else { return Ok(()) };
        let why = format!("{} supports reservations, but cannot remove a key (PREEMPT): {error}", self.lun());
        Err(Failure::Temporary(NoReservation::Unable(why)))
    }

    /// Removes the keys of earlier processes. One may remain on a path that is unreachable now, and would let this process write over that path
    /// after it was fenced.
    fn remove_old_keys(&mut self, path: &Path) -> Result<(), Failure> {
        let reservation = &mut self.reservation;
        for old in reservation.past.clone().into_iter().chain([PARKED]).filter(|old| *old != 0) {
            let why = match remove_key(&*reservation.paths, path, (reservation.key, old), reservation.aborts()) {
                PrOutcome::Done => {
                    reservation.was_kept |= old == PARKED;
                    continue;
                }
                PrOutcome::KeyNotFound => continue,
                PrOutcome::Conflict => reserved_by_others(&reservation.device.display()),
                PrOutcome::PathFailed(error) | PrOutcome::Refused(error) | PrOutcome::Unsupported(error) => {
                    format!("{}: cannot remove an old key: {error}; try again", reservation.device.display())
                }
            };
            return Err(Failure::Temporary(NoReservation::Refused(why)));
        }
        Ok(())
    }

    /// Removes the key again. If it has replaced one that kept the LUN reserved, the placeholder takes its place.
    fn undo(&self, error: &NoReservation) {
        let Some(before) = self.before.as_ref().filter(|_| !self.registered.is_empty()) else { return };
        let key = self.reservation.key;
        let now = self.reservation.paths.survey(SURVEY_TIME);
        let is_old = |key: u64| key == PARKED || self.reservation.past.contains(&key);
        // On a LUN that cannot fence, an earlier reservation came from a host that was making the same test.
        let is_last_key = now.count(|other| other != key) == 0 && !matches!(error, NoReservation::Unable(_));
        let paths_with_old_keys = |survey: &Survey| survey.reports.iter().filter(|r| r.list.keys.iter().any(|key| is_old(*key))).count();
        let has_replaced = before.count(is_old) > now.count(is_old) || paths_with_old_keys(before) > paths_with_old_keys(&now);
        let must_stay_reserved = before.is_reserved() && (has_replaced || is_last_key);
        for path in &self.registered {
            self.run(path, if must_stay_reserved { PrCommand::Register(PARKED) } else { PrCommand::Unregister(key) });
        }
    }

    /// A reserved LUN would reject the writes of a host that uses another fencing method. The reservation gets time to end, because another
    /// host may be making the same tests.
    fn forbid_fallback_if_reserved(&self, error: NoReservation) -> NoReservation {
        let (NoReservation::Unable(why), Some(before)) = (&error, &self.before) else { return error };
        let paths = &self.reservation.paths;
        let begun = Instant::now();
        while begun.elapsed() <= paths.retry_time() * 2 {
            let now = paths.survey(SURVEY_TIME);
            let is_reserved =
                if now.reports.len() < before.reports.len() { now.is_reserved() || before.is_reserved() } else { now.is_reserved() };
            if !is_reserved {
                return error;
            }
            paths.pause();
        }
        let what = "The LUN is reserved, so this host cannot use another fencing method";
        let advice = "If this persists, unmount the volume on all hosts, and clear the reservation on each path (docs/fencing.md)";
        NoReservation::Refused(format!("{why}. {what}. {advice}"))
    }
}

/// The message for a LUN that `hosts` use without a reservation.
fn written_without_key(hosts: &str) -> String {
    let why = format!("if this host reserved it, the writes of {hosts} would fail");
    format!("{hosts} has the volume mounted without a reservation of the LUN; {why}. Unmount it there, and mount it again")
}
