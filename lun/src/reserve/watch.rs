//! Notices that a path lacks this host's key, or that the LUN is no longer reserved, and registers again.
//!
//! Invariant: as long as nothing changes, the LUN gets only PERSISTENT RESERVE IN. On some targets, each PERSISTENT RESERVE OUT holds up all I/O
//! until the keys are on stable storage, even if it changes nothing.

use super::fence::remove_key;
use super::known_paths::{Sharing, Step, separate_keys};
use super::order::{PrCommand, PrOutcome};
use super::paths::{Report, SURVEY_TIME, Survey};
use super::{DRAIN_TIME, FenceCheck, Listing, Reservation, Witness, reserved_by_others};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

const MAX_WITNESS_SILENCE: Duration = Duration::from_mins(1);
/// How often the paths are asked again if they disagree. The keys may have changed between two replies, or not have reached a controller yet.
const MAX_RESURVEYS: u32 = 3;
/// How long the periodic check waits for a command on a path that has just replied.
const TEST_TIME: Duration = Duration::from_secs(10);

/// Why this host could not register its key again.
#[derive(Debug, thiserror::Error)]
pub(super) enum RegisterError {
    #[error("cannot register at {}: no path to it accepts the key", .0.display())]
    Rejected(PathBuf),
    #[error("no reachable path has the key")]
    NoWitness,
    #[error("the path with the key does not reply")]
    SilentWitness,
    #[error("{}", reserved_by_others(&.0.display()))]
    ReservedByOthers(PathBuf),
    #[error(transparent)]
    Log(#[from] crate::LunError),
}

impl Reservation {
    /// Checks that this host is registered on each reachable path and that the LUN is reserved; repairs both. Call it regularly: an array
    /// that has lost its reservations accepts the writes of all hosts, so no error would show it.
    pub fn check(&self) {
        if self.end_reason().is_some() {
            return;
        }
        let generation = self.generation.load(Ordering::Acquire);
        if self.survey().reports.iter().any(|report| self.needs_registration(report)) {
            let _ = self.examine(generation);
        }
    }

    fn needs_registration(&self, report: &Report) -> bool {
        let step = self.known_paths.lock().next_step(report, self.key);
        if step != Step::Test {
            return step == Step::Register;
        }
        match self.test_path(&report.path) {
            Some(PrOutcome::Done) => {
                self.known_paths.lock().note_key(report, self.key);
                false
            }
            None | Some(PrOutcome::PathFailed(_)) => false,
            // Some arrays refuse an unregistered path with another error than a conflict.
            Some(_) => true,
        }
    }

    /// Sends RESERVE in a thread of its own. `None`: it takes too long; the thread continues.
    fn test_path(&self, path: &Path) -> Option<PrOutcome> {
        let paths = Arc::clone(&self.paths);
        let path = path.to_owned();
        let command = PrCommand::Reserve(self.key);
        luna_sys::threads::finish_within("luna-reserve", TEST_TIME, move || paths.run(&path, command)).ok()?
    }

    /// Reads the keys over all paths, and notes which paths share them.
    pub(super) fn survey(&self) -> Survey {
        let is_news = |report: &Report| {
            let sharing = self.known_paths.lock().sharing(&report.path);
            !report.lists(self.key) && sharing != Sharing::Separate
        };
        let mut survey = self.paths.survey(SURVEY_TIME);
        for _ in 0..MAX_RESURVEYS {
            if !survey.lists(self.key) || !survey.reports.iter().any(is_news) {
                break;
            }
            self.paths.pause();
            survey = self.paths.survey(SURVEY_TIME);
        }
        let all = self.paths.all().unwrap_or_else(|_| survey.paths());
        self.known_paths.lock().note_survey(&all, &survey);
        if survey.lists(self.key) {
            survey.reports.iter().for_each(|report| self.note_sharing(report));
        }
        survey
    }

    /// Notes whether the path of `report` shares its keys, given that some path lists this host's key.
    fn note_sharing(&self, report: &Report) {
        let path = &report.path;
        let is_doubtful = self.known_paths.lock().sharing(path) == Sharing::Doubtful;
        let mut sharing = if report.lists(self.key) { Sharing::Shared } else { Sharing::Separate };
        // The key that a doubtful path lists came from another path if it is not registered itself.
        if is_doubtful && sharing == Sharing::Shared {
            match self.test_path(path) {
                Some(PrOutcome::Conflict) => {}
                Some(PrOutcome::Done) => {
                    self.known_paths.lock().note_separate_with_key(path);
                    sharing = Sharing::Separate;
                }
                _ => return,
            }
        }
        let before = self.known_paths.lock().set_sharing(path, sharing);
        if sharing == Sharing::Separate && before != sharing {
            tracing::error!("{}; a failed host now needs another fencing method", separate_keys(&self.device, path));
        }
    }

    /// Registers the key over all reachable paths except `but`, and returns the paths that accepted it. Waits for each command: a
    /// registration that took effect later could undo a fence.
    fn register(&self, but: Option<&Path>) -> Result<Vec<PathBuf>, RegisterError> {
        let shown = self.device.display();
        let mut survey = self.survey();
        if survey.has_other_reservation() {
            return Err(RegisterError::ReservedByOthers(self.device.clone()));
        }
        let mut accepted: Vec<PathBuf> = but.into_iter().map(Path::to_owned).collect();
        if !survey.lists(self.key) {
            // `but` was the proof that this process is not fenced.
            let first = if but.is_none() { self.register_first_path(&survey) } else { None };
            accepted.push(first.ok_or_else(|| RegisterError::Rejected(self.device.clone()))?);
            survey = self.survey();
        }
        self.register_other_paths(&survey, &mut accepted);
        if accepted.is_empty() {
            return Err(RegisterError::Rejected(self.device.clone()));
        }
        if let Err(error) = self.paths.enable_flushes(&accepted, false) {
            tracing::error!(lun = %shown, %error, "the kernel sends no flushes on a path, although the LUN has a write cache");
        }
        Ok(accepted)
    }

    /// Registers over one path, when no path lists the key. The others must then show that they share it.
    fn register_first_path(&self, survey: &Survey) -> Option<PathBuf> {
        let with = |sharing| survey.paths().into_iter().filter(move |path| self.known_paths.lock().sharing(path) == sharing);
        let mut candidates = [Sharing::Shared, Sharing::Doubtful, Sharing::Unknown].into_iter().flat_map(with);
        let first = candidates.find(|path| self.paths.run(path, PrCommand::Register(self.key)) == PrOutcome::Done)?;
        self.known_paths.lock().note_first_registration(&first, survey);
        Some(first)
    }

    /// Registers over the paths in `survey` that are not in `accepted` yet, and adds those that accept the key. Returns the error
    /// of a path that has reached the LUN, but was refused.
    pub(super) fn register_other_paths(&self, survey: &Survey, accepted: &mut Vec<PathBuf>) -> Option<String> {
        let mut tried = accepted.clone();
        let mut refusal = None;
        for report in &survey.reports {
            let path = &report.path;
            let sharing = self.known_paths.lock().sharing(path);
            let is_separate = sharing == Sharing::Separate;
            // A separate gateway needs the key only if other hosts have reserved it, because it would reject this host's writes.
            let needs_key = if report.lists(self.key) { sharing != Sharing::Doubtful } else { is_separate && report.list.is_reserved };
            if accepted.contains(path) || !needs_key {
                continue;
            }
            if is_separate {
                self.known_paths.lock().note_separate_with_key(path);
            }
            tried.push(path.clone());
            match self.paths.run(path, PrCommand::Register(self.key)) {
                PrOutcome::Done => accepted.push(path.clone()),
                outcome => {
                    let effect = "writes that take it are refused and repeated";
                    tracing::warn!(path = %path.display(), ?outcome, "this host is not registered on a path; {effect}");
                    refusal = refusal.or(outcome.refusal().map(|error| format!("its path {} refuses the key: {error}", path.display())));
                }
            }
        }
        let after = self.paths.survey(SURVEY_TIME);
        let mut known_paths = self.known_paths.lock();
        known_paths.note_registration(&tried, accepted);
        for report in after.reports.iter().filter(|report| accepted.contains(&report.path)) {
            known_paths.note_key(report, self.key);
        }
        refusal
    }

    /// Finds the reason for a reservation conflict. Either this host was fenced, or a path is not registered (it is new, or the array has
    /// lost its registrations). In the second case it registers again. `generation` is that of the refused write.
    pub(crate) fn examine(&self, generation: u64) -> FenceCheck {
        let Some(_alone) = self.writes.stop(DRAIN_TIME) else { return FenceCheck::Unknown };
        if let Some(why) = self.end_reason.get() {
            return FenceCheck::Fenced(why.clone());
        }
        if self.generation.load(Ordering::Acquire) != generation {
            return FenceCheck::NotFenced;
        }
        self.is_unconfirmed.store(true, Ordering::Release);
        let result = match &*self.still_listed.lock() {
            Some(read_listing) => self.register_with_log(read_listing),
            None => self.register_without_log(),
        };
        match result {
            Ok(Some(registered)) if registered.iter().any(|path| self.has_key(path)) => {
                self.generation.fetch_add(1, Ordering::AcqRel);
                self.is_unconfirmed.store(false, Ordering::Release);
                let lun = self.device.display();
                let paths = registered.len();
                tracing::warn!(%lun, paths, "the LUN had lost this host's registration on some path; it is registered again");
                FenceCheck::NotFenced
            }
            Ok(None) => FenceCheck::Fenced(self.end_as_fenced()),
            Ok(Some(_)) | Err(_) => FenceCheck::Unknown,
        }
    }

    /// Returns the registered paths, or `None` if this host was fenced.
    fn register_with_log(&self, read_listing: &dyn Fn() -> crate::Result<Listing>) -> Result<Option<Vec<PathBuf>>, RegisterError> {
        let listing = read_listing()?;
        if listing == Listing::NotJoined && self.is_claimant.load(Ordering::Acquire) {
            return self.register_without_log();
        }
        if listing != Listing::Removed {
            let registered = self.register(None)?;
            if read_listing()? != Listing::Removed {
                return Ok(Some(registered));
            }
        }
        self.withdraw_key();
        Ok(None)
    }

    /// Like [`Self::register_with_log`], for a tool or a claimant, which the log does not list. A fence removes the key from all
    /// paths. So if one path still has the key, this process was not fenced, and may register on the other paths. If only an unreachable path
    /// has it, the result is unknown.
    pub(super) fn register_without_log(&self) -> Result<Option<Vec<PathBuf>>, RegisterError> {
        let mut pending_witness = self.pending_witness.lock();
        let survey = self.paths.survey(SURVEY_TIME);
        if !survey.reports.is_empty() && !survey.lists(self.key) {
            return Ok(None);
        }
        let witness = match pending_witness.clone() {
            Some(witness) => witness,
            None => {
                let witness = survey.paths().into_iter().find(|path| self.has_key(path)).ok_or(RegisterError::NoWitness)?;
                let _ = self.register(Some(&witness));
                pending_witness.insert(Witness { path: witness, deadline: Instant::now() + MAX_WITNESS_SILENCE }).clone()
            }
        };
        let has_key = self.is_registered_as(&witness.path, self.key);
        if has_key.is_none() && Instant::now() < witness.deadline {
            return Err(RegisterError::SilentWitness);
        }
        if has_key == Some(true) {
            *pending_witness = None;
            return Ok(Some(vec![witness.path]));
        }
        self.withdraw_key();
        Ok(None)
    }

    /// Removes what is left of the key of a fenced host: it may have registered just after the fence. Registers nothing, unless the reservation
    /// would end with this key.
    fn withdraw_key(&self) {
        let survey = self.paths.survey(SURVEY_TIME);
        if !survey.lists(self.key) {
            return;
        }
        if survey.count(|key| key != self.key) == 0 {
            return self.unregister();
        }
        // This also reaches the paths that are down.
        if let Some(path) = survey.paths().iter().find(|path| self.has_key(path)) {
            remove_key(&*self.paths, path, (self.key, self.key), self.aborts());
        }
        for path in survey.paths() {
            self.paths.run(&path, PrCommand::Unregister(self.key));
        }
    }
}
