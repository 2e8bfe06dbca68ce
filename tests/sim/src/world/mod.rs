//! The event queue of a simulation, ordered by time and then by insertion. One event is processed at a time.
//!
//! A stopped host (SIGSTOP) keeps its events in a backlog and processes them in order when it continues. An event for a process
//! contains the number of that process; if the process has ended, the event is dropped.
//!
//! [`World`] contains the state of all parts, and the parts act on it. So a part has one file for its state and one for its actions:
//!
//! | part | state | actions |
//! |---|---|---|
//! | a process on a host | `machine` | `process`, `restart`, `takeover` |
//! | TCP and mailboxes | `connections` | `net`, `mail` |
//! | cluster blocks of the LUN | [`Lun`] | `cluster_blocks` |
//! | faults | | `faults` |

mod cluster_blocks;
mod connections;
pub(crate) mod event;
mod faults;
pub(crate) mod machine;
mod mail;
mod net;
mod process;
mod restart;
mod takeover;

use crate::check::Checks;
use crate::files::medium::Shared;
use crate::files::state::{Files, VolumeKind};
use crate::scale::meter::Meter;
use crate::{Report, Setup};
use connections::Net;
use event::{Fallible, HostEvent, WorldEvent};
use luna_cluster::{ClusterLayout, Timing};
use luna_lun::memory::MemoryDisk;
use luna_node::links::mailboxes::Rings;
use machine::Host;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// The content of the LUN, and whether it works well.
pub(crate) struct Lun {
    pub(crate) medium: Shared,
    /// No slow requests and no errors.
    pub(crate) calm: bool,
    pub(crate) extra_latency_ms: u64,
    rings: Rings,
}

/// The complete state of a simulation.
pub(crate) struct World {
    pub(crate) setup: Setup,
    pub(crate) now: u64,
    pub(crate) rng: fastrand::Rng,
    pub(crate) hosts: Vec<Host>,
    pub(crate) net: Net,
    pub(crate) lun: Lun,
    pub(crate) check: Checks,
    pub(crate) timing: Timing,
    pub(crate) layout: ClusterLayout,
    pub(crate) report: Report,
    pub(crate) faults_enabled: bool,
    pub(crate) requests_enabled: bool,
    /// All hosts have this mount option.
    pub(crate) quick_evict: bool,
    pub(crate) next_id: u64,
    /// The state of a simulation of files.
    pub(crate) fs: Option<Files>,
    /// The run is ending: hosts are not restarted.
    pub(crate) ending: bool,
    /// The only host that is still started while the run is ending.
    pub(crate) last: Option<usize>,
    /// Counters, if this run measures the cost by number of hosts.
    pub(crate) scale: Option<Box<Meter>>,
    queue: BTreeMap<(u64, u64), WorldEvent>,
    order: u64,
    log: VecDeque<String>,
}

impl World {
    pub(crate) fn new(setup: &Setup) -> Self {
        let mut rng = fastrand::Rng::with_seed(setup.seed);
        let n = if setup.hosts == 0 { rng.usize(2..=8) } else { setup.hosts.clamp(2, 8) };
        let slots = if rng.u8(0..3) == 0 { n as u16 } else { 8 };
        let quick = Timing { raft_tick_ms: 20, ..Timing::shrunk(10) };
        let timing = if setup.calm { Timing::default() } else { quick };
        // In every third run, hosts without a path to the LUN have more time than the lease, as on a SAN.
        let timing = if setup.seed.is_multiple_of(3) { Timing { away_ms: 3 * timing.lease_ms, ..timing } } else { timing };
        // Early evictions of live hosts are the hardest case for fencing.
        Self { quick_evict: !setup.seed.is_multiple_of(5), ..Self::build(setup, rng, n, slots, timing) }
    }

    /// Creates a simulation before its first event.
    pub(crate) fn build(setup: &Setup, mut rng: fastrand::Rng, n: usize, slots: u16, timing: Timing) -> Self {
        let s = u64::from(slots);
        let plain = ClusterLayout { volume: [3; 16], slots, beat_start: 8, px_start: 8 + s, log_start: 8 + 2 * s, log_blocks: 64 };
        let (fs, layout) = if setup.files {
            let (exact, full) = (rng.u8(0..3) > 0, rng.u8(0..4) == 0);
            // without an exact fence, attached disks get no shortcuts
            let exact = exact || setup.availability || setup.attach && !setup.seed.is_multiple_of(4);
            let journal = if setup.at_once > 1 { [None, Some(24), Some(40)][rng.usize(0..3)] } else { None };
            // a full volume with a quota is one whose quota is used up
            let quota = (setup.versions && setup.seed % 4 > 1).then_some(if full { 2 } else { 0 });
            let (mut f, layout) = Files::new(VolumeKind { slots: slots.into(), journal, quota }, exact, full);
            if setup.luns {
                f.use_two_luns();
            }
            (Some(f), layout)
        } else {
            (None, plain)
        };
        let medium = fs.as_ref().map_or_default(|f| Arc::clone(&f.medium));
        // In a short ring, the writer overtakes its readers more often. It must still hold what one round writes.
        let blocks_per_slot = if setup.availability { 64 } else { 32 };
        let disk = Arc::new(MemoryDisk::new(s * blocks_per_slot * luna_format::BLOCK_U64));
        let rings = Rings { disk, volume: layout.volume, start: 0, blocks_per_slot };
        Self {
            setup: *setup,
            now: 1000,
            hosts: (0..n).map(Host::new).collect(),
            net: Net::default(),
            lun: Lun { medium, calm: true, extra_latency_ms: 0, rings },
            check: Checks::default(),
            timing,
            layout,
            report: Report { trace: 0xcbf2_9ce4_8422_2325, ..Report::default() },
            faults_enabled: false,
            requests_enabled: true,
            quick_evict: false,
            next_id: 0,
            fs,
            ending: false,
            last: None,
            scale: None,
            queue: BTreeMap::new(),
            order: 0,
            log: VecDeque::new(),
            rng,
        }
    }

    /// Runs both phases.
    pub(crate) fn run_phases(&mut self) -> Fallible {
        for host in 0..self.hosts.len() {
            let late = self.rng.u64(0..3000);
            self.at(late, WorldEvent::Start { host });
        }
        self.faults_enabled = true;
        self.at(2000, WorldEvent::Fault);
        self.run_until(self.now + self.setup.faults_ms)?;
        self.heal_all();
        let bound = 4 * self.timing.wait_ms() + 20_000;
        self.require(bound, "the cluster does not become healthy", Self::is_healthy)?;
        if self.fs.is_some() {
            return self.fs_end(bound);
        }
        self.requests_enabled = false;
        self.require(bound, "waits do not end", |w| w.check.progress.all_ended())?;
        // A host may have been evicted for a fault before the end of the faults. After it has joined again, it has no lock cache at
        // first, and would never release what it is granted (seed 102).
        self.require(bound, "the cluster does not stay healthy", Self::is_healthy)?;
        self.request_all_locks()?;
        self.require(bound, "waits for all locks in EX do not end", |w| w.check.progress.all_ended())
    }

    /// Runs until `done`. Taking more than `limit` ms is a violation.
    pub(crate) fn require(&mut self, limit: u64, what: &str, done: impl Fn(&Self) -> bool) -> Fallible {
        let end = self.now + limit;
        while !done(self) {
            if self.now >= end {
                for i in 0..self.hosts.len() {
                    let core = self.hosts[i].process.as_ref().map(|p| format!("{:?}", p.router.cluster()));
                    self.log_event(format!("host {i}: {}", core.unwrap_or_else(|| "down".to_owned())));
                    if self.fs.is_some() {
                        self.log_event(self.fs_describe(i));
                        continue;
                    }
                    self.log_event(self.describe_links(i));
                }
                return Err(format!(
                    "progress: {what}: {}; {:?}; {}",
                    self.unhealthy_reason(),
                    self.check.members.newest(),
                    self.check.progress.describe()
                ));
            }
            self.run_until(self.now + 20)?;
        }
        Ok(())
    }

    /// Adjusts a time that was chosen for the short test timing to the timing of this run.
    pub(crate) fn paced(&self, ms: u64) -> u64 {
        if self.setup.calm { 10 * ms } else { ms }
    }

    pub(crate) fn at(&mut self, delay: u64, h: WorldEvent) {
        self.order += 1;
        self.queue.insert((self.now + delay, self.order), h);
    }

    /// Queues an event for the process that runs on `host` now.
    pub(crate) fn later(&mut self, delay: u64, host: usize, event: HostEvent) {
        let life = self.hosts[host].life;
        self.at(delay, WorldEvent::For { host, life, event });
    }

    pub(crate) fn run_until(&mut self, until: u64) -> Fallible {
        while let Some(entry) = self.queue.first_entry() {
            if entry.key().0 > until {
                break;
            }
            self.now = entry.key().0;
            if let Some(f) = &self.fs {
                f.clock.store(self.now, std::sync::atomic::Ordering::Relaxed);
            }
            let h = entry.remove();
            self.handle_world_event(h)?;
        }
        self.now = until;
        if let Some(f) = &self.fs {
            f.clock.store(until, std::sync::atomic::Ordering::Relaxed);
        }
        Ok(())
    }

    fn handle_world_event(&mut self, h: WorldEvent) -> Fallible {
        match h {
            WorldEvent::For { host, life, event } => {
                let h = &mut self.hosts[host];
                if h.life != life {
                    return Ok(());
                }
                if h.stopped_until > self.now || !h.backlog.is_empty() {
                    h.backlog.push_back(event);
                    return Ok(());
                }
                self.handle_host_event(host, event)
            }
            WorldEvent::Wake { host } => {
                while self.hosts[host].stopped_until <= self.now
                    && let Some(e) = self.hosts[host].backlog.pop_front()
                {
                    self.handle_host_event(host, e)?;
                }
                Ok(())
            }
            WorldEvent::Lun { host, life, job, sent } => self.lun_job(host, life, job, sent),
            WorldEvent::RepeatedBeat { block, bytes, sent } => {
                self.land_repeated_beat(block, &bytes, sent);
                Ok(())
            }
            WorldEvent::FsWrite { flight } => self.fs_write(flight),
            WorldEvent::DataWrite { host, life, who, name, id, base } => {
                self.check.data.apply_write(who, name, base, &self.check.members)?;
                self.at(1, WorldEvent::For { host, life, event: HostEvent::HoldWritten { name, id, base: base + 1 } });
                Ok(())
            }
            WorldEvent::Fault => self.inject_fault(),
            WorldEvent::Heal { pair } => {
                self.net.heal(Some(pair));
                Ok(())
            }
            WorldEvent::CalmLun => {
                self.lun.calm = true;
                Ok(())
            }
            // While the run is ending, only the selected host starts.
            WorldEvent::Start { host } if self.ending && self.last != Some(host) => Ok(()),
            WorldEvent::Start { host } => self.start(host),
        }
    }

    fn handle_host_event(&mut self, host: usize, e: HostEvent) -> Fallible {
        match e {
            HostEvent::Tick => self.tick(host),
            HostEvent::Input(i) => self.input(host, *i),
            HostEvent::Serve => self.serve(host),
            HostEvent::Frame { conn, packet } => self.frame(host, conn, packet),
            HostEvent::Closed { conn, how } => self.closed(host, conn, how),
            HostEvent::Dial { slot, incarnation, target } => self.dialed(host, slot, incarnation, target),
            HostEvent::MailRound => self.mail_round(host),
            HostEvent::RequestLock => self.random_request(host),
            e @ (HostEvent::FsResume { .. } | HostEvent::FsGuest | HostEvent::FsRound | HostEvent::FsMap) => self.fs_event(host, e),
            HostEvent::HoldWork { name, id, mode } => self.use_data(host, name, id, mode),
            HostEvent::HoldWritten { name, id, base } => self.write_done(host, name, id, base),
            HostEvent::HoldEnd { name, id, saw } => self.hold_end(host, name, id, saw),
            HostEvent::Downgraded { name, from, to } => self.downgraded(host, name, from, to),
            HostEvent::Bast { name, wanted, polite } => self.bast(host, name, wanted, polite),
            HostEvent::Exit => {
                self.kill(host);
                Ok(())
            }
        }
    }

    /// Adds a fact to the hash of the run.
    pub(crate) fn add_to_trace(&mut self, host: usize, tag: u8, bytes: &[u8]) {
        let mut hash = self.report.trace;
        let head = [self.now.to_le_bytes(), (host as u64).to_le_bytes(), u64::from(tag).to_le_bytes()];
        for b in head.iter().flatten().chain(bytes) {
            hash = (hash ^ u64::from(*b)).wrapping_mul(0x0100_0000_01b3);
        }
        self.report.trace = hash;
    }

    /// Adds a line to the log that a violation prints, and to the hash of the run.
    pub(crate) fn log_event(&mut self, line: String) {
        self.add_to_trace(usize::MAX, 255, line.as_bytes());
        if self.setup.talk {
            eprintln!("{:>7} {line}", self.now);
        }
        if self.log.len() >= 80 {
            self.log.pop_front();
        }
        self.log.push_back(format!("{:>7} {line}", self.now));
    }

    pub(crate) fn tail(&self) -> String {
        self.log.iter().cloned().collect::<Vec<_>>().join("\n")
    }

    pub(crate) fn report(&self) -> Report {
        Report {
            simulated_ms: self.now - 1000,
            grants: self.check.locks.grants,
            evictions: self.check.members.evictions,
            writes: self.check.data.writes,
            stale_reads: self.check.data.stale_reads,
            longest_wait_ms: self.check.progress.longest_ms,
            files: self.fs.as_ref().map_or_default(|f| f.stats),
            ..self.report
        }
    }
}
