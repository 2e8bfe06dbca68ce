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
//! 2. register,
//! 3. read the membership log, and write again only if the log still lists this host.
//!
//! A host is removed from the log before its key is removed. So either step 3 finds the eviction, or the
//! fence comes later and removes the new registration.
//!
//! Invariants: a key belongs to one process and is never used again. This process has the only claim on the device on this machine
//! ([`Claim`]; the kernel grants it only when the last request of an earlier process is over).

mod fence;
mod order;
mod paths;
mod probe;
mod writes;

use crate::{Claim, FenceOutcome, LunError, Result};
use fence::{COMMAND_TIME, Fence, Registration, remove_key};
use order::{PrCommand, PrOutcome};
use parking_lot::Mutex;
use paths::{DevicePaths, Paths};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::channel;
use std::sync::{Arc, OnceLock};
use std::task::Waker;
use std::time::Duration;
use writes::Writes;

pub(crate) use writes::WriteInFlight;

/// In PREEMPT: the keys of all other hosts.
const ALL_KEYS: u64 = 0;
/// A host registers this key when it leaves, so that the LUN stays reserved. No host writes with it.
const PARKED: u64 = 0x6c75_6e61_6c75_6e61;
/// No host registers this key.
const UNUSED: u64 = PARKED + 1;
/// How long to wait for this host's writes in flight before registering. On a failed path, a write ends only when the kernel gives it up.
const DRAIN_TIME: Duration = Duration::from_secs(2);

/// Reads the membership log: whether it still lists this host. An error if the log cannot be read.
pub type StillListed = Box<dyn Fn() -> std::result::Result<bool, String> + Send + Sync>;

/// Why the LUN could not be reserved.
#[derive(Debug, thiserror::Error)]
pub enum NoReservation {
    /// The device does not support reservations.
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
    /// Keys of earlier processes of this machine. [`Claim`] has waited for their last requests.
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
    /// The LUN aborts the writes of a host when it removes the key.
    aborts: bool,
    /// Unfinished fences, by key.
    fences: Mutex<BTreeMap<u64, Fence>>,
    /// The reservation may end when this host leaves.
    may_end: AtomicBool,
    /// The LUN was reserved without any host: a fenced host may still hold writes for it.
    was_kept: bool,
    /// Stopped while this host registers.
    writes: Arc<Writes>,
    /// The paths that had the key when they last answered.
    paths_with_key: Mutex<BTreeSet<PathBuf>>,
    /// A key was registered, so leaving must remove it.
    has_registered: AtomicBool,
    /// Grows each time this host has registered again.
    generation: AtomicU64,
    /// Registered again, but the membership is not confirmed yet. All writes fail.
    is_unconfirmed: AtomicBool,
    /// Set when this host may never write again: it was fenced, or it has left.
    end_reason: OnceLock<String>,
    still_listed: Mutex<Option<StillListed>>,
}

impl Reservation {
    /// Registers `key` over all reachable paths of the LUN at `device`, and reserves the LUN for registered hosts. `claim` comes from
    /// [`Claim`].
    ///
    /// # Errors
    /// The device does not support reservations, the LUN is reserved in another way, or running hosts have no key.
    pub fn take(device: &Path, claim: Arc<Claim>, key: u64, known: &Keys) -> std::result::Result<Arc<Self>, NoReservation> {
        Self::take_over(device, Arc::new(DevicePaths(claim)), key, known)
    }

    fn take_over(device: &Path, paths: Arc<dyn Paths>, key: u64, known: &Keys) -> std::result::Result<Arc<Self>, NoReservation> {
        paths.all().map_err(NoReservation::Unable)?;
        // A member that takes another LUN finds its present key in the record. Removing that would fence this host itself.
        let mut me = Self::unregistered(device, paths, key, known.past.iter().copied().filter(|old| *old != key).collect());
        let shown = device.display();
        // RESERVE with a foreign key succeeds only if the initiator of this machine is registered with that key
        let reachable = if known.others.is_empty() { Vec::new() } else { me.paths.reachable() };
        for (theirs, name) in &known.others {
            if reachable.iter().any(|path| me.paths.run(path, PrCommand::Reserve(*theirs)) == PrOutcome::Done) {
                let what = "reaches this LUN through the same initiator as this host, so one could not be fenced without the other";
                let advice = "give each host its own initiator (iSCSI inside the VM, or NPIV; NVMe: /etc/nvme/hostid)";
                return Err(NoReservation::Shared(format!("{shown}: {name} {what}; {advice}"), *theirs));
            }
        }
        let registered = me.register(None)?;
        if !known.without.is_empty() {
            // the LUN can be reserved. It is not yet, or these hosts could not write, so this registration protects nothing
            me.has_registered.store(false, Ordering::Release);
            let can_remove = registered.first().map(|path| me.paths.run(path, PrCommand::Preempt(key, UNUSED)));
            registered.iter().for_each(|path| drop(me.paths.run(path, PrCommand::Unregister(key))));
            return Err(match can_remove {
                Some(PrOutcome::Unsupported(e)) => NoReservation::Unable(cannot_remove(&shown, &e)),
                _ => NoReservation::Refused(written_without_key(&known.without.join(", "))),
            });
        }
        let path = me.reserve(&registered)?;
        me.aborts =
            me.paths.can_abort() && !matches!(me.paths.run(path, PrCommand::PreemptAndAbort(key, UNUSED)), PrOutcome::Unsupported(_));
        // Remove the keys of earlier processes. One may remain on a path that is unreachable now, and would let this process write over
        // that path after it was fenced. This also tests whether the array can remove keys at all.
        for old in me.past.clone().into_iter().chain([PARKED]).filter(|old| *old != 0) {
            match remove_key(&*me.paths, path, (key, old), me.aborts) {
                PrOutcome::Done => me.was_kept |= old == PARKED,
                PrOutcome::KeyNotFound => {}
                PrOutcome::Unsupported(e) => {
                    let refuses = |path: &PathBuf| matches!(me.paths.run(path, PrCommand::Preempt(key, UNUSED)), PrOutcome::Unsupported(_));
                    if registered.iter().all(refuses) {
                        // hosts will use another method, and must be able to write
                        me.may_end();
                    }
                    return Err(NoReservation::Unable(cannot_remove(&shown, &e)));
                }
                PrOutcome::PathFailed(e) => {
                    return Err(NoReservation::Refused(format!("{shown}: cannot remove an old key: {e}; try again")));
                }
                PrOutcome::Conflict => return Err(NoReservation::Refused(reserved_by_others(&shown))),
            }
        }
        Ok(Arc::new(me))
    }

    /// Reserves the LUN for registered hosts. Returns the path that did it.
    fn reserve<'a>(&self, registered: &'a [PathBuf]) -> std::result::Result<&'a Path, NoReservation> {
        let shown = self.device.display();
        let mut error = NoReservation::Refused(reserved_by_others(&shown));
        for path in registered {
            match self.paths.run(path, PrCommand::Reserve(self.key)) {
                PrOutcome::Done => return Ok(path),
                PrOutcome::Unsupported(e) => error = NoReservation::Unable(format!("{shown} cannot be reserved for several hosts: {e}")),
                PrOutcome::Conflict | PrOutcome::KeyNotFound | PrOutcome::PathFailed(_) => {}
            }
        }
        Err(error)
    }

    fn unregistered(device: &Path, paths: Arc<dyn Paths>, key: u64, past: Vec<u64>) -> Self {
        Self {
            device: device.to_owned(),
            paths,
            key,
            past,
            aborts: false,
            fences: Mutex::default(),
            may_end: AtomicBool::new(false),
            was_kept: false,
            writes: Arc::default(),
            paths_with_key: Mutex::default(),
            has_registered: AtomicBool::new(false),
            generation: AtomicU64::new(0),
            is_unconfirmed: AtomicBool::new(false),
            end_reason: OnceLock::new(),
            still_listed: Mutex::default(),
        }
    }

    /// A reservation that sends no command, because the file at `path` is no device.
    #[cfg(test)]
    pub(crate) fn fake(path: &Path) -> Arc<Self> {
        let claim = Arc::new(Claim::take(path).expect("a file").expect("not in use"));
        Arc::new(Self::unregistered(path, Arc::new(DevicePaths(claim)), 1, Vec::new()))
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

    /// Registers the key over all reachable paths except `but`, and returns the paths that accepted it. Waits for each command: a
    /// registration that took effect later could undo a fence.
    fn register(&self, but: Option<&Path>) -> std::result::Result<Vec<PathBuf>, NoReservation> {
        let shown = self.device.display();
        let (mut done, mut error) = (Vec::new(), NoReservation::Refused(format!("cannot register at {shown}: no path to it answers")));
        let tried: Vec<PathBuf> = self.paths.reachable().into_iter().filter(|path| Some(&**path) != but).collect();
        for path in &tried {
            match self.paths.run(path, PrCommand::Register(self.key)) {
                PrOutcome::Done => done.push(path.clone()),
                PrOutcome::Unsupported(e) => {
                    let needed = "persistent reservations with \"persist through power loss\"";
                    error =
                        NoReservation::Unable(format!("{shown} cannot be reserved: {e} ('sg_persist -c' shows whether it has {needed})"));
                }
                PrOutcome::PathFailed(e) => error = NoReservation::Refused(format!("cannot register at {shown}: {e}")),
                PrOutcome::Conflict | PrOutcome::KeyNotFound => error = NoReservation::Refused(format!("{shown} refused the registration")),
            }
        }
        // A path that is unreachable now may have lost the key as well.
        *self.paths_with_key.lock() = done.iter().cloned().collect();
        if done.is_empty() {
            return Err(error);
        }
        for path in tried.iter().filter(|path| !done.contains(path)) {
            tracing::warn!(path = %path.display(), %error, "this host is not registered on a path; writes that take it are refused and repeated");
        }
        self.has_registered.store(true, Ordering::Release);
        Ok(done)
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
        }
        done
    }

    /// Tests whether the LUN would fence a host now, with a key that no host has.
    pub fn test(&self) -> FenceOutcome {
        let unsure = |why: String| FenceOutcome::MayStillRun(why);
        let Some(path) = self.paths.reachable().into_iter().next() else { return unsure("no path to the LUN answers".into()) };
        match remove_key(&*self.paths, &path, (self.key, UNUSED), self.aborts) {
            PrOutcome::Done | PrOutcome::KeyNotFound => FenceOutcome::Fenced,
            PrOutcome::Conflict => unsure("this host is not registered at the LUN".into()),
            PrOutcome::PathFailed(why) | PrOutcome::Unsupported(why) => unsure(why),
        }
    }

    /// How much longer a fence takes because the LUN aborts no writes.
    pub fn write_time(&self) -> Duration {
        if self.aborts { Duration::ZERO } else { self.paths.write_time() }
    }

    /// Fences all other hosts that ever registered. Only for a caller with exclusive use of the volume. A running host that mounts the
    /// volume later registers again.
    pub fn fence_others(&self) -> FenceOutcome {
        let Some(alone) = self.writes.stop(DRAIN_TIME) else {
            return FenceOutcome::MayStillRun("a write of this host is still in flight".into());
        };
        let removed = Fence::default().remove(self.registration(), ALL_KEYS);
        // that has also removed the key from the other paths of this host
        let registered = self.register(None).map_err(|e| e.to_string());
        drop(alone);
        match removed.and_then(|removal| registered.map(|_| removal)) {
            Ok(removal) => removal.wait(self.registration()),
            Err(why) => FenceOutcome::MayStillRun(why),
        }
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
        let mut paths_with_key = self.paths_with_key.lock();
        // The kernel may give the name of a removed path to a new one.
        paths_with_key.retain(|path| all.contains(path));
        all.into_iter().find(|path| !paths_with_key.contains(path))
    }

    fn may_write(&self) -> bool {
        !self.is_unconfirmed.load(Ordering::Acquire) && self.end_reason.get().is_none()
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
        let (registered, listed) = match &*self.still_listed.lock() {
            Some(ask) => {
                let Ok(registered) = self.register(None) else { return FenceCheck::Unknown };
                (registered, ask())
            }
            None => self.register_without_log(),
        };
        match listed {
            Ok(true) if registered.iter().any(|path| self.has_key(path)) => {
                self.generation.fetch_add(1, Ordering::AcqRel);
                self.is_unconfirmed.store(false, Ordering::Release);
                let (lun, paths) = (self.device.display(), registered.len());
                tracing::warn!(%lun, paths, "the LUN had lost this host's registration on some path; it is registered again");
                FenceCheck::NotFenced
            }
            Ok(false) => {
                self.unregister();
                let why = format!("this host was fenced: {} refuses its writes", self.device.display());
                FenceCheck::Fenced(self.end_reason.get_or_init(|| why).clone())
            }
            Ok(true) | Err(_) => FenceCheck::Unknown,
        }
    }

    /// Like [`Self::register`], for a program that is not a member, so the log does not list it. A fence removes the key from all paths.
    /// So if one path still has the key, this process was not fenced, and may register on the other paths. If no reachable path has it,
    /// an unreachable one still may; then the result is unknown.
    fn register_without_log(&self) -> (Vec<PathBuf>, std::result::Result<bool, String>) {
        let reachable = self.paths.reachable();
        let Some(witness) = reachable.iter().find(|path| self.has_key(path)).cloned() else {
            let is_all = self.paths.all().is_ok_and(|all| all.len() == reachable.len());
            return (Vec::new(), if is_all { Ok(false) } else { Err("a path is unreachable".into()) });
        };
        let _ = self.register(Some(&witness));
        let still = self.has_key(&witness);
        (vec![witness], Ok(still))
    }

    /// Whether this path is registered with the key of this process.
    fn has_key(&self, path: &Path) -> bool {
        self.paths.run(path, PrCommand::Reserve(self.key)) == PrOutcome::Done
    }

    /// Checks that this host is registered on each reachable path and that the LUN is reserved; repairs both. Call it regularly: an array
    /// that has lost its reservations accepts the writes of all hosts, so no error would show it.
    pub fn check(&self) {
        let generation = self.generation.load(Ordering::Acquire);
        let key = self.key;
        // without any registration, some arrays return another error than a conflict
        let is_lost = |path: PathBuf| {
            let paths = Arc::clone(&self.paths);
            let tested = path.clone();
            let outcome = run_with_timeout(COMMAND_TIME, move || paths.run(&tested, PrCommand::Reserve(key)));
            if outcome == Some(PrOutcome::Done) {
                self.paths_with_key.lock().insert(path);
            }
            matches!(outcome, Some(PrOutcome::Conflict | PrOutcome::Unsupported(_)))
        };
        if self.end_reason().is_none() && self.paths.reachable().into_iter().any(is_lost) {
            let _ = self.examine(generation);
        }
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
        // With a write in flight the registration must stay: a host that fences this one needs it to abort that write.
        if self.end_reason.set("this host has left the LUN".into()).is_ok() && drained.is_some() {
            self.unregister();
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
        let reachable = self.paths.reachable();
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
                remove_key(&*self.paths, path, (self.key, PARKED), self.aborts);
                remove_key(&*self.paths, path, (self.key, self.key), self.aborts);
            }
            run_on_all(PrCommand::Unregister(self.key));
        } else if let Some(path) = reachable.first() {
            run_on_all(PrCommand::Register(PARKED));
            remove_key(&*self.paths, path, (PARKED, self.key), self.aborts);
        }
    }

    fn registration(&self) -> Registration<'_> {
        Registration { device: &self.device, paths: &self.paths, key: self.key, past: &self.past, aborts: self.aborts }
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
pub(crate) fn reserved_by_others(lun: &dyn std::fmt::Display) -> String {
    let what = "is reserved by others in a way that Luna does not use (another cluster, or backup software)";
    format!("{lun} {what}; see 'sg_persist -r {lun}' (NVMe: 'nvme resv-report -e {lun}'), and release the reservation there")
}

/// The reason for another fencing method if the LUN can be reserved, but could fence no host.
fn cannot_remove(lun: &dyn std::fmt::Display, error: &str) -> String {
    format!("{lun} supports reservations, but cannot remove a key (PREEMPT): {error}")
}

/// The message for a LUN that `hosts` use without a reservation.
fn written_without_key(hosts: &str) -> String {
    let why = format!("if this host reserved it, the writes of {hosts} would fail");
    format!("{hosts} has the volume mounted without a reservation of the LUN; {why}. Unmount it there, and mount it again")
}

/// Runs `work` in a thread of its own. `None`: it takes longer than `time`; the thread continues.
fn run_with_timeout<T: Send + 'static>(time: Duration, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let (sender, result) = channel();
    std::thread::Builder::new().name("luna-reserve".into()).spawn(move || drop(sender.send(work()))).ok()?;
    result.recv_timeout(time).ok()
}

#[cfg(test)]
mod tests;
