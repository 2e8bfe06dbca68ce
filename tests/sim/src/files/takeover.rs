//! The steps of a takeover in a simulation of files: the simulated target fences, and the production replay runs on a stack.
//!
//! Some rules can be disabled here, to show that the checkers notice it.

use super::maps::MapView;
use super::report::JobReport;
use super::runtime::SimRuntime;
use super::{VOLUME, mutant};
use crate::Broken;
use crate::check::HostId;
use crate::world::World;
use crate::world::event::Fallible;
use luna_cluster::{FenceMethod, Input};
use luna_format::superblock::Superblock;
use luna_journal::{Plan, Report};
use luna_lun::{Disk, LunError};
use luna_node::cluster::router::RouterInput;
use luna_node::fencing::fencer::{FenceFailure, FenceResult};
use luna_node::takeover::{Fence, Replay, ReplayError, ReplaySite, Replayer};
use parking_lot::Mutex;
use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

impl World {
    /// Fences a failed incarnation, with the method that the target of this run has. Returns how long it takes, and the result; `None` in a
    /// simulation without files.
    pub(crate) fn fs_fence(&mut self, Fence { slot, incarnation, at_target }: Fence) -> Option<(u64, FenceResult)> {
        let (f, broken) = (self.fs.as_mut()?, self.setup.broken);
        let late = self.rng.u64(1..50);
        if f.exact && f.refuses_until > self.now {
            f.stats.refused_fences += 1;
            // the target rejects the host, but cannot store that
            if !f.is_busy {
                f.medium.lock().fence((slot, incarnation), &mut self.rng);
            }
            let refused = Err(FenceFailure::MayStillRun("refused".into()));
            return Some((late, if broken == Some(Broken::TakesARefusalForInability) { Ok(FenceMethod::Lease) } else { refused }));
        }
        let method = if f.exact && at_target { FenceMethod::Target } else { FenceMethod::Lease };
        // attached disks need a reservation, which stops a host whatever its heartbeat says
        let has_reservation = f.exact && self.setup.attach;
        if (method == FenceMethod::Target || has_reservation) && broken != Some(Broken::FenceDoesNothing) {
            f.medium.lock().fence((slot, incarnation), &mut self.rng);
        }
        let method = if broken == Some(Broken::DoesNotWaitForTheLease) { FenceMethod::Target } else { method };
        Some((late, Ok(method)))
    }

    /// A replay was ordered, so FENCED is on the LUN. For a disabled rule: unblocks the locks of the failed host already now.
    pub(crate) fn fs_fenced(&mut self, slot: u16, incarnation: u64) -> Fallible {
        if self.setup.broken == Some(Broken::ThawsBeforeRecovery) {
            for j in 0..self.hosts.len() {
                self.input(j, RouterInput::Dlm(luna_dlm::Input::Recovered(luna_dlm::Member { slot, incarnation })))?;
            }
        }
        Ok(())
    }

    /// Host `i` replays the journal of a failed host.
    pub(crate) fn fs_replay(&mut self, i: usize, replay: Replay) -> Fallible {
        let failed = (replay.slot, replay.incarnation);
        self.check.members.check_replay(failed)?;
        let Some(sb) = self.fs.as_ref().map(|f| f.sb) else { return Ok(()) };
        let Some(s) = self.host_fs(i) else { return Ok(()) };
        let runtime = Arc::clone(&s.runtime);
        let disk: Arc<dyn Disk> = Arc::clone(&s.disk) as _;
        let disk = self.fs_span(i).map_or(disk, |span| span as _);
        let disk = mutant::replay_disk(disk, sb.journal_region(replay.slot), self.setup.broken);
        let map = self.host_fs(i).and_then(|s| s.luns.as_ref()).map(|luns| Arc::clone(&luns.state));
        let site = StackSite { runtime, disk, map, sb, failed, tail_sequence: Cell::new(0) };
        let replayer = Replayer { site, volume_id: VOLUME, sb, request_ms: self.timing.request_ms };
        self.fs_begin(i, Box::new(move || replayer.run(replay)))
    }

    /// A host that hears of a recovery frees the orphans of the recovered host.
    pub(crate) fn fs_sweep(&mut self, i: usize, slot: u16) -> Fallible {
        let Some(s) = self.host_fs(i) else { return Ok(()) };
        let Some(fs) = s.fs.clone().filter(|_| !s.runtime.leaving.load(Ordering::Relaxed)) else { return Ok(()) };
        self.fs_begin(i, Box::new(move || drop(luna_fs::volume::reaper::sweep(&fs.volume, slot))))
    }
}

/// A simulated host, as one replay on its stack uses it.
struct StackSite {
    runtime: Arc<SimRuntime>,
    disk: Arc<dyn Disk>,
    /// `None`: the volume is on one LUN.
    map: Option<Arc<Mutex<MapView>>>,
    sb: Superblock,
    failed: HostId,
    /// The oldest batch in the journal, for the oracle.
    tail_sequence: Cell<u64>,
}

impl ReplaySite for StackSite {
    const RETRY: Duration = Duration::from_millis(200);

    fn wait_for_map(&self) {
        luna_dlm::Threads::wait(&*self.runtime, &|| self.map.as_ref().is_none_or(|map| !map.lock().has_late_member));
    }

    fn with_volume(&self, replay: impl FnOnce(&dyn Disk, &Superblock) -> Result<Report, ReplayError>) -> Result<Report, ReplayError> {
        let slot = self.failed.0;
        let head = luna_journal::inspect(&*self.disk, VOLUME, self.sb.journal_region(slot), slot).map_err(ReplayError::Journal);
        let result = head.and_then(|head| {
            self.tail_sequence.set(head.tail_sequence);
            replay(&*self.disk, &self.sb)
        });
        result.inspect_err(|e| self.runtime.report(JobReport::Failed(format!("replay of slot {slot}: {e}"))))
    }

    fn planned(&self, plan: &Plan) {
        if !plan.is_clean() && plan.incarnation() == self.failed.1 {
            self.runtime.report(JobReport::Found(self.failed, self.tail_sequence.get() + plan.records() - 1));
        }
    }

    fn flush(&self) -> Result<(), LunError> {
        self.disk.flush()
    }

    fn withdraw(&self, error: &LunError) {
        self.runtime.report(JobReport::Withdrawn(error.to_string()));
    }

    fn answer(&self, input: Input) {
        self.runtime.report(JobReport::Input(Box::new(RouterInput::Cluster(input))));
    }

    fn now_ms(&self) -> u64 {
        self.runtime.clock.load(Ordering::Relaxed)
    }

    fn sleep(&self, time: Duration) {
        luna_fs::Runtime::sleep(&*self.runtime, time);
    }
}
