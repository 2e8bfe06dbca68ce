//! Only the faults that `docs/reference/outages.md` calls tolerable, alone and in pairs, with production timing and fencing by the storage.
//!
//! Hosts mount, unmount and restart meanwhile. Every [`FILES_EVERY`]th seed runs the file system, with snapshots and a move between LUNs,
//! but without restarts. Besides the usual safety properties, these must hold:
//! - No host is evicted or withdraws, and no guest gets an error.
//! - No lock request or restart outlasts the faults that can block it by more than `MAX_EXTRA_PAUSE_MS`.

mod scene;

use crate::world::World;
use crate::world::event::{Fallible, WorldEvent};
use crate::{Broken, Report, Setup, Violation};
use luna_cluster::{Input, Timing};
use luna_format::cluster::FEATURE_LEVEL;
use luna_node::cluster::router::RouterInput;
use scene::{Action, Scene};

/// The file system costs far more CPU time per simulated second.
pub const FILES_EVERY: u64 = 10;
const SCENES: usize = 6;
const SCENES_WITH_FILES: usize = 2;
const MAX_EXTRA_PAUSE_MS: u64 = 10_000;
const CHECK_INTERVAL_MS: u64 = 500;
/// A link that has lost messages stays unused for half a minute, and for longer if that recurs.
const MAX_SETTLE_MS: u64 = 300_000;

/// Runs one seed, without the rule `broken`.
///
/// # Errors
/// The first violation.
pub fn run(seed: u64, broken: Option<Broken>, talk: bool) -> Result<Report, Violation> {
    let files = seed.is_multiple_of(FILES_EVERY);
    let setup = Setup { availability: true, files, versions: files, luns: files, restarts: !files, broken, talk, ..Setup::of(seed) };
    let mut rng = fastrand::Rng::with_seed(seed);
    let hosts = rng.usize(2..=if files { 3 } else { 5 });
    let nbd = Timing::default();
    let san = Timing { away_ms: nbd.fenced_away_ms, ..nbd };
    let timing = if rng.bool() { san } else { nbd };
    let mut world = World::build(&setup, rng, hosts, 8, timing);
    world.quick_evict = broken == Some(Broken::EvictsForNobody);
    crate::run::guarded(&mut world, |world| world.play_scenes().map(|()| world.report()))
}

impl World {
    fn play_scenes(&mut self) -> Fallible {
        self.start_all(&Vec::from_iter(0..self.hosts.len()));
        self.settle()?;
        self.input(0, RouterInput::Cluster(Input::Set { key: "level", value: FEATURE_LEVEL }))?;
        for _ in 0..if self.setup.files { SCENES_WITH_FILES } else { SCENES } {
            let scene = Scene::draw(&mut self.rng, self.hosts.len(), &self.timing, self.setup.files);
            self.play(&scene)?;
        }
        // This scene comes last, so that it does not change what the kept seeds do before it.
        let scene = Scene::with_write_protection(&mut self.rng, self.hosts.len(), &self.timing, self.setup.files);
        self.play(&scene)?;
        if self.setup.files { self.fs_end(MAX_SETTLE_MS) } else { Ok(()) }
    }

    fn settle(&mut self) -> Fallible {
        self.require(MAX_SETTLE_MS, "the cluster does not become healthy", |world| world.is_healthy() && world.is_fully_connected())
    }

    fn play(&mut self, scene: &Scene) -> Fallible {
        self.requests_enabled = true;
        self.watch(self.now + 2000, self.now)?;
        self.requests_enabled = scene.is_busy;
        if !scene.is_busy {
            self.require(MAX_SETTLE_MS, "waits do not end", |world| world.check.progress.all_ended())?;
        }
        self.log_event(format!("{scene:?}"));
        self.report.faults += scene.faults.len() as u64;
        let start_ms = self.now;
        let unblocked_ms = start_ms + scene.blocks_ms;
        for (offset_ms, action) in &scene.actions {
            self.watch(start_ms + offset_ms, unblocked_ms)?;
            self.act(*action)?;
        }
        self.watch(self.now.max(unblocked_ms) + MAX_EXTRA_PAUSE_MS + CHECK_INTERVAL_MS, unblocked_ms)?;
        self.settle()
    }

    fn act(&mut self, action: Action) -> Fallible {
        match action {
            Action::LoseLun { host, ms } => {
                let until = self.hosts[host].away_until.max(self.now + ms);
                self.hosts[host].away_until = until;
                self.fs_cut_off(host, until.max(self.hosts[host].protected_until));
            }
            Action::WriteProtect { host, ms } => {
                let until = self.hosts[host].protected_until.max(self.now + ms);
                self.hosts[host].protected_until = until;
                // The lease gate repeats refused writes, so the file system sees only a delay.
                self.fs_cut_off(host, until.max(self.hosts[host].away_until));
            }
            Action::Stop { host, ms } => {
                self.hosts[host].stopped_until = self.hosts[host].stopped_until.max(self.now + ms);
                self.at(ms, WorldEvent::Wake { host });
            }
            Action::Unplug(host) => self.net.unplug(host),
            Action::Plug { host, resets } => {
                self.net.plug(host);
                if resets {
                    self.reset_all_of(host);
                }
            }
            Action::Reset(host) => self.reset_all_of(host),
            Action::SetLatency(ms) => self.lun.extra_latency_ms = ms,
            Action::Remount(host) if self.has_lease(host) => return self.leave_cluster(host),
            Action::Remount(_) => {}
            Action::Restart(host) => return self.request_restart(host),
        }
        Ok(())
    }

    /// Runs until `until_ms`. Waiting is excused until `unblocked_ms`.
    fn watch(&mut self, until_ms: u64, unblocked_ms: u64) -> Fallible {
        while self.now < until_ms {
            self.run_until(until_ms.min(self.now + CHECK_INTERVAL_MS))?;
            if self.check.members.evictions > 0 {
                return Err("availability: a host was evicted".into());
            }
            let Some(limit_ms) = self.now.checked_sub(MAX_EXTRA_PAUSE_MS).filter(|limit_ms| *limit_ms >= unblocked_ms) else { continue };
            for (number, host) in self.hosts.iter().enumerate() {
                let locks = host.process.as_ref().filter(|process| !process.leaving).and_then(|process| process.router.dlm());
                let mut overdue = locks.map_or_default(|locks| locks.requested_by(limit_ms));
                // The movers of the other hosts wait for a whole LUN move, even without a fault.
                overdue.retain(|name| *name != luna_fs::metadata::lock_names::shape());
                if !overdue.is_empty() || host.is_restarting_since(limit_ms) {
                    return Err(format!("availability: host {number} is paused for far longer than the fault; overdue locks: {overdue:?}"));
                }
            }
        }
        Ok(())
    }
}
