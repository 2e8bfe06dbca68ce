//! Fences failed hosts: makes sure that none of their writes reaches the disk any more. Tries the methods in this order:
//!
//! | method | how | guarantee |
//! |---|---|---|
//! | reservation | the LUN removes the key of the host; its earlier writes are aborted or awaited ([`luna_lun::reserve`]) | exact |
//! | target | `luna serve` rejects the incarnation from now on, closes its connections and waits for their requests | exact |
//! | target | `qemu-storage-daemon` (`-o fence_qmp=`) deletes the export of the host | exact |
//! | command | the administrator's program (`-o fence_cmd=`) switches the host off (`switch_off`); then wait for the time D | as good as the program |
//! | lease | nothing: the membership core waits for the time W after the last heartbeat | only if the timing assumptions hold |
//!
//! `docs/internals/recovery.md` explains D and W.
//!
//! A target can fence a host only if all connections of the host use its own client name. So a host that has joined opens new connections
//! with the name `VOLUME-sSLOT#INCARNATION`, closes the old ones, and only then announces this in its heartbeat. The name contains the
//! slot, not the machine, so the target also rejects all earlier incarnations of the slot.
//!
//! Invariant: a method is reported to the membership core only after it has succeeded. The core decides what follows.

use crate::cluster::host::{Host, RouterInput, now_ms};
use crate::fencing::qmp::Exports;
use crate::fencing::switch_off::{self, POLL, Program, ProgramError, watch};
use crate::fencing::target::{FenceTarget, Reserved, Server};
use crate::options::MountOptions;
use luna_cluster::{FenceMethod, Input, SwitchOff, Timing};
use luna_control::state::FenceState;
use luna_format::cluster::{FENCE_LEASE, FENCE_WATCHDOG};
use luna_format::{Incarnation, Slot, VolumeId};
use luna_lun::host::volume_name;
use luna_lun::{FenceOutcome, LunSpec, Reservation};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// What an administrator can do if no fencing method works.
const REPAIR_FENCING: &str = "repair the fencing method, or power the host off and run: luna confirm-dead DIR SLOT --yes";
/// What to do if a write of the failed host is still in flight inside the target: a confirmation would let it destroy data.
const REPAIR_STORAGE: &str = "repair the storage behind the target; do not confirm that the host is off before that";

/// How often a target that has not confirmed a fence is asked again.
const TEST_AGAIN: Duration = Duration::from_secs(10);
/// How often one that has confirmed it is asked again.
const TEST_SELDOM: Duration = Duration::from_mins(5);
/// How often the thread that asks looks whether the host stops.
const TEST_TICK: Duration = Duration::from_millis(500);

/// Why a failed host is not fenced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FenceFailure {
    /// A request of the host may take effect inside the target, also if the host is off. Only the target can end it.
    MayStillRun(String),
    /// No method works. An operator may switch the host off and confirm it.
    NoMethod(String),
    /// This host must not act at the moment: it has no lease, or the failed host is not evicted yet, or is back.
    Stopped,
    /// Another host has fenced it.
    Settled,
}

impl FenceFailure {
    /// The state in `luna status --json`, the error, and what an administrator can do.
    pub fn parts(&self) -> (FenceState, &str, &'static str) {
        match self {
            Self::MayStillRun(error) => (FenceState::MayStillRun, error, REPAIR_STORAGE),
            Self::NoMethod(error) => (FenceState::NoMethod, error, REPAIR_FENCING),
            Self::Stopped => (FenceState::default(), "this host must not fence it at the moment", "wait"),
            Self::Settled => (FenceState::default(), "another host has fenced it", "wait"),
        }
    }
}

/// Why an operator must not confirm yet that a host is off.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConfirmationError {
    #[error("a write from the host in slot {slot} may still be in flight in the storage: {why}; {REPAIR_STORAGE}")]
    WriteInFlight { slot: Slot, why: String },
    #[error("fencing the host in slot {slot} has not finished; wait, then do what 'luna status' says on {by}")]
    Unfinished { slot: Slot, by: String },
}

/// The result of an attempt to fence a host.
pub type FenceResult = Result<FenceMethod, FenceFailure>;

/// The strongest fencing method that this host can use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FenceCapability {
    /// The LUN rejects writes of hosts without a reservation key.
    Reservation,
    /// The NBD target rejects fenced clients.
    Target,
    /// The program given with `fence_cmd=`.
    Command,
    /// Wait until the lease of the failed host has expired.
    Lease,
}

impl FenceCapability {
    /// Number and name for `luna status`. A lower number is a stronger method.
    pub fn title(self) -> (u32, &'static str) {
        match self {
            Self::Reservation => (1, "reservation"),
            Self::Target => (2, "target"),
            Self::Command => (2, "command"),
            Self::Lease => (3, "lease"),
        }
    }

    /// What the method guarantees, for `luna status`.
    pub fn promise(self) -> &'static str {
        match self {
            Self::Reservation => "exact: the LUN rejects new writes of a failed host, and those in flight end before its recovery",
            Self::Target => "exact: the target rejects new requests of a failed host and waits for those in flight",
            Self::Command => "as good as the fence_cmd program",
            Self::Lease => "holds under the timing assumptions; a stopped or migrated virtual machine can violate them",
        }
    }

    /// Longest time from the last heartbeat of a failed host to its recovery, without the replay of a long journal. Assumes that the
    /// failure is noticed only by missing heartbeats, because no connection was reset.
    pub fn worst_takeover_ms(self, t: &Timing) -> u64 {
        let noticed = t.lease_ms + 2 * t.beat_ms;
        match self {
            Self::Reservation | Self::Target => noticed + 1000,
            Self::Command => noticed + switch_off::TIME.as_millis() as u64 + t.request_ms,
            Self::Lease => t.wait_ms().max(noticed) + 1000,
        }
    }
}

/// Chooses the implementation of [`FenceTarget`] for a LUN.
pub fn target(options: &MountOptions, lun: &LunSpec, volume: VolumeId, reservation: Option<Arc<Reservation>>) -> Arc<dyn FenceTarget> {
    let spec = lun.clone();
    match (options.fence_qmp.clone(), reservation) {
        (_, Some(reservation)) => Arc::new(Reserved { spec, reservation }),
        (Some(socket), None) => Arc::new(Exports::new(socket, spec, volume_name(&volume))),
        (None, None) => Arc::new(Server::new(spec, volume, options.fence_lease)),
    }
}

/// Fences failed hosts when [`crate::takeover`] has the order.
#[derive(Clone)]
pub struct Fencer {
    /// Its membership core says what is known about a failed host.
    pub host: Arc<Host>,
    /// The target of the LUN.
    pub target: Arc<dyn FenceTarget>,
    /// Only `request_ms` (D) is used here.
    pub timing: Timing,
    /// The program given with `fence_cmd=`.
    pub program: Option<PathBuf>,
    /// Whether other machines may write to the device. The kernel of a failed host may then hold a write for longer than any lease. So
    /// fencing by lease is allowed only if the settings of the volume accept it.
    pub is_shared_disk: bool,
    /// Whether one process of a machine at a time can use each shared disk. A new mount there shows that the requests of the earlier ones are
    /// over. Not so for a file on a network file system.
    pub claims_disks: bool,
    /// The result of [`Self::self_test`].
    pub capability: Arc<OnceLock<FenceCapability>>,
    /// Why the target would not confirm a fence now, although it can fence.
    pub doubt: Arc<Mutex<Option<String>>>,
    /// The result of the last attempt in each slot.
    pub results: Arc<Mutex<BTreeMap<Slot, (Incarnation, FenceResult)>>>,
}

impl Fencer {
    /// Tests whether the target can fence, and logs the result. If it can, it is tested again from time to time.
    pub fn self_test(&self, slot: Slot, incarnation: Incarnation) -> FenceCapability {
        let earlier = incarnation.saturating_sub(1);
        let is_reservation = self.target.method() == FenceMethod::Reservation;
        let capability = match self.target.test(slot, earlier) {
            FenceOutcome::CannotFence(why) if !self.target.excludes_lease() => {
                tracing::info!(why, "the target cannot fence; using another method");
                if self.program.is_some() { FenceCapability::Command } else { FenceCapability::Lease }
            }
            outcome => {
                self.note_test(outcome);
                // Testing a reservation again costs no command, and shows a new path that does not share the keys.
                self.test_again(slot, earlier, if is_reservation { TEST_AGAIN } else { TEST_SELDOM });
                if is_reservation { FenceCapability::Reservation } else { FenceCapability::Target }
            }
        };
        let capability = *self.capability.get_or_init(|| capability);
        let worst_ms = self.worst_takeover_ms(capability);
        let promise = capability.promise();
        tracing::info!(method = capability.title().1, promise, worst_ms, "fencing method for failed hosts");
        capability
    }

    /// Longest time from the last heartbeat of a failed host to its recovery with this method and the target of this volume.
    pub fn worst_takeover_ms(&self, capability: FenceCapability) -> u64 {
        let more = if capability == FenceCapability::Reservation { self.target.more_time() } else { Duration::ZERO };
        capability.worst_takeover_ms(&self.host.inspect(|c, _, _| *c.timing())) + more.as_millis() as u64
    }

    /// Notes whether a target that can fence would do so now. It may be unable to store the fence, a request may still run there, or its control
    /// socket may be gone. Then a failed host would stay blocked.
    fn note_test(&self, outcome: FenceOutcome) {
        let why = match outcome {
            FenceOutcome::Fenced => None,
            FenceOutcome::MayStillRun(why) | FenceOutcome::CannotFence(why) => Some(why),
        };
        let mut doubt = self.doubt.lock();
        if let Some(why) = why.as_ref().filter(|_| doubt.is_none()) {
            tracing::warn!(why, "the target can fence, but has not confirmed it; a failed host is blocked until it does");
        }
        *doubt = why;
    }

    /// Repeats the test. `seldom`: the interval after the target has confirmed it.
    fn test_again(&self, slot: Slot, incarnation: Incarnation, seldom: Duration) {
        let me = self.clone();
        let work = move || {
            let mut asked = Instant::now();
            while !me.host.is_stopping() {
                let interval = if me.doubt.lock().is_some() { TEST_AGAIN } else { seldom };
                std::thread::sleep(TEST_TICK);
                if asked.elapsed() >= interval {
                    me.note_test(me.target.test(slot, incarnation));
                    asked = Instant::now();
                }
            }
        };
        let _ = luna_sys::threads::spawn("luna-fence-test", work);
    }

    /// Fences an incarnation, and notes the result for [`Self::last_result`]. May wait for minutes. `at_target`: the heartbeat of the host
    /// said that the target knows its client name.
    pub(crate) fn attempt(&self, slot: Slot, incarnation: Incarnation, at_target: bool) -> FenceResult {
        let result = self.fence_with_best_method(slot, incarnation, at_target);
        if !matches!(result, Err(FenceFailure::Settled | FenceFailure::Stopped)) {
            self.results.lock().insert(slot, (incarnation, result.clone()));
        }
        result
    }

    /// The result of this host's last attempt to fence the incarnation. `None`: the first attempt still runs, or another host fences it.
    pub fn last_result(&self, slot: Slot, incarnation: Incarnation) -> Option<FenceResult> {
        self.results.lock().get(&slot).filter(|(of, _)| *of == incarnation).map(|(_, result)| result.clone())
    }

    /// Fails if an operator must not confirm that this host is off: one of its requests may take effect later although it is off, or it is
    /// not known yet whether that is so.
    pub(crate) fn check_confirmation(&self, slot: Slot, incarnation: Incarnation) -> Result<(), ConfirmationError> {
        match self.last_result(slot, incarnation) {
            Some(Ok(_) | Err(FenceFailure::NoMethod(_))) => Ok(()),
            Some(Err(FenceFailure::MayStillRun(why))) => Err(ConfirmationError::WriteInFlight { slot, why }),
            Some(Err(FenceFailure::Settled | FenceFailure::Stopped)) | None => {
                let by = self.host.inspect(|c, _, view| {
                    let is_coordinator = |m: &&luna_cluster::Member| Some(m.slot) == c.coordinator();
                    view.and_then(|v| v.members.iter().find(is_coordinator)).map(|m| m.name.clone())
                });
                let by = by.unwrap_or_else(|| "the coordinator".into());
                Err(ConfirmationError::Unfinished { slot, by })
            }
        }
    }

    /// Tries the methods in the order of the file header. Returns the first one that works, or why none does.
    fn fence_with_best_method(&self, slot: Slot, incarnation: Incarnation, at_target: bool) -> FenceResult {
        let is_proof = self.target.can_fence(at_target);
        let lasts = self.target.outlasts_membership();
        // A command that is sent now could be answered after the host has registered again, and count as the fence after its eviction.
        if !lasts && self.host.inspect(|c, _, _| c.may_register_again(slot, incarnation)) {
            return Err(FenceFailure::Stopped);
        }
        let (key, is_member) = self.host.inspect(|c, _, _| (c.nonce_of(slot, incarnation), c.me().is_some()));
        let others = if is_member || !is_proof { None } else { self.target.fence_others() };
        let is_only_victim = others.is_none();
        let mut lost = None;
        let mut is_fenced_until_restart = false;
        match others.unwrap_or_else(|| self.target.fence(slot, incarnation, key)) {
            // the program makes the fence last beyond a restart of the array
            FenceOutcome::Fenced if is_proof && self.program.is_some() && self.target.forgets_fences() => is_fenced_until_restart = true,
            FenceOutcome::Fenced if is_proof => return Ok(if lasts { self.target.method() } else { FenceMethod::Reservation }),
            // the host itself reported that none of its requests is in flight, and removed its registration
            FenceOutcome::MayStillRun(_) if is_only_victim && self.host.inspect(|c, _, _| c.has_withdrawn(slot, incarnation)) => {
                return Ok(FenceMethod::Lease);
            }
            // no weaker method: a request inside the target may take effect after the lease has expired or the host is off. The core
            // repeats the fence
            FenceOutcome::MayStillRun(why) => return Err(FenceFailure::MayStillRun(why)),
            FenceOutcome::CannotFence(why) if is_proof || self.target.excludes_lease() => {
                tracing::warn!(slot, incarnation, error = why, "the target did not fence the host; trying the next method");
                lost = self.target.excludes_lease().then_some(why);
            }
            FenceOutcome::Fenced | FenceOutcome::CannotFence(_) => {}
        }
        if self.host.inspect(|c, _, _| c.is_fenced(slot, incarnation)) {
            // the core repeats this fence only to reach hosts that are in no record (`fence_others`); do not run the program again, because
            // the machine may have been switched on and be in use
            return Ok(FenceMethod::Lease);
        }
        let is_accepted = self.host.inspect(|c, _, _| match c.settings().fence {
            FENCE_LEASE => true,
            FENCE_WATCHDOG => c.has_watchdog(slot, incarnation),
            _ => false,
        });
        let by_time = match lost {
            _ if is_fenced_until_restart => Ok(FenceMethod::Reservation),
            _ if is_accepted => Ok(FenceMethod::Lease),
            Some(why) => Err(FenceFailure::NoMethod(why)),
            None if self.target.needs_consent_to_lease() => {
                Err(FenceFailure::NoMethod("its writes may still be on their way, and the NBD server cannot reject them".into()))
            }
            None if !self.is_shared_disk => Ok(FenceMethod::Lease),
            None => Err(FenceFailure::NoMethod("its kernel may still hold writes, and the LUN cannot reject them".into())),
        };
        match &self.program {
            None => by_time,
            // the host reported that none of its requests is in flight, so it need not be switched off
            Some(_) if self.host.inspect(|c, _, _| c.has_withdrawn(slot, incarnation)) => Ok(FenceMethod::Lease),
            Some(program) => self.switch_off(program, (slot, incarnation), &by_time),
        }
    }

    /// Switches a failed host off, or waits until another host has done so. `by_time`: the result without a program.
    fn switch_off(&self, program: &Path, (slot, incarnation): (Slot, Incarnation), by_time: &FenceResult) -> FenceResult {
        let ask = || self.host.inspect(|c, _, _| c.may_switch_off(slot, incarnation, now_ms()));
        let mut may = ask();
        while may == SwitchOff::Wait {
            self.host.post(RouterInput::Cluster(Input::SwitchOff { slot, incarnation }));
            std::thread::sleep(POLL);
            may = ask();
        }
        let name = self.host.inspect(|c, _, _| c.name_of(slot, incarnation));
        if may == SwitchOff::Now {
            let failed =
                |what: ProgramError| FenceFailure::NoMethod(format!("fence_cmd {} for slot {slot} ({name}): {what}", program.display()));
            tracing::warn!(slot, name, program = %program.display(), "powering off the failed host");
            let mut running =
                Program::start(program, [slot.to_string(), name.clone(), incarnation.to_string()]).map_err(|e| failed(e.into()))?;
            match watch(&mut running, &ask).map_err(failed)? {
                None => {
                    // requests that the target received before the host was switched off may take effect for up to D
                    std::thread::sleep(Duration::from_millis(self.timing.request_ms));
                    return Ok(FenceMethod::Command);
                }
                Some(answer) => may = answer,
            }
        }
        match may {
            SwitchOff::Settled => Err(FenceFailure::Settled),
            // the machine has restarted, or the new process could claim the disk only when the last request of the old one was over
            SwitchOff::IsBack if by_time.is_ok() || self.claims_disks && !self.target.excludes_lease() => {
                tracing::info!(slot, name, "the failed host has mounted the volume again, so it is not powered off");
                Ok(FenceMethod::Lease)
            }
            SwitchOff::IsBack | SwitchOff::NameIsTaken => by_time.clone().map_err(|_| {
                let why = "is running again, or another host has its name, so fence_cmd is not called";
                FenceFailure::NoMethod(format!("{name} {why}; writes of the failed process may still be in flight"))
            }),
            SwitchOff::Spared => {
                let why =
                    "has not written to this LUN since this host mounted it, and may be using another one, so fence_cmd is not called";
                tracing::warn!(slot, "{name} {why}");
                by_time.clone().map_err(|_| FenceFailure::NoMethod(format!("{name} {why}")))
            }
            SwitchOff::Stopped | SwitchOff::Now | SwitchOff::Wait => Err(FenceFailure::Stopped),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::host::DiskJob;
    use crate::fencing::error::TargetError;
    use luna_cluster::{ClusterLayout, Config, Core};
    use luna_format::Block;
    use luna_format::cluster::{Record, SLOT_EVICTED, SLOT_MEMBER, seal_record};

    /// A target that always gives the same reply.
    struct FakeTarget {
        reply: FenceOutcome,
        /// As with `fence_qmp`.
        excludes_lease: bool,
        /// As a LUN with reservations.
        is_reserved: bool,
    }

    impl FenceTarget for FakeTarget {
        fn enter(&self, _: Slot, _: Incarnation) -> Result<(LunSpec, Option<String>), TargetError> {
            unreachable!("not used by this test")
        }

        fn fence(&self, _: Slot, _: Incarnation, _: u64) -> FenceOutcome {
            self.reply.clone()
        }

        fn outlasts_membership(&self) -> bool {
            !self.is_reserved
        }

        fn excludes_lease(&self) -> bool {
            self.excludes_lease
        }
    }

    /// A fencer of host "a", which reads in the log that incarnation 1 of slot 1 has failed. The failed one had this identity.
    fn fencer_for(failed: [u8; 16], reply: FenceOutcome, program: Option<&str>, is_shared_disk: bool) -> Fencer {
        let mut record = Record { index: 1, ..Record::genesis() };
        let slot = &mut record.slots[1];
        (slot.state, slot.incarnation, slot.died_epoch, slot.host_id, slot.nonce) = (SLOT_EVICTED, 1, 1, failed, 2);
        fencer_after(&record, reply, program, is_shared_disk)
    }

    /// A fencer of host "a", which has read this record.
    fn fencer_after(record: &Record, reply: FenceOutcome, program: Option<&str>, is_shared_disk: bool) -> Fencer {
        let timing = Timing { request_ms: 0, ..Timing::default() };
        let layout = ClusterLayout { volume: [1; 16], slots: 4, beat_start: 8, px_start: 12, log_start: 16, log_blocks: 64 };
        let config = Config {
            layout,
            timing,
            name: "a".into(),
            host_id: [1; 16],
            nonce: 1,
            addresses: Vec::new(),
            link_key: [0; 32],
            wire: crate::links::wire::WIRE,
            level: luna_format::cluster::FEATURE_LEVEL,
            map: 0,
        };
        let (disk, jobs) = crossbeam_channel::unbounded();
        let host = Host::new(Core::new(config, 1), disk, crossbeam_channel::unbounded().0);
        host.post(RouterInput::Cluster(Input::Start));
        for job in jobs.try_iter() {
            let DiskJob::Read(token, start, count) = job else { continue };
            let block = |at| if at == layout.log(1) { seal_record(record, layout.volume, at) } else { Block::zeroed() };
            host.post(RouterInput::Cluster(Input::ReadDone { token, result: Ok((start..start + count).map(block).collect()) }));
        }
        assert!(host.inspect(|c, _, _| c.epoch()) == 1, "the core has not read the record");
        Fencer {
            host,
            target: Arc::new(FakeTarget { reply, excludes_lease: false, is_reserved: false }),
            timing,
            program: program.map(PathBuf::from),
            is_shared_disk,
            claims_disks: true,
            capability: Arc::default(),
            doubt: Arc::default(),
            results: Arc::default(),
        }
    }

    fn fencer(reply: FenceOutcome, program: Option<&str>, is_shared_disk: bool) -> Fencer {
        fencer_for([2; 16], reply, program, is_shared_disk)
    }

    fn fence(reply: FenceOutcome, program: Option<&str>, is_shared_disk: bool) -> FenceResult {
        fencer(reply, program, is_shared_disk).attempt(1, 1, true)
    }

    /// Regression test: a write in flight inside the target may take effect after the lease has expired or the host is off. So neither may
    /// replace the reply of the target.
    #[test]
    fn no_weaker_method_is_used_while_a_request_runs_in_the_target() {
        let (runs, cannot) = (FenceOutcome::MayStillRun("it runs".into()), FenceOutcome::CannotFence("no".into()));
        for program in [None, Some("/bin/true")] {
            assert_eq!(fence(runs.clone(), program, false), Err(FenceFailure::MayStillRun("it runs".into())));
            assert_eq!(fence(FenceOutcome::Fenced, program, false), Ok(FenceMethod::Target));
        }
        // a volume on two LUNs, one of which cannot fence: no host says that the target knows all its connections
        let unnamed = |reply: &FenceOutcome| fencer(reply.clone(), None, false).attempt(1, 1, false);
        assert_eq!(unnamed(&runs), Err(FenceFailure::MayStillRun("it runs".into())));
        assert_eq!(unnamed(&FenceOutcome::Fenced), Ok(FenceMethod::Lease));
        assert_eq!(fence(cannot.clone(), None, false), Ok(FenceMethod::Lease));
        assert!(fence(cannot.clone(), None, true).is_err(), "a disk of a SAN");
        assert_eq!(fence(cannot, Some("/bin/true"), true), Ok(FenceMethod::Command));
    }

    #[test]
    fn the_program_also_runs_if_the_lun_cannot_store_its_keys() {
        struct Forgetful;
        impl FenceTarget for Forgetful {
            fn enter(&self, _: Slot, _: Incarnation) -> Result<(LunSpec, Option<String>), TargetError> {
                unreachable!("not used by this test")
            }

            fn fence(&self, _: Slot, _: Incarnation, _: u64) -> FenceOutcome {
                FenceOutcome::Fenced
            }

            fn forgets_fences(&self) -> bool {
                true
            }
        }
        for (program, method) in [(None, FenceMethod::Target), (Some("/bin/true"), FenceMethod::Command)] {
            let fencer = Fencer { target: Arc::new(Forgetful), ..fencer(FenceOutcome::Fenced, program, true) };
            assert_eq!(fencer.attempt(1, 1, true), Ok(method));
        }
    }

    /// Such a host registers again. An answer of the LUN that comes later would count as the fence after its eviction.
    #[test]
    fn a_reservation_fences_no_host_that_the_log_still_lists() {
        let mut record = Record { index: 1, ..Record::genesis() };
        (record.slots[0].state, record.slots[0].incarnation, record.slots[0].host_id, record.slots[0].nonce) = (SLOT_MEMBER, 1, [1; 16], 1);
        for (state, is_reserved, fenced) in [
            (SLOT_MEMBER, true, Err(FenceFailure::Stopped)),
            (SLOT_MEMBER, false, Ok(FenceMethod::Target)),
            (SLOT_EVICTED, true, Ok(FenceMethod::Reservation)),
        ] {
            (record.slots[1].state, record.slots[1].incarnation, record.slots[1].nonce) = (state, 1, 2);
            record.slots[1].died_epoch = u64::from(state == SLOT_EVICTED);
            let target = Arc::new(FakeTarget { reply: FenceOutcome::Fenced, excludes_lease: false, is_reserved });
            let fencer = Fencer { target, ..fencer_after(&record, FenceOutcome::Fenced, None, true) };
            assert_eq!(fencer.attempt(1, 1, true), fenced);
        }
    }

    /// Regression test: a control socket that was gone blocked the files of a failed host for ever.
    #[test]
    fn a_target_that_has_lost_its_control_socket_is_replaced_but_not_by_the_lease() {
        let gone = FenceOutcome::CannotFence("no process listens there".into());
        for (program, fenced) in [(None, None), (Some("/bin/false"), None), (Some("/bin/true"), Some(FenceMethod::Command))] {
            let target = Arc::new(FakeTarget { reply: gone.clone(), excludes_lease: true, is_reserved: false });
            let fencer = Fencer { target, ..fencer(gone.clone(), program, false) };
            assert_eq!(fencer.attempt(1, 1, true).ok(), fenced, "{program:?}");
            assert!(fencer.check_confirmation(1, 1).is_ok(), "{program:?}: an operator can end it");
            assert_eq!((fencer.self_test(0, 2), fencer.doubt.lock().is_some()), (FenceCapability::Target, true), "the status tells it");
            fencer.host.stop();
        }
    }

    /// Regression test: the program was called for a host that had mounted the volume again.
    #[test]
    fn a_machine_that_is_back_is_not_switched_off() {
        let cannot = FenceOutcome::CannotFence("no".into());
        let mut back = fencer_for([1; 16], cannot, Some("/bin/false"), true);
        assert_eq!(back.attempt(1, 1, true), Ok(FenceMethod::Lease));
        back.claims_disks = false;
        let result = back.attempt(1, 1, true);
        assert!(matches!(&result, Err(FenceFailure::NoMethod(why)) if why.contains("fence_cmd is not called")), "{result:?}");
    }

    /// Regression test: the status promised a time until recovery although the target could not store fences.
    #[test]
    fn a_target_that_does_not_confirm_a_fence_is_in_doubt() {
        for (reply, capability, doubt) in [
            (FenceOutcome::MayStillRun("the disk is full".into()), FenceCapability::Target, Some("the disk is full")),
            (FenceOutcome::Fenced, FenceCapability::Target, None),
            (FenceOutcome::CannotFence("no".into()), FenceCapability::Lease, None),
        ] {
            let fencer = fencer(reply, None, false);
            assert_eq!((fencer.self_test(0, 2), fencer.doubt.lock().as_deref()), (capability, doubt));
            fencer.host.stop();
        }
    }

    /// Regression test: the daemon accepted a confirmation while a write of the failed host was in flight inside the target. The write then
    /// replaced newer data.
    #[test]
    fn an_operator_confirms_only_a_host_without_requests_in_the_target() {
        let (runs, cannot) = (FenceOutcome::MayStillRun("it runs".into()), FenceOutcome::CannotFence("no".into()));
        for (reply, program, is_allowed) in [
            (runs.clone(), None, false),
            (runs, Some("/bin/false"), false),
            (cannot.clone(), Some("/bin/false"), true),
            (cannot, None, true),
        ] {
            let fencer = fencer(reply, program, false);
            assert!(fencer.check_confirmation(1, 1).is_err(), "the first attempt has not ended");
            let result = fencer.attempt(1, 1, true);
            assert_eq!(fencer.check_confirmation(1, 1).is_ok(), is_allowed, "{result:?}");
            assert!(fencer.check_confirmation(1, 2).is_err(), "another process");
        }
    }
}
