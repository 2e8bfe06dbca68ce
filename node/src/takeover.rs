//! Performs the takeover of a failed host for the membership core: fence, replay, release.
//!
//! The core decides when each step is due (`cluster/src/core/takeover.rs`), and passes one [`Takeover`] request for it to [`perform`].
//!
//! | step | on which hosts | what is done | answer to the core |
//! |---|---|---|---|
//! | fence | the acting member | [`Fencer`] makes sure that no write of the failed host arrives any more | [`Fence::answer`] |
//! | replay | the recoverer | [`Replayer::run`] replays its journal | `ReplayDone` |
//! | release | each member | the reaper frees its orphans; the router has told the lock manager already | none |
//!
//! The simulator runs this file too. [`Performer`] and [`ReplaySite`] are what differs there: threads, clock, target and disk.
//!
//! Invariants: [`perform`] never waits. Each order to fence or to replay gets exactly one answer, also if its thread cannot be started:
//! the core repeats an order only after an error.

use crate::cluster::blocks::ClusterDisk;
use crate::cluster::host::{Host, RouterInput, now_ms};
use crate::fencing::fencer::{FenceFailure, FenceResult, Fencer};
use luna_cluster::{Core, FenceMethod, Input, Takeover, TakeoverStep};
use luna_format::superblock::Superblock;
use luna_format::{Epoch, Incarnation, Slot, VolumeId};
use luna_journal::{Fenced, InFlightWrites, Plan, ReplayProof, Report, Sequence};
use luna_lun::{Disk, LunError};
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// Interval for checking whether all hosts use one map.
const POLL: Duration = Duration::from_millis(20);

/// Starts the steps of a takeover on one host. No method may wait.
pub trait Performer {
    /// What [`perform`] returns.
    type Started;

    /// Starts to fence. When that has ended, the core must get [`Fence::answer`].
    fn fence(self, fence: Fence) -> Self::Started;

    /// Calls [`Replayer::run`] where it may wait.
    fn replay(self, replay: Replay) -> Self::Started;

    /// Starts to free the orphans of a host that is recovered.
    fn reap(self, slot: Slot, incarnation: Incarnation) -> Self::Started;
}

/// Starts the step that the membership core has ordered.
pub fn perform<P: Performer>(performer: P, Takeover { slot, incarnation, step }: Takeover) -> P::Started {
    match step {
        TakeoverStep::Fence { at_target } => performer.fence(Fence { slot, incarnation, at_target }),
        TakeoverStep::Replay { fenced_epoch } => performer.replay(Replay { slot, incarnation, fenced_epoch }),
        TakeoverStep::Release => {
            tracing::info!(slot, incarnation, "failed host is recovered");
            performer.reap(slot, incarnation)
        }
    }
}

/// A fence for which the core waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fence {
    /// Slot of the failed host.
    pub slot: Slot,
    /// Incarnation of the failed host.
    pub incarnation: Incarnation,
    /// The heartbeat of the host said that the target knows its client name.
    pub at_target: bool,
}

impl Fence {
    /// What the core must get when the attempt has ended with this result.
    pub fn answer(self, result: FenceResult) -> Input {
        // the core needs no answer any more, so this one has no effect
        let result = if result == Err(FenceFailure::Settled) { Ok(FenceMethod::Lease) } else { result };
        let result = result.map_err(|failure| failure.parts().1.to_owned());
        Input::FenceDone { slot: self.slot, incarnation: self.incarnation, result }
    }
}

/// A replay for which the core waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replay {
    /// Slot of the failed host.
    pub slot: Slot,
    /// Incarnation of the failed host.
    pub incarnation: Incarnation,
    fenced_epoch: Epoch,
}

impl Replay {
    /// What the core must get when the replay has failed, or has found this [end of the journal](Plan::end_sequence).
    pub fn answer(self, result: Result<Sequence, ReplayError>) -> Input {
        let result = result.map_err(|error| error.to_string());
        Input::ReplayDone { slot: self.slot, incarnation: self.incarnation, result }
    }
}

/// Whether a replay must wait for members that use an old map.
///
/// The locks of the failed host become free after the replay. By then all hosts must use one map: the failed host may have written to one
/// of the two places of a chunk only, and no host may read first one and then the other. No new map becomes valid before the replay ends.
///
/// The first map has the places of a volume without one, so no host has to use it.
pub fn has_late_member(core: &Core) -> bool {
    core.map().version > 1 && !core.members_with_old_map().is_empty()
}

/// Why the journal of a failed host was not replayed. The core orders the replay again.
#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    /// `luna fsck` has marked the volume.
    #[error("a repair of the volume is in progress")]
    UnderRepair,
    /// The superblock cannot be read.
    #[error(transparent)]
    Superblock(#[from] luna_label::superblock::SuperblockError),
    /// The journal cannot be read or applied.
    #[error(transparent)]
    Journal(#[from] luna_journal::JournalError),
    /// The system lacks a resource, such as a thread.
    #[error(transparent)]
    System(std::io::Error),
}

/// What a replay needs from the host on which it runs.
pub trait ReplaySite {
    /// Time from a failed replay to its answer, after which the core orders it again.
    const RETRY: Duration;

    /// Waits while [`has_late_member`] is true.
    fn wait_for_map(&self);

    /// Calls `replay` with the volume and its newest superblock, unless this host must not replay now.
    fn with_volume(&self, replay: impl FnOnce(&dyn Disk, &Superblock) -> Result<Report, ReplayError>) -> Result<Report, ReplayError>;

    /// The journal is read, and nothing is written yet.
    fn planned(&self, _plan: &Plan) {}

    /// Flushes the volume, if this host is a member.
    fn flush(&self) -> Result<(), LunError>;

    /// Ends the membership of this host, because a flush has failed.
    fn withdraw(&self, error: &LunError);

    /// Gives the membership core an input.
    fn answer(&self, input: Input);

    /// The time in milliseconds.
    fn now_ms(&self) -> u64;

    /// Suspends the caller.
    fn sleep(&self, time: Duration);
}

/// Replays the journals of failed hosts.
pub struct Replayer<S> {
    /// The host on which it runs.
    pub site: S,
    /// Id of the volume.
    pub volume_id: VolumeId,
    /// Superblock at the time of the mount; the addresses of the journals never change.
    pub sb: Superblock,
    /// D: the longest time of a request to the LUN.
    pub request_ms: u64,
}

impl<S: ReplaySite> Replayer<S> {
    /// Replays a journal, and reports the result to the membership core.
    pub fn run(&self, replay: Replay) {
        let Replay { slot, incarnation, .. } = replay;
        let started = self.site.now_ms();
        let result = self.replay_now(replay);
        match &result {
            Ok(report) => tracing::info!(
                slot,
                incarnation,
                ms = self.site.now_ms() - started,
                records = report.records,
                blocks = report.images,
                written = report.written,
                already_current = report.current,
                torn = report.torn,
                "journal replayed"
            ),
            Err(e) => tracing::error!(slot, incarnation, error = %e, "journal replay failed; trying again"),
        }
        if result.is_err() {
            self.withdraw_if_flush_fails();
            self.site.sleep(S::RETRY);
        }
        self.site.answer(replay.answer(result.map(|report| report.end_sequence)));
    }

    fn replay_now(&self, Replay { slot, incarnation, fenced_epoch }: Replay) -> Result<Report, ReplayError> {
        // the core requests a replay only after FENCED(slot, incarnation) was chosen as record `fenced_epoch`
        let proof = ReplayProof::Fenced(Fenced::attest(slot, incarnation, fenced_epoch));
        let site = &self.site;
        let region = self.sb.journal_region(slot);
        // before the next line, which takes a lock: the mount of this host waits for that lock, and uses the map later
        site.wait_for_map();
        site.with_volume(|disk, sb| {
            // use this superblock for the plan: the volume may have grown since the mount
            let plan = luna_journal::plan(disk, self.volume_id, region, sb.homes(), slot, proof)?;
            site.planned(&plan);
            let writes = InFlightWrites { limit_ms: self.request_ms, now_ms: &|| site.now_ms(), sleep: &|time| site.sleep(time) };
            Ok(plan.replay(disk, &writes)?)
        })
    }

    /// If the LUN has refused a flush, none of this host succeeds any more. Its replays would fail forever, and the locks of the failed host stay
    /// blocked. So another host must replay. A host that writes notices this by itself, but this one may be idle.
    fn withdraw_if_flush_fails(&self) {
        if let Err(e) = self.site.flush() {
            self.site.withdraw(&e);
        }
    }
}

/// The takeovers of a mount. Each fence and each replay runs on its own thread.
pub(crate) struct Takeovers {
    fencer: Fencer,
    replayer: Arc<Replayer<MountSite>>,
    orphans: Mutex<Orphans>,
}

impl Takeovers {
    pub(crate) fn new(fencer: Fencer, cluster_disk: Arc<ClusterDisk>, (volume_id, sb): (VolumeId, Superblock)) -> Self {
        let site = MountSite { host: Arc::clone(&fencer.host), cluster_disk, named_disk: OnceLock::new() };
        let replayer = Arc::new(Replayer { site, volume_id, sb, request_ms: fencer.timing.request_ms });
        Self { fencer, replayer, orphans: Mutex::default() }
    }

    /// This host has joined: later replays use this connection, which has the client name of its slot.
    pub(crate) fn use_named_disk(&self, disk: Arc<dyn Disk>) {
        let _ = self.replayer.site.named_disk.set(disk);
    }

    /// The file system has started: `sweep` frees the orphans of a slot, first of those that were recovered before. It must not wait.
    pub(crate) fn use_reaper(&self, sweep: impl Fn(Slot) + Send + 'static) {
        let mut orphans = self.orphans.lock();
        orphans.early.drain(..).for_each(&sweep);
        orphans.sweep = Some(Box::new(sweep));
    }

    /// Runs `work` on a new thread. If there is none, the core gets `failed` with the error.
    fn start(&self, name: &str, work: impl FnOnce() + Send + 'static, failed: impl FnOnce(std::io::Error) -> Input) {
        if let Err(e) = luna_sys::threads::spawn(name, work) {
            self.fencer.host.queue(RouterInput::Cluster(failed(e)));
            self.fencer.host.wake();
        }
    }
}

impl Performer for &Takeovers {
    type Started = ();

    fn fence(self, fence: Fence) {
        let fencer = self.fencer.clone();
        self.start("luna-fence", move || fence_now(&fencer, fence), |error| fence.answer(Err(FenceFailure::NoMethod(error.to_string()))));
    }

    fn replay(self, replay: Replay) {
        let replayer = Arc::clone(&self.replayer);
        self.start("luna-replay", move || replayer.run(replay), |error| replay.answer(Err(ReplayError::System(error))));
    }

    fn reap(self, slot: Slot, _: Incarnation) {
        let orphans = &mut *self.orphans.lock();
        match &orphans.sweep {
            Some(sweep) => sweep(slot),
            None => orphans.early.push(slot),
        }
    }
}

/// Who frees the orphans of recovered hosts.
#[derive(Default)]
struct Orphans {
    /// `None` before the file system has started.
    sweep: Option<Box<dyn Fn(Slot) + Send>>,
    /// Slots that were recovered before that. Their orphans must be freed later.
    early: Vec<Slot>,
}

/// Fences an incarnation, and reports the result to the membership core.
fn fence_now(fencer: &Fencer, fence: Fence) {
    let Fence { slot, incarnation, at_target } = fence;
    let begun = Instant::now();
    let result = fencer.attempt(slot, incarnation, at_target);
    let ms = begun.elapsed().as_millis() as u64;
    match &result {
        Ok(FenceMethod::Lease) => {
            tracing::warn!(
                slot,
                incarnation,
                wait_ms = fencer.host.inspect(|c, _, _| c.timing().wait_ms()),
                "host failed; recovery starts when its lease has expired"
            );
        }
        Ok(method) => tracing::warn!(slot, incarnation, ?method, ms, "host failed and is fenced"),
        Err(FenceFailure::Settled | FenceFailure::Stopped) => {}
        Err(failure) => {
            let (_, error, advice) = failure.parts();
            tracing::error!(slot, incarnation, error, advice, "host failed and cannot be fenced; its locks stay blocked");
        }
    }
    fencer.host.post(RouterInput::Cluster(fence.answer(result)));
}

/// A mount, as a replay uses it.
struct MountSite {
    host: Arc<Host>,
    /// Used before this host is a member.
    cluster_disk: Arc<ClusterDisk>,
    /// Used when this host is a member: a connection with its client name, so this host can be fenced during a replay.
    named_disk: OnceLock<Arc<dyn Disk>>,
}

impl ReplaySite for MountSite {
    const RETRY: Duration = Duration::from_secs(1);

    fn wait_for_map(&self) {
        while !self.host.is_stopping() && self.host.inspect(|c, _, _| has_late_member(c)) {
            std::thread::sleep(POLL);
        }
    }

    fn with_volume(&self, replay: impl FnOnce(&dyn Disk, &Superblock) -> Result<Report, ReplayError>) -> Result<Report, ReplayError> {
        let _in_progress = self.cluster_disk.begin_replay();
        let disk = self.named_disk.get().map_or_else(|| self.cluster_disk.span() as Arc<dyn Disk>, Arc::clone);
        // the gate stops the replay when the lease of this host expires: another host then replays the journal. A replay that began with a
        // claim also stops if this host joins in another slot, because it writes no heartbeats for that claim any more
        let member = self.host.gate();
        let claim = self.host.claim();
        let disk = if member.is_open() { member.guard_at_once(disk) } else { claim.guard_at_once(disk) };
        // a repair may begin at the same time. This host has written its heartbeat before this check, and the repair writes its mark before
        // it reads the heartbeats. So at least one of them sees the other
        let (_, sb) = luna_label::superblock::read_superblock(&*disk)?;
        if sb.is_under_repair() {
            return Err(ReplayError::UnderRepair);
        }
        self.cluster_disk.write_mark.around(|| replay(&*disk, &sb))
    }

    fn flush(&self) -> Result<(), LunError> {
        self.named_disk.get().map_or(Ok(()), |disk| disk.flush())
    }

    fn withdraw(&self, error: &LunError) {
        self.host.withdraw_after_io_error(format!("flush failed: {error}"));
        self.host.process_inputs();
    }

    fn answer(&self, input: Input) {
        self.host.post(RouterInput::Cluster(input));
    }

    fn now_ms(&self) -> u64 {
        now_ms()
    }

    fn sleep(&self, time: Duration) {
        std::thread::sleep(time);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::host::Notice;
    use crate::fencing::error::TargetError;
    use crate::fencing::target::FenceTarget;
    use crossbeam_channel::{Receiver, unbounded};
    use luna_cluster::{ClusterLayout, Config, Timing};
    use luna_journal::Journal;
    use luna_lun::faulty::{FaultyDisk, Operation, Verdict};
    use luna_lun::memory::MemoryDisk;
    use luna_lun::span::Span;
    use luna_lun::{FenceOutcome, Lun, LunSpec};
    use std::cell::RefCell;
    use zerocopy::FromZeros;

    const VOLUME: VolumeId = [1; 16];

    /// A disk in memory whose flushes end like this.
    fn disk(flush: Verdict) -> Arc<dyn Disk> {
        let rule = move |_: u64, operation: Operation| if operation == Operation::Flush { flush } else { Verdict::Pass };
        Arc::new(FaultyDisk::new(Arc::new(MemoryDisk::new(1 << 20)), Box::new(rule)))
    }

    /// A target that says whom it fences, and on which thread.
    struct Target(crossbeam_channel::Sender<(Slot, Incarnation, Option<String>)>);

    impl FenceTarget for Target {
        fn enter(&self, _: Slot, _: Incarnation) -> Result<(LunSpec, Option<String>), TargetError> {
            unreachable!("not used by this test")
        }

        fn fence(&self, slot: Slot, incarnation: Incarnation, _: u64) -> FenceOutcome {
            let _ = self.0.send((slot, incarnation, std::thread::current().name().map(str::to_owned)));
            FenceOutcome::Fenced
        }
    }

    /// The takeovers of a host that has not joined, and its notices.
    fn takeovers(target: Target) -> (Takeovers, Receiver<Notice>) {
        let layout = ClusterLayout { volume: VOLUME, slots: 4, beat_start: 8, px_start: 12, log_start: 16, log_blocks: 64 };
        let (name, wire, level) = ("a".into(), crate::links::wire::WIRE, luna_format::cluster::FEATURE_LEVEL);
        let (host_id, addresses, timing) = ([1; 16], Vec::new(), Timing::default());
        let config = Config { layout, timing, name, host_id, nonce: 1, addresses, link_key: [0; 32], wire, level, map: 0 };
        let (notices, noticed) = unbounded();
        let fencer = Fencer {
            host: Host::new(Core::new(config, 1), unbounded().0, notices),
            target: Arc::new(target),
            timing,
            program: None,
            is_shared_disk: false,
            claims_disks: true,
            capability: Arc::default(),
            doubt: Arc::default(),
            results: Arc::default(),
        };
        let sb = Superblock::new_zeroed();
        let cluster_disk = ClusterDisk::new(Span::of_one(Lun::inline(disk(Verdict::Pass))), &sb);
        (Takeovers::new(fencer, cluster_disk, (VOLUME, sb)), noticed)
    }

    /// A site that notes what a replay does.
    struct NotingSite {
        disk: Arc<dyn Disk>,
        sb: Superblock,
        steps: RefCell<Vec<String>>,
    }

    impl NotingSite {
        fn note(&self, step: &str) {
            self.steps.borrow_mut().push(step.to_owned());
        }
    }

    impl ReplaySite for NotingSite {
        const RETRY: Duration = Duration::from_secs(7);

        fn wait_for_map(&self) {
            self.note("map");
        }

        fn with_volume(&self, replay: impl FnOnce(&dyn Disk, &Superblock) -> Result<Report, ReplayError>) -> Result<Report, ReplayError> {
            self.note("volume");
            replay(&*self.disk, &self.sb)
        }

        fn planned(&self, _: &Plan) {
            self.note("plan");
        }

        fn flush(&self) -> Result<(), LunError> {
            self.note("flush");
            self.disk.flush()
        }

        fn withdraw(&self, _: &LunError) {
            self.note("withdraw");
        }

        fn answer(&self, input: Input) {
            let Input::ReplayDone { slot: 1, result, .. } = &input else { panic!("{input:?}") };
            self.note(if result.is_ok() { "done" } else { "failed" });
        }

        fn now_ms(&self) -> u64 {
            0
        }

        fn sleep(&self, time: Duration) {
            self.note(&format!("sleep {time:?}"));
        }
    }

    /// Incarnation 5 of slot 1 has left a dirty journal, and `fenced` is replayed. Returns the steps, and whether the journal is clean.
    fn replay_of(fenced: Incarnation, flush: Verdict) -> (String, bool) {
        let sb = Superblock { journal_start: 8, journal_blocks: 64, ag_start: 136, total_blocks: 256, ..Superblock::new_zeroed() };
        let (memory, region): (Arc<dyn Disk>, _) = (Arc::new(MemoryDisk::new(1 << 20)), sb.journal_region(1));
        Journal::format(&*memory, VOLUME, region, 1).unwrap();
        drop(Journal::open(Arc::clone(&memory), VOLUME, region, 1, 5).unwrap());
        let rule = move |_: u64, operation: Operation| if operation == Operation::Flush { flush } else { Verdict::Pass };
        let site = NotingSite { disk: Arc::new(FaultyDisk::new(Arc::clone(&memory), Box::new(rule))), sb, steps: RefCell::default() };
        let replayer = Replayer { site, volume_id: VOLUME, sb, request_ms: 0 };
        replayer.run(Replay { slot: 1, incarnation: fenced, fenced_epoch: 9 });
        (replayer.site.steps.take().join(", "), luna_journal::inspect(&*memory, VOLUME, region, 1).unwrap().clean)
    }

    #[test]
    fn a_replay_waits_for_the_map_and_answers_when_the_journal_is_clean() {
        assert_eq!(replay_of(5, Verdict::Pass), ("map, volume, plan, done".into(), true));
    }

    #[test]
    fn the_journal_of_an_incarnation_that_is_not_fenced_is_not_replayed() {
        assert_eq!(replay_of(4, Verdict::Pass), ("map, volume, flush, sleep 7s, failed".into(), false));
    }

    #[test]
    fn a_host_withdraws_before_it_answers_a_replay_that_failed_in_a_flush() {
        assert_eq!(replay_of(5, Verdict::Fail), ("map, volume, plan, flush, withdraw, sleep 7s, failed".into(), false));
    }

    /// Regression test: after a refused flush, an idle host tried to replay a journal forever.
    #[test]
    fn a_host_that_cannot_flush_leaves_replays_to_others() {
        for verdict in [Verdict::Pass, Verdict::Fail] {
            let (takeovers, noticed) = takeovers(Target(unbounded().0));
            takeovers.use_named_disk(disk(verdict));
            takeovers.replayer.withdraw_if_flush_fails();
            let ended = noticed
                .try_iter()
                .any(|n| matches!(n, Notice::Refused(luna_cluster::Refusal::Stopped(why)) if why.starts_with("flush failed")));
            assert_eq!(ended, verdict == Verdict::Fail);
        }
    }

    #[test]
    fn an_order_to_fence_reaches_the_target_on_a_thread_of_its_own() {
        let (target, fenced) = unbounded();
        let (takeovers, _) = takeovers(Target(target));
        perform(&takeovers, Takeover { slot: 1, incarnation: 5, step: TakeoverStep::Fence { at_target: true } });
        assert_eq!(fenced.recv_timeout(Duration::from_mins(1)), Ok((1, 5, Some("luna-fence".into()))));
    }

    #[test]
    fn the_core_gets_the_method_of_a_fence_or_why_there_is_none() {
        for (result, expected) in [
            (Ok(FenceMethod::Target), Ok(FenceMethod::Target)),
            (Err(FenceFailure::Settled), Ok(FenceMethod::Lease)),
            (Err(FenceFailure::MayStillRun("it runs".into())), Err("it runs".to_owned())),
            (Err(FenceFailure::Stopped), Err("this host must not fence it at the moment".to_owned())),
        ] {
            let answer = Fence { slot: 1, incarnation: 5, at_target: true }.answer(result);
            assert!(matches!(&answer, Input::FenceDone { slot: 1, incarnation: 5, result } if *result == expected), "{answer:?}");
        }
    }

    #[test]
    fn a_host_that_is_recovered_before_the_file_system_starts_is_swept_later() {
        let (takeovers, _) = takeovers(Target(unbounded().0));
        let release = |slot| perform(&takeovers, Takeover { slot, incarnation: 5, step: TakeoverStep::Release });
        let (sweep, swept) = unbounded();
        release(3);
        release(1);
        takeovers.use_reaper(move |slot| sweep.send(slot).unwrap());
        assert_eq!(swept.try_iter().collect::<Vec<_>>(), [3, 1]);
        release(2);
        assert_eq!(swept.try_iter().collect::<Vec<_>>(), [2]);
    }
}
