//! SCSI/NVMe persistent reservations: how hosts on a SAN fence each other.
//!
//! Each mount registers its own key over each path. The LUN is reserved "write exclusive, all registrants": only registered
//! hosts can write. To fence a host, another host removes its key and waits for the end of the writes that the array has received (`fence`).
//! Then no write of the fenced host can reach the disk, also none of those that the host's kernel still holds and sends when its paths return.
//!
//! A fenced host can register again; the array does not prevent that. So a host that registers after its start (a path came back without
//! the key, or the array lost its registrations) does this in order:
//!
//! 1. wait until none of its writes is in flight,
//! 2. read the membership log, and stop if it no longer lists this host,
//! 3. register,
//! 4. read the log again, and write only if it still lists this host.
//!
//! A host is removed from the log before its key is removed. So either step 4 finds the eviction, or the
//! fence comes later and removes the new registration.
//!
//! The log says nothing about a tool, or about a *claimant*: a host that fences all others before it has joined. Their key is their only
//! proof that no rival has fenced them, so they register only while one path, the *witness*, still has it.
//!
//! | file | job |
//! |---|---|
//! | `take`, `watch` | the first registration; noticing that a key is missing, and registering again |
//! | `fence`, `abort` | removing the key of another host; which targets get PREEMPT AND ABORT, and what its reply proves |
//! | `known_paths` | which paths have the key, and whether they share their keys |
//! | `saved` | passing the registration to the next daemon of a mount |
//! | `paths`, `order` | the paths to a LUN, and the commands |
//!
//! Invariants: a key belongs to one mount and is never used again. This process has the only claim on the device on this machine
//! ([`crate::Claim`]; the kernel grants it only when the last request of an earlier process is over).

mod abort;
mod fence;
mod known_paths;
mod order;
mod paths;
mod probe;
mod saved;
mod take;
mod watch;
mod writes;

use crate::{FenceOutcome, LunError, Result};
use fence::{Fence, Registration, Removal, remove_key};
use known_paths::KnownPaths;
use order::{PrCommand, PrOutcome};
use parking_lot::Mutex;
use paths::{Paths, SURVEY_TIME};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Waker;
use std::time::Duration;
use writes::Writes;

pub use abort::{NoAbort, is_linux_target};
pub use saved::SavedReservation;
pub use take::Policy;
pub(crate) use writes::WriteInFlight;

/// In PREEMPT: the keys of all other hosts.
const ALL_KEYS: u64 = 0;
/// A host registers this key when it leaves, so that the LUN stays reserved. No host writes with it.
const PARKED: u64 = 0x6c75_6e61_6c75_6e61;
/// No host registers this key.
const UNUSED: u64 = PARKED + 1;
/// How long to wait for this host's writes in flight before registering. On a failed path, a write ends only when the kernel gives it up.
const DRAIN_TIME: Duration = Duration::from_secs(2);

/// A path that had the key before the others were registered.
#[derive(Clone)]
struct Witness {
    path: PathBuf,
    /// If it is still silent at this time, the key is given up. The path may never return, and no write passes meanwhile.
    deadline: std::time::Instant,
}

/// What the membership log says about this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listing {
    /// It has not been given a slot yet.
    NotJoined,
    /// It owns a slot.
    Member,
    /// It was evicted, or has left.
    Removed,
}

/// Looks this host up in the membership log. Returns an error if the log cannot be read.
pub type StillListed = Box<dyn Fn() -> Result<Listing> + Send + Sync>;

/// Why the LUN could not be reserved.
#[derive(Debug, thiserror::Error)]
pub enum NoReservation {
    /// The device cannot fence hosts with reservations, and is not reserved. The hosts may use another method.
    #[error("{0}")]
    Unable(String),
    /// The device supports reservations, but this attempt failed.
    #[error("{0}")]
    Refused(String),
    /// The initiator of this machine is already registered with the key of another host (the second field).
    #[error("{0}")]
    Shared(String, u64),
}

/// Keys of other processes, as recorded in the volume.
#[derive(Clone, Debug, Default)]
pub struct Keys {
    /// Keys and names of other hosts. None of these keys may be registered for this machine.
    pub others: Vec<(u64, String)>,
    /// Keys of earlier processes of this machine. [`crate::Claim`] has waited for their last requests.
    pub past: Vec<u64>,
    /// Names of running hosts that write without a key. If the LUN is reserved, their writes fail.
    pub without: Vec<String>,
}

/// The reason for a reservation conflict.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum FenceCheck {
    /// This host may write. Send the request again.
    NotFenced,
    /// Not known yet. Try again later.
    Unknown,
    /// This host is fenced; the text says why.
    Fenced(String),
}

/// Permission for the kernel to write to the LUN past this process, through the device of an attached disk. Counts as a write in flight, so
/// this host neither registers again nor leaves while the permission exists.
pub struct WritePermit(WriteInFlight);

impl WritePermit {
    /// Whether the permission must end now: this host registers again at the LUN.
    pub fn is_wanted(&self) -> bool {
        self.0.is_unwanted()
    }
}

impl std::fmt::Debug for WritePermit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WritePermit").field("is_wanted", &self.is_wanted()).finish_non_exhaustive()
    }
}

/// The registration of this process at a LUN. It is removed when this value is dropped.
pub struct Reservation {
    device: PathBuf,
    paths: Arc<dyn Paths>,
    key: u64,
    past: Vec<u64>,
    /// Why a fence is a PREEMPT without ABORT. `None`: it is a PREEMPT AND ABORT.
    no_abort: Option<NoAbort>,
    /// No wait follows a PREEMPT AND ABORT that has completed.
    trusts_abort: bool,
    /// The LUN has refused APTPL.
    loses_keys: bool,
    /// The LUN has confirmed that it can remove a key.
    is_tested: AtomicBool,
    /// Unfinished fences, by key.
    fences: Mutex<BTreeMap<u64, Fence>>,
    /// The reservation may end when this host leaves.
    may_end: AtomicBool,
    /// The LUN was reserved without any host: a fenced host may still hold writes for it.
    was_kept: bool,
    /// Stopped while this host registers.
    writes: Arc<Writes>,
    known_paths: Mutex<KnownPaths>,
    /// A key was registered, so leaving must remove it.
    has_registered: AtomicBool,
    /// Grows each time this host has registered again.
    generation: AtomicU64,
    /// Registered again, but the membership is not confirmed yet. All writes fail.
    is_unconfirmed: AtomicBool,
    /// This process has called [`Self::fence_others`].
    is_claimant: AtomicBool,
    /// The witness of a registration, until it confirms that it still has the key. The other paths may have been registered just after a
    /// fence, so their keys prove nothing until then.
    pending_witness: Mutex<Option<Witness>>,
    /// Set when this host may never write again: it was fenced, or it has left.
    end_reason: OnceLock<String>,
    still_listed: Mutex<Option<StillListed>>,
}

impl Reservation {
    fn unregistered(device: &Path, paths: Arc<dyn Paths>, key: u64, past: Vec<u64>) -> Self {
        Self {
            device: device.to_owned(),
            paths,
            key,
            past,
            no_abort: None,
            trusts_abort: false,
            loses_keys: false,
            is_tested: AtomicBool::new(false),
            fences: Mutex::default(),
            may_end: AtomicBool::new(false),
            was_kept: false,
            writes: Arc::default(),
            known_paths: Mutex::default(),
            has_registered: AtomicBool::new(false),
            generation: AtomicU64::new(0),
            is_unconfirmed: AtomicBool::new(false),
            is_claimant: AtomicBool::new(false),
            pending_witness: Mutex::default(),
            end_reason: OnceLock::new(),
            still_listed: Mutex::default(),
        }
    }

    /// A reservation that sends no command, because the file at `path` is no device.
    #[cfg(test)]
    pub(crate) fn fake(path: &Path) -> Arc<Self> {
        let claim = Arc::new(crate::Claim::take(path).expect("a file").expect("not in use"));
        Arc::new(Self::unregistered(path, Arc::new(paths::DevicePaths(claim)), 1, Vec::new()))
    }

    /// Stops writes, as while this host registers.
    #[cfg(test)]
    pub(crate) fn stop_writes(&self) -> impl Drop + '_ {
        self.writes.stop(DRAIN_TIME).expect("no write is in flight")
    }

    /// Sets the membership check for `examine`. Call it when this host joins. Before that, no other host knows its key.
    pub fn listed_by(&self, hook: StillListed) {
        *self.still_listed.lock() = Some(hook);
    }

    /// Lets the reservation end when this host leaves. Otherwise the LUN stays reserved: the kernel of a fenced host may still hold
    /// writes, and without any registration the LUN would accept them.
    pub fn may_end(&self) {
        self.may_end.store(true, Ordering::Release);
    }

    /// The same, if this process has not found the LUN reserved on purpose.
    pub fn may_end_if_new(&self) {
        if !self.was_kept {
            self.may_end();
        }
    }

    /// Fences the host with this key. After [`FenceOutcome::Fenced`], none of its writes takes effect.
    pub fn fence(&self, key: u64) -> FenceOutcome {
        if key == ALL_KEYS {
            return FenceOutcome::MayStillRun("the key of the failed host is not known".into());
        }
        let mut fence = self.fences.lock().remove(&key).unwrap_or_default();
        let done = fence.run(self.registration(), key);
        if done != FenceOutcome::Fenced {
            self.fences.lock().insert(key, fence);
            return done;
        }
        self.confirm_on_all_paths()
    }

    /// A key was removed over one path. That is a fence only if all paths share their keys, so this examines any that are new.
    fn confirm_on_all_paths(&self) -> FenceOutcome {
        let all = self.paths.all().unwrap_or_default();
        let is_known = self.known_paths.lock().all_share_keys(&all);
        if !is_known {
            self.survey();
        }
        self.why_not_enforced().map_or(FenceOutcome::Fenced, FenceOutcome::CannotFence)
    }

    fn why_not_enforced(&self) -> Option<String> {
        self.known_paths.lock().why_not_enforced(&self.device)
    }

    /// Tests whether the LUN would fence a host now, with a key that no host has. After the first success, it sends no more commands.
    pub fn test(&self) -> FenceOutcome {
        if let Some(why) = self.why_not_enforced() {
            return FenceOutcome::CannotFence(why);
        }
        if self.is_tested.load(Ordering::Acquire) {
            return FenceOutcome::Fenced;
        }
        let mut why = "no path to the LUN answers".to_owned();
        for path in self.paths.survey(SURVEY_TIME).paths() {
            match remove_key(&*self.paths, &path, (self.key, UNUSED), self.aborts()) {
                PrOutcome::Done | PrOutcome::KeyNotFound => {
                    self.is_tested.store(true, Ordering::Release);
                    return FenceOutcome::Fenced;
                }
                PrOutcome::Conflict => why = "this host is not registered at the LUN".into(),
                PrOutcome::PathFailed(error) | PrOutcome::Refused(error) | PrOutcome::Unsupported(error) => why = error,
            }
        }
        FenceOutcome::MayStillRun(why)
    }

    /// Why a fence is a PREEMPT without ABORT on this LUN. `None`: it is a PREEMPT AND ABORT.
    pub fn no_abort(&self) -> Option<NoAbort> {
        self.no_abort
    }

    /// Whether a restart of the array undoes a fence, because the LUN cannot store its keys.
    pub fn loses_keys(&self) -> bool {
        self.loses_keys
    }

    fn aborts(&self) -> bool {
        self.no_abort.is_none()
    }

    /// Chooses how to fence. `setting` is the administrator's choice, and `accepts_abort` is called only if the LUN should get the command.
    fn choose_abort(&mut self, setting: Option<bool>, accepts_abort: impl FnOnce() -> bool) {
        let names = self.paths.target_names();
        self.no_abort = abort::decide(setting, &names, self.loses_keys, accepts_abort);
        self.trusts_abort = self.aborts() && abort::is_reply_trusted(setting, &names);
    }

    /// How long a fence waits for the writes that the LUN may not have aborted.
    pub fn write_time(&self) -> Duration {
        if self.trusts_abort { Duration::ZERO } else { self.paths.write_time() }
    }

    /// Fences all other hosts that ever registered. Only for a caller with exclusive use of the volume. A running host that mounts the
    /// volume later registers again. A caller whose own key a rival has removed stays fenced, and gets an [`Self::end_reason`].
    pub fn fence_others(&self) -> FenceOutcome {
        let outcome = match self.remove_other_keys() {
            Ok(removal) => removal.wait(self.registration()),
            Err(why) => FenceOutcome::MayStillRun(why),
        };
        if outcome != FenceOutcome::Fenced {
            return outcome;
        }
        // A rival may have registered and removed all other keys during the wait.
        if !self.has_confirmed_key() {
            self.check();
            return FenceOutcome::MayStillRun(self.end_reason().unwrap_or("the LUN does not confirm the key of this host").into());
        }
        self.confirm_on_all_paths()
    }

    /// The error is the reason for [`FenceOutcome::MayStillRun`].
    fn remove_other_keys(&self) -> std::result::Result<Removal, String> {
        let _alone = self.writes.stop(DRAIN_TIME).ok_or("a write of this host is still in flight")?;
        if let Some(why) = self.end_reason() {
            return Err(why.into());
        }
        self.is_claimant.store(true, Ordering::Release);
        // A key that was registered just after a rival's fence must not be used to fence that rival.
        if self.is_unconfirmed.load(Ordering::Acquire) {
            self.register_as_claimant()?;
        }
        let removed = Fence::default().remove(self.registration(), ALL_KEYS);
        // That has also removed the key from the other paths of this host.
        self.register_as_claimant()?;
        removed.map_err(|error| error.to_string())
    }

    /// Writes must be stopped. They fail afterwards unless a witness has confirmed the key.
    fn register_as_claimant(&self) -> std::result::Result<(), String> {
        self.is_unconfirmed.store(true, Ordering::Release);
        self.register_without_log().map_err(|error| error.to_string())?.ok_or_else(|| self.end_as_fenced())?;
        self.is_unconfirmed.store(false, Ordering::Release);
        Ok(())
    }

    fn has_confirmed_key(&self) -> bool {
        let pending_witness = self.pending_witness.lock();
        pending_witness.is_none() && self.paths.survey(SURVEY_TIME).lists(self.key)
    }

    /// Forbids all further writes and registrations, and returns the reason.
    fn end_as_fenced(&self) -> String {
        self.end_reason.get_or_init(|| format!("this host was fenced: {} refuses its writes", self.device.display())).clone()
    }

    /// Runs a write if this host may write; else fails with EBADE, like a reservation conflict. The number is the generation of the
    /// registration, for [`Self::examine`].
    pub(crate) fn write<T>(&self, request: impl FnOnce() -> Result<T>) -> (u64, Result<T>) {
        let _one = self.writes.begin();
        let generation = self.generation.load(Ordering::Acquire);
        if !self.may_write() {
            return (generation, Err(LunError::io("write", 0, std::io::Error::from_raw_os_error(libc::EBADE))));
        }
        (generation, request())
    }

    /// Counts a write that the caller sends now. `None`: this host must not write, or not yet; [`Self::write`] finds out.
    pub(crate) fn try_begin_write(&self) -> Option<WriteInFlight> {
        self.writes.try_begin().filter(|_| self.may_write())
    }

    /// Lets the kernel write past this process. `None`: this host must not write, or not yet; try again later. `holder` is woken when
    /// [`WritePermit::is_wanted`] becomes true, and must not block.
    pub fn permit_writes(&self, holder: &Waker) -> Option<WritePermit> {
        self.writes.set_holder(holder);
        self.try_begin_write().map(WritePermit)
    }

    /// A path that may lack this host's key, if there is one. Multipath uses a path as soon as it is up, and the LUN then rejects its writes.
    /// Sends no command.
    pub fn path_without_key(&self) -> Option<PathBuf> {
        let all = self.paths.all().unwrap_or_else(|_| vec![self.device.clone()]);
        self.known_paths.lock().first_without_key(all)
    }

    /// The paths that keep refusing this host's key, as they do when the array has no room for it. Sends no command.
    pub fn paths_refusing_key(&self) -> Vec<PathBuf> {
        self.known_paths.lock().refusing()
    }

    fn may_write(&self) -> bool {
        !self.is_unconfirmed.load(Ordering::Acquire) && self.end_reason.get().is_none()
    }

    /// Why this host may never write again: it was fenced, or it has left. `None`: it may write.
    pub fn end_reason(&self) -> Option<&str> {
        self.end_reason.get().map(String::as_str)
    }

    /// Removes this host's registration. From now on it cannot write. After [`Self::may_end`], the
    /// last host that leaves ends the reservation.
    pub fn leave(&self) {
        // held until the end: `examine` must not register again in between
        let drained = self.writes.stop(DRAIN_TIME);
        if self.end_reason.set("this host has left the LUN".into()).is_err() {
            return;
        }
        // With a write in flight the registration must stay: a host that fences this one needs it to abort that write.
        if drained.is_some() {
            self.unregister();
        } else {
            tracing::warn!(lun = %self.device.display(), "the LUN stays reserved: a command of this host is still in flight");
        }
    }

    /// Keeps the registration when this host leaves: another copy of this host uses the same one.
    pub fn abandon(&self) {
        let _ = self.end_reason.set("another copy of this host uses the LUN".into());
    }

    fn unregister(&self) {
        if !self.has_registered.load(Ordering::Acquire) {
            return;
        }
        let mut survey = self.paths.survey(SURVEY_TIME);
        // This host was fenced, or another cluster has taken the LUN. Registering below would undo that.
        if survey.is_reserved_without(self.key) {
            return;
        }
        if survey.lists(self.key) {
            survey.reports.retain(|report| report.lists(self.key));
        }
        let reachable = survey.paths();
        let run_on_all = |command| reachable.iter().for_each(|path| drop(self.paths.run(path, command)));
        // In both cases, an unreachable path must lose the key, too. The next process of this machine could write over it after it was fenced.
        if self.may_end.load(Ordering::Acquire) {
            // Not with the placeholder key: hosts that leave at the same time would remove each other's, and LIO hangs at that.
            let with_key = || reachable.iter().find(|path| self.has_key(path));
            let registered = || {
                run_on_all(PrCommand::Register(self.key));
                with_key()
            };
            if let Some(path) = with_key().or_else(registered) {
                remove_key(&*self.paths, path, (self.key, PARKED), self.aborts());
                self.remove_own_key(path);
            }
            run_on_all(PrCommand::Unregister(self.key));
        } else if let Some(path) = reachable.first() {
            run_on_all(PrCommand::Register(PARKED));
            remove_key(&*self.paths, path, (PARKED, self.key), self.aborts());
        }
    }

    /// Removes this host's key from all other paths, with a command over `path`.
    fn remove_own_key(&self, path: &Path) {
        if remove_key(&*self.paths, path, (self.key, self.key), self.aborts()).refusal().is_none() {
            return;
        }
        // FreeBSD's CTL does not let a key preempt itself, so this path takes another one for a moment.
        let substitute = !self.key;
        if self.paths.run(path, PrCommand::Register(substitute)) == PrOutcome::Done {
            remove_key(&*self.paths, path, (substitute, self.key), self.aborts());
            self.paths.run(path, PrCommand::Unregister(substitute));
        }
    }

    /// Whether this path is registered with the key of this process. If so, the LUN is reserved afterwards.
    fn has_key(&self, path: &Path) -> bool {
        self.paths.run(path, PrCommand::Reserve(self.key)) == PrOutcome::Done
    }

    fn registration(&self) -> Registration<'_> {
        let trusts_abort = self.trusts_abort;
        Registration { device: &self.device, paths: &self.paths, key: self.key, past: &self.past, aborts: self.aborts(), trusts_abort }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.leave();
    }
}

impl std::fmt::Debug for Reservation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reservation").field("device", &self.device).field("end_reason", &self.end_reason).finish_non_exhaustive()
    }
}

/// The message for a LUN with a foreign reservation.
fn reserved_by_others(lun: &dyn std::fmt::Display) -> String {
    let what = "is reserved by others in a way that Luna does not use (another cluster, or backup software)";
    format!("{lun} {what}; see 'sg_persist -r {lun}' (NVMe: 'nvme resv-report -e {lun}'), and release the reservation there")
}

/// The message for a reservation conflict of a process that has no key. The reservation may be that of running Luna hosts.
pub(crate) fn reserved_without_key(lun: &dyn std::fmt::Display) -> String {
    let what = "is reserved by others, and rejects the writes of this host, which has no key";
    format!("{lun} {what}; 'sg_persist -k {lun}' (NVMe: 'nvme resv-report -e {lun}') shows who has one. This host needs reservations too")
}

#[cfg(test)]
mod fake;
#[cfg(test)]
mod tests;
