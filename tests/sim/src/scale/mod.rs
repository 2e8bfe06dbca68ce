//! Measures the cost of the protocols by number of hosts, with production timing. Only hosts fail, nothing else.
//!
//! In one simulation, all hosts start within 100 ms on a new volume ([`Storm`]). They idle, and then they take locks ([`Rate`]). Then
//! some of them fail, are recovered, and return, once for each [`Case`] ([`Takeover`]).
//!
//! Invariants: all checkers are active all the time; every stage has a time limit, and exceeding it is a violation; the same seed gives
//! the same tables. Other faults during a recovery are tested by [`crate::run`]. `meter` defines what is counted. The limits of real
//! LUNs, networks and processors are not simulated.

mod load;
pub(crate) mod meter;
mod no_network;
mod table;

use crate::check::HostId;
use crate::world::World;
use crate::world::event::WorldEvent;
use crate::world::machine::Host;
use crate::{Setup, Violation};
use luna_cluster::Timing;
use luna_dlm::{Member, Mode, Name, master_of};
use luna_format::cluster::{DECIDE_EVICT, DECIDE_FENCED, DECIDE_RECOVERED};
pub use meter::Counts;
pub use no_network::{NoNetwork, measure_without_network};
use std::collections::BTreeSet;
pub use table::{table_without_network, tables};

/// How hosts fail, and how they can be fenced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Case {
    /// `true`: every second host fails; `false`: one host.
    pub half: bool,
    /// The machine fails, not only the process: its connections are silent, not reset.
    pub silent: bool,
    /// The target can fence at once. Otherwise the others wait for the lease.
    pub exact: bool,
}

/// The rows of the table.
pub const CASES: [Case; 8] = [
    Case { half: false, silent: false, exact: true },
    Case { half: false, silent: false, exact: false },
    Case { half: false, silent: true, exact: true },
    Case { half: false, silent: true, exact: false },
    Case { half: true, silent: false, exact: true },
    Case { half: true, silent: false, exact: false },
    Case { half: true, silent: true, exact: true },
    Case { half: true, silent: true, exact: false },
];

/// All hosts start at once on a new volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Storm {
    /// Time until the first host is a member.
    pub first_ms: u64,
    /// Time until all hosts are members.
    pub members_ms: u64,
    /// Time until all hosts serve in the same epoch.
    pub serve_ms: u64,
    /// What was sent, read and written until then.
    pub counts: Counts,
}

/// Counts during a period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rate {
    /// Length of the period.
    pub ms: u64,
    /// What was counted.
    pub counts: Counts,
    /// The longest wait for a lock that ended in the period.
    pub longest_ms: u64,
}

/// Some hosts fail. All times start at the failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Takeover {
    /// How they failed.
    pub case: Case,
    /// Number of surviving hosts.
    pub survivors: usize,
    /// Time until the last EVICT record is on the LUN.
    pub evict_ms: u64,
    /// Time until the last FENCED record is on the LUN.
    pub fenced_ms: u64,
    /// Time until the last RECOVERED record is on the LUN.
    pub recovered_ms: u64,
    /// Time until a survivor gets a lock that a failed host held in EX.
    pub thaw_ms: u64,
    /// The longest wait for a lock that no failed host held, requested or mastered.
    pub unrelated_ms: u64,
    /// Counts until the last RECOVERED record, including the load.
    pub counts: Counts,
    /// Time until the failed hosts have returned and all hosts serve.
    pub rejoin_ms: u64,
}

/// All results for one number of hosts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Measured {
    /// Number of hosts.
    pub hosts: usize,
    /// The start of all hosts.
    pub storm: Storm,
    /// Steady state without load.
    pub idle: Rate,
    /// Steady state with 20 lock requests per host and second.
    pub load: Rate,
    /// Failures and recoveries.
    pub takeovers: Vec<Takeover>,
}

/// Time limit of a stage.
const LIMIT_MS: u64 = 180_000;
/// Time between two stages.
const SETTLE_MS: u64 = 3000;

/// Measures one number of hosts (at most the number of slots).
///
/// # Errors
/// The first violation, or a stage that exceeded its time limit.
pub fn measure(seed: u64, hosts: usize, cases: &[Case]) -> Result<Measured, Violation> {
    // Hosts announce in their heartbeats whether the target can fence them, and this changes when they are evicted.
    let (exact, lease): (Vec<Case>, Vec<Case>) = cases.iter().copied().partition(|c| c.exact);
    let mut all = measure_at(seed, hosts, &exact, true)?;
    if !lease.is_empty() {
        all.takeovers.extend(measure_at(seed, hosts, &lease, false)?.takeovers);
    }
    Ok(all)
}

/// Measures with a target that can fence, or with one that cannot.
fn measure_at(seed: u64, hosts: usize, cases: &[Case], exact: bool) -> Result<Measured, Violation> {
    let hosts = hosts.clamp(2, usize::from(luna_format::MAX_SLOTS));
    let setup = Setup { hosts, ..Setup::of(seed) };
    let rng = fastrand::Rng::with_seed(seed);
    let mut w = World::build(&setup, rng, hosts, luna_format::MAX_SLOTS, Timing::default());
    w.scale = Some(Box::new(meter::Meter { exact, ..meter::Meter::default() }));
    w.requests_enabled = false;
    crate::run::guarded(&mut w, |w| w.grow(cases))
}

impl World {
    fn grow(&mut self, cases: &[Case]) -> Result<Measured, String> {
        let storm = self.storm()?;
        self.run_until(self.now + SETTLE_MS)?;
        let idle = self.rate(10_000)?;
        self.requests_enabled = true;
        self.run_until(self.now + SETTLE_MS)?;
        let load = self.rate(10_000)?;
        let takeovers = cases.iter().map(|c| self.fail_hosts(*c)).collect::<Result<_, _>>()?;
        self.requests_enabled = false;
        self.wait_for("waits do not end", |w| w.check.progress.all_ended())?;
        Ok(Measured { hosts: self.hosts.len(), storm, idle, load, takeovers })
    }

    /// Runs in steps of 1 ms until `done`. Returns the time that this took.
    pub(crate) fn wait_for(&mut self, what: &str, mut done: impl FnMut(&Self) -> bool) -> Result<u64, String> {
        let begin = self.now;
        while !done(self) {
            if self.now >= begin + LIMIT_MS {
                let (newest, waits) = (self.check.members.newest(), self.check.progress.describe());
                return Err(format!("progress: {what}: {}; {newest:?}; {waits}", self.unhealthy_reason()));
            }
            self.run_until(self.now + 1)?;
        }
        Ok(self.now - begin)
    }

    fn storm(&mut self) -> Result<Storm, String> {
        let (begin, before) = (self.now, self.counted());
        self.start_all(&(0..self.hosts.len()).collect::<Vec<_>>());
        let first_ms = self.wait_for("no host joins", |w| w.check.members.newest().1 > 0)?;
        self.wait_for("not all hosts join", |w| w.check.members.newest().1 == w.hosts.len())?;
        let members_ms = self.now - begin;
        self.wait_for("not all hosts serve", Self::is_healthy)?;
        Ok(Storm { first_ms, members_ms, serve_ms: self.now - begin, counts: self.counted().since(&before) })
    }

    pub(crate) fn start_all(&mut self, hosts: &[usize]) {
        for host in hosts {
            let late = self.rng.u64(0..100);
            self.at(late, WorldEvent::Start { host: *host });
        }
    }

    fn rate(&mut self, ms: u64) -> Result<Rate, String> {
        let before = self.counted();
        self.check.progress.finished = Some(Vec::new());
        self.run_until(self.now + ms)?;
        let kept = self.check.progress.finished.take().unwrap_or_default();
        let longest_ms = kept.iter().map(|(_, since, until)| until - since).max().unwrap_or(0);
        Ok(Rate { ms, counts: self.counted().since(&before), longest_ms })
    }

    /// Some hosts fail, are recovered, and return.
    fn fail_hosts(&mut self, case: Case) -> Result<Takeover, String> {
        let victims: Vec<usize> = if case.half { (0..self.hosts.len()).step_by(2).collect() } else { vec![0] };
        let dead: Vec<HostId> = victims.iter().filter_map(|i| self.hosts[*i].identity()).collect();
        let (held, related) = self.affected_locks(&dead);
        if let Some(s) = &mut self.scale {
            s.records.clear();
        }
        let (begin, before) = (self.now, self.counted());
        self.check.progress.finished = Some(Vec::new());
        for i in &victims {
            self.stop_host(*i, case.silent);
        }
        let mut thaw_ms = None;
        let recovered_ms = self.wait_for("the failed hosts are not recovered", |w| {
            let thawed = || held.iter().any(|n| w.check.locks.is_held_by_others(n, &dead));
            thaw_ms = thaw_ms.or_else(|| thawed().then(|| w.now - begin));
            w.last_record(DECIDE_RECOVERED, &dead).is_some()
        })?;
        let counts = self.counted().since(&before);
        let late = self.wait_for("no lock of a failed host is granted", |w| {
            held.iter().any(|n| w.check.locks.is_held_by_others(n, &dead)) || held.is_empty()
        })?;
        let unrelated_ms = self.longest_wait(&related);
        let since = |at: Option<u64>| at.map_or(0, |at| at - begin);
        let (evict_ms, fenced_ms) = (since(self.last_record(DECIDE_EVICT, &dead)), since(self.last_record(DECIDE_FENCED, &dead)));
        self.run_until(self.now + SETTLE_MS)?;
        let survivors = self.hosts.len() - victims.len();
        let rejoin_ms = self.restart_hosts(&victims)?;
        let thaw_ms = thaw_ms.unwrap_or(recovered_ms + late);
        Ok(Takeover { case, survivors, evict_ms, fenced_ms, recovered_ms, thaw_ms, unrelated_ms, counts, rejoin_ms })
    }

    fn restart_hosts(&mut self, hosts: &[usize]) -> Result<u64, String> {
        self.start_all(hosts);
        self.run_until(self.now + 100)?;
        let took = 100 + self.wait_for("the failed hosts do not return", Self::is_healthy)?;
        self.run_until(self.now + SETTLE_MS)?;
        Ok(took)
    }

    /// Locks that failed hosts hold in EX, and all locks that they hold, request or master.
    fn affected_locks(&self, dead: &[HostId]) -> (Vec<Name>, BTreeSet<Name>) {
        let all: Vec<(Name, Mode)> = dead.iter().flat_map(|who| self.check.locks.held_by(*who)).collect();
        let held = all.iter().filter(|(_, m)| *m == Mode::Ex).map(|(n, _)| *n).collect();
        let members: Vec<_> = self.hosts.iter().filter_map(Host::identity).collect();
        let members: Vec<_> = members.into_iter().map(|(slot, incarnation)| Member { slot, incarnation }).collect();
        let gone = |m: &Member| dead.contains(&(m.slot, m.incarnation));
        let mut related: BTreeSet<Name> =
            load::all_names(self.hosts.len()).filter(|n| master_of(n, &members).as_ref().is_some_and(gone)).collect();
        related.extend(all.iter().map(|(n, _)| *n));
        for dump in self.hosts.iter().filter_map(|h| h.process.as_ref()?.router.dlm()).flat_map(luna_dlm::Core::dump) {
            let theirs = |(slot, _): &(u16, Mode)| dead.iter().any(|d| d.0 == *slot);
            if dump.holders.iter().chain(&dump.waiters).any(theirs) {
                related.insert(dump.name);
            }
        }
        for p in self.hosts.iter().filter_map(|h| h.process.as_ref()).filter(|p| p.identity.is_some_and(|at| dead.contains(&at))) {
            related.extend(p.router.dlm().into_iter().flat_map(luna_dlm::Core::dump).map(|d| d.name));
        }
        (held, related)
    }

    /// The longest wait, finished or not, for a lock that is not in `related`.
    fn longest_wait(&mut self, related: &BTreeSet<Name>) -> u64 {
        let now = self.now;
        let ended = self.check.progress.finished.take().unwrap_or_default();
        let going_on = self.check.progress.waiting().map(|(name, since)| (name, since, now));
        let all = ended.into_iter().chain(going_on).filter(|(name, ..)| !related.contains(name));
        all.map(|(_, since, until)| until - since).max().unwrap_or(0)
    }

    /// Time of the last of these records; `None`: a host has no such record yet.
    pub(crate) fn last_record(&self, kind: u16, dead: &[HostId]) -> Option<u64> {
        let records = self.scale.as_ref().map_or(&[][..], |s| &s.records);
        let at = |who: &HostId| records.iter().find(|(_, k, w)| *k == kind && w == who).map(|(at, ..)| *at);
        dead.iter().map(at).collect::<Option<Vec<u64>>>()?.into_iter().max()
    }

    /// Stops a host that is not restarted automatically. Its machine resets the connections, or fails too.
    pub(crate) fn stop_host(&mut self, i: usize, silent: bool) {
        if !silent {
            return self.kill(i);
        }
        let h = &mut self.hosts[i];
        (h.process, h.is_off) = (None, true);
        h.life += 1;
        h.backlog.clear();
        self.log_event(format!("the machine of host {i} fails"));
        self.check.progress.remove_host(i);
    }
}

/// Measures several numbers of hosts.
///
/// # Errors
/// See [`measure`].
pub fn measure_all(seed: u64, hosts: &[usize], cases: &[Case]) -> Result<Vec<Measured>, Violation> {
    hosts.iter().map(|n| measure(seed, *n, cases)).collect()
}
