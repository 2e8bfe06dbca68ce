//! Hosts that are busy, on a LUN that is slow; then a process fails, and later a machine loses power.
//!
//! The hosts have production timing and a load of lock requests, and the target can reject the writes of each of them. They use `quick_evict`, so
//! one that answers nobody is evicted before its lease ends. Invariants: no host is evicted while its process runs,
//! however busy it is; a process that has ended is noticed in time, and a machine without power is recovered in time.

use crate::scale::meter::Meter;
use crate::world::World;
use crate::world::event::WorldEvent;
use crate::{Broken, Setup, Violation};
use luna_cluster::Timing;
use luna_format::cluster::{DECIDE_EVICT, DECIDE_RECOVERED};

/// How often the load changes before the power cut.
const ROUNDS: usize = 40;
/// Longest time for which a process gets no processor time. With the slowest heartbeat after it, it is less than the lease.
const MAX_STALL_MS: u64 = 7000;
/// Possible values for the longest time of a request to the LUN.
const SLOW_MS: [u64; 5] = [0, 0, 50, 300, 1000];
/// A slow heartbeat counts for up to two minutes.
const CALM_MS: u64 = 125_000;
/// Time limits until a process that has ended is evicted: on a LUN as usual, and on a slow one. There, heartbeats may be so late that only the
/// end of the lease counts, and each record takes up to five seconds.
const NOTICE_MS: [u64; 2] = [600, 20_000];
/// The same until a machine without power is recovered.
const LIMITS_MS: [u64; 2] = [5000, 30_000];

/// The end of one run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PowerCut {
    /// The LUN was slow until the power cut.
    pub is_slow: bool,
    /// Time from the end of a process until the others evicted it.
    pub noticed_ms: u64,
    /// Time from the power cut until the machine was recovered.
    pub recovered_ms: u64,
}

/// Runs one seed, without the rule `broken`.
///
/// # Errors
/// The first violation.
pub fn run(seed: u64, broken: Option<Broken>) -> Result<PowerCut, Violation> {
    let setup = Setup { broken, ..Setup::of(seed) };
    let mut rng = fastrand::Rng::with_seed(seed);
    let hosts = rng.usize(2..=8);
    let mut w = World::build(&setup, rng, hosts, 8, Timing::default());
    w.quick_evict = true;
    w.scale = Some(Box::new(Meter { exact: true, ..Meter::default() }));
    crate::run::guarded(&mut w, World::work_until_power_fails)
}

impl World {
    fn work_until_power_fails(&mut self) -> Result<PowerCut, String> {
        self.start_all(&(0..self.hosts.len()).collect::<Vec<_>>());
        self.wait_for("not all hosts serve", Self::is_healthy)?;
        for _ in 0..ROUNDS {
            let ms = SLOW_MS[self.rng.usize(0..SLOW_MS.len())];
            self.slow_down(ms);
            for i in 0..self.hosts.len() {
                // two stalls need a heartbeat between them
                if self.rng.u8(0..3) == 0 && self.hosts[i].stopped_until + 5000 < self.now {
                    self.stall(i);
                }
            }
            let ms = self.rng.u64(1000..12_000);
            self.run_until(self.now + ms)?;
            self.expect_no_eviction()?;
        }
        let is_slow = self.rng.bool();
        self.slow_down(if is_slow { 1000 } else { 0 });
        self.run_until(self.now + if is_slow { 2 * MAX_STALL_MS } else { CALM_MS })?;
        self.expect_no_eviction()?;
        let noticed_ms = self.kill_one(is_slow)?;
        let victim = self.rng.usize(0..self.hosts.len());
        let who: Vec<_> = self.hosts[victim].identity().into_iter().collect();
        self.stop_host(victim, true);
        let recovered_ms = self.wait_for("the machine is not recovered", |w| w.last_record(DECIDE_RECOVERED, &who).is_some())?;
        let limit = LIMITS_MS[usize::from(is_slow)];
        if recovered_ms > limit {
            return Err(format!("progress: a machine without power was recovered after {recovered_ms} ms, the limit is {limit} ms"));
        }
        Ok(PowerCut { is_slow, noticed_ms, recovered_ms })
    }

    /// A process ends, and its machine runs on. Returns after what time it was evicted, when it is a member again.
    fn kill_one(&mut self, is_slow: bool) -> Result<u64, String> {
        let victim = self.rng.usize(0..self.hosts.len());
        let who: Vec<_> = self.hosts[victim].identity().into_iter().collect();
        self.stop_host(victim, false);
        let noticed_ms = self.wait_for("the end of a process is not noticed", |w| w.last_record(DECIDE_EVICT, &who).is_some())?;
        let limit = NOTICE_MS[usize::from(is_slow)];
        if noticed_ms > limit {
            return Err(format!("progress: the end of a process was noticed after {noticed_ms} ms, the limit is {limit} ms"));
        }
        self.wait_for("the process is not recovered", |w| w.last_record(DECIDE_RECOVERED, &who).is_some())?;
        self.start_all(&[victim]);
        self.wait_for("the host does not return", Self::is_healthy)?;
        self.run_until(self.now + 5000)?;
        Ok(noticed_ms)
    }

    fn slow_down(&mut self, ms: u64) {
        if let Some(s) = &mut self.scale {
            s.slow_ms = ms;
        }
    }

    /// The process gets no processor time for a while. Its kernel still acknowledges what arrives.
    fn stall(&mut self, host: usize) {
        let ms = self.rng.u64(100..MAX_STALL_MS);
        self.log_event(format!("host {host} gets no processor time for {ms} ms"));
        self.hosts[host].stopped_until = self.now + ms;
        self.at(ms, WorldEvent::Wake { host });
    }

    fn expect_no_eviction(&self) -> Result<(), String> {
        let evictions = self.check.members.evictions;
        if evictions == 0 { Ok(()) } else { Err("availability: a host was evicted that was only busy".to_owned()) }
    }
}
