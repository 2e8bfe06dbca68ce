//! The soak test: hours of the work of virtual machines on three hosts, with random faults. Everything is verified.
//!
//! This process, the conductor, has the server of the LUN, three mounts with a separate connection each, and some worker processes
//! (`worker`): disks that are written, flushed, copied and moved (`disk`), and directories with small files (`churn`). It injects
//! faults (`faults`), defragments the disks (`defrag`), moves workers from failed hosts to others, pauses them from time to time for `fsck -n`,
//! and records memory, threads and descriptors of every daemon (`watch`).
//! Where the kernel can attach disks, some workers use theirs through its block device.
//!
//! Invariants: an error of a worker is an error of the test, unless its host was just killed or evicted. The conductor has no files of
//! a mount open. All time limits are one minute or more, so a slow machine does not exceed them.

mod availability;
mod churn;
mod defrag;
mod disk;
mod faults;
mod features;
mod pilot;
mod resume;
mod watch;
mod worker;

pub use features::soak_features;
pub use worker::work;

use crate::{
    Cluster, Result, Setup,
    attached::{Traffic, can_attach},
    net::Net,
    proc::tool,
    proxy::Proxy,
};
use crate::{system_disk::SystemDisk, write_protection::WriteProtection};
use anyhow::{Context, bail, ensure};
use defrag::DefragCounts;
use faults::Fault;
use pilot::{WorkerHandle, WorkerState};
use resume::Resumes;
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    fs::File,
    io::{Read, Write},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};
use watch::{Survivor, Watch};

const HOSTS: usize = 3;
/// The first host is never killed, evicted or unmounted, so its daemon shows how memory develops over the whole run.
const SURVIVOR: usize = 0;
const LUN_BYTES: u64 = 8 << 30;
/// Space for the LUN, which is sparse, and for the logs.
const DISK_BYTES: u64 = 4 << 30;

/// Settings of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// Duration. `None`: the short form, in which each step runs once, for some seconds.
    pub time: Option<Duration>,
    /// Source of all random choices.
    pub seed: u64,
    /// The program for the workers: this one.
    pub program: PathBuf,
    /// Time between two runs of `fsck -n`.
    pub check_every: Duration,
    /// Maximum time between two faults.
    pub calm: Duration,
    /// See [`Setup::devices`]. Only on a LUN with reservations do requests of attached disks go past Luna.
    pub devices: Vec<String>,
    /// Inject only tolerable faults (`availability`).
    pub availability: bool,
    /// Mount with the options of `luna setup` (`resume`).
    pub resume: bool,
}

/// The process that controls the test.
pub(crate) struct Conductor {
    write_protection: Option<WriteProtection>,
    cluster: Cluster,
    /// In the availability mode, it holds the binary of the survivor.
    system_disk: Option<SystemDisk>,
    cables: Vec<Proxy>,
    net: Net,
    spare: Option<availability::SpareLun>,
    workers: Vec<WorkerHandle>,
    /// Hosts that can be used by workers.
    usable: Vec<bool>,
    /// Hosts whose programs may get errors.
    may_fail: Vec<bool>,
    /// Whether the storage has no space, so names may be refused.
    is_full: bool,
    /// Number of names that were refused.
    refused: u64,
    rng: fastrand::Rng,
    watch: Watch,
    survivor: Survivor,
    defrags: DefragCounts,
    /// `None` without the option `resume`.
    resumes: Option<Resumes>,
    faults: BTreeMap<String, u64>,
    checks: u64,
    short: bool,
    begun: Instant,
    sampled: Instant,
    reported: Instant,
}

/// Runs the test. Returns the report, and the error if there was one.
pub fn soak(options: &Options) -> Result<(Value, Option<String>)> {
    let mut conductor = Conductor::new(options)?;
    let result = conductor.run(options);
    let why = result.err().or_else(|| conductor.watch.verdict().map(|w| anyhow::anyhow!(w))).map(|e| format!("{e:#}"));
    let report = conductor.report(options, why.as_deref());
    let Conductor { cluster, workers, .. } = conductor;
    // A worker in a hanging mount ends only with the daemon.
    if why.is_none() {
        drop(workers);
        cluster.discard();
    } else {
        drop(cluster);
        drop(workers);
    }
    Ok((report, why))
}

impl Conductor {
    fn new(options: &Options) -> Result<Self> {
        let time_limit = options.time.unwrap_or(Duration::from_secs(90)) * 2 + Duration::from_mins(10);
        ensure!([0, HOSTS].contains(&options.devices.len()), "each of the {HOSTS} hosts needs a device");
        let net = Net::new(HOSTS)?;
        net.lose_large_packets()?;
        let setup = Setup {
            has_undelete: true,
            has_tiny_cache: true,
            bytes: LUN_BYTES,
            // A file in memory cannot be write-protected while it is open.
            disk_bytes: if options.availability && WriteProtection::is_available() { 0 } else { DISK_BYTES },
            hosts: 0,
            options: if options.resume { resume::mount_options() } else { "" },
            time_limit,
            namespaces: net.namespaces.clone(),
            listen: "10.77.0.{}:7700",
            devices: options.devices.clone(),
            ..Setup::default()
        };
        let system_disk = options.availability.then(|| SystemDisk::new(time_limit)).transpose()?;
        let mut cluster = Cluster::with("soak", setup)?;
        let mut cables = Vec::new();
        for n in 0..HOSTS {
            cluster.add_host()?;
            if options.devices.is_empty() {
                cables.push(cluster.own_cable(n)?);
            }
            if n + 1 == HOSTS {
                read_seldom(&cluster.dir.join(format!("{}.log", cluster.hosts[n].name)))?;
            }
            match &system_disk {
                Some(disk) if n == SURVIVOR => cluster.mount_by(n, &disk.program())?,
                _ => cluster.mount(n)?,
            }
            if options.resume {
                resume::wait_until_ready(&cluster, n)?;
            }
        }
        if !options.availability && options.devices.is_empty() {
            cluster.evict_after_lease()?;
        }
        let survivor = Survivor::new(&cluster.hosts[SURVIVOR].name, cluster.recorded_pid(SURVIVOR)?)?;
        let mut rng = fastrand::Rng::with_seed(options.seed);
        let short = options.time.is_none();
        let guest = if can_attach() { "attached" } else { "disk" };
        let jobs: &[&str] = if short { &["disk", guest, "churn"] } else { &["disk", guest, guest, "churn", "churn"] };
        let start = |(id, kind): (usize, &&str)| WorkerHandle::start(&options.program, kind, id as u64 + 1, rng.u64(..));
        let workers = jobs.iter().enumerate().map(start).collect::<Result<Vec<_>>>()?;
        let now = Instant::now();
        Ok(Self {
            write_protection: None,
            cluster,
            system_disk,
            cables,
            net,
            spare: None,
            workers,
            usable: vec![true; HOSTS],
            may_fail: vec![false; HOSTS],
            is_full: false,
            refused: 0,
            rng,
            watch: Watch::new(),
            survivor,
            defrags: DefragCounts::default(),
            resumes: options.resume.then(Resumes::default),
            faults: BTreeMap::new(),
            checks: 0,
            short,
            begun: now,
            sampled: now,
            reported: now,
        })
    }

    fn run(&mut self, options: &Options) -> Result {
        for worker in 0..self.workers.len() {
            self.send(worker, worker % HOSTS)?;
        }
        self.wait_for_progress("the start")?;
        match options.time {
            None if options.availability => self.each_glitch_once()?,
            None => [Fault::Move, Fault::CutShort, Fault::Target, Fault::Full, Fault::Umount, Fault::KillDuringDefrag, Fault::Power]
                .into_iter()
                .filter(|f| f.is_possible(options))
                .try_for_each(|f| self.inject(f))?,
            Some(time) => self.random(time, options)?,
        }
        // Each worker verifies its data once more, on another host than before.
        for worker in 0..self.workers.len() {
            let host = self.rng.usize(..HOSTS);
            self.send(worker, host)?;
        }
        self.wait_for_progress("the last move")?;
        self.check_lanes()?;
        self.pause_workers()?;
        self.survivor.sample()?;
        self.unmount(0..HOSTS)?;
        self.cluster.fsck()?;
        if let Some(disk) = self.system_disk.take() {
            disk.discard();
        }
        self.checks += 1;
        Ok(())
    }

    fn random(&mut self, time: Duration, options: &Options) -> Result {
        let mut checked = Instant::now();
        while self.begun.elapsed() < time {
            let calm = Duration::from_millis(self.rng.u64(..1000 + options.calm.as_millis() as u64));
            self.run_for(calm)?;
            self.check_lanes()?;
            if checked.elapsed() > options.check_every {
                self.check_volume()?;
                checked = Instant::now();
            }
            if options.availability {
                self.random_glitch()?;
            } else {
                let fault = Fault::draw(&mut self.rng, options);
                self.inject(fault)?;
            }
        }
        Ok(())
    }

    /// Checks that no FUSE thread has waited for the disk or for another host. All hosts must be healthy.
    fn check_lanes(&self) -> Result {
        for n in 0..self.cluster.hosts.len() {
            let waits = self.cluster.ask_status(n)?.fields.counters.and_then(|counters| Some(counters.files?.lane_waits));
            ensure!(waits == Some(0), "a FUSE thread of {} had to wait: lane_waits is {waits:?}", self.cluster.hosts[n].name);
        }
        Ok(())
    }

    fn say(&self, text: &str) {
        println!("{:>7.1} s  {text}", self.begun.elapsed().as_secs_f64());
    }

    fn send(&mut self, worker: usize, host: usize) -> Result {
        let dir = self.cluster.hosts[host].dir.clone();
        self.workers[worker].move_to(host, &dir)
    }

    /// Reads the output of all workers, moves workers away from failed hosts, and samples the daemons.
    fn poll_workers(&mut self) -> Result {
        for worker in 0..self.workers.len() {
            self.workers[worker].read_output()?;
            let WorkerState::Lost(host, why) = self.workers[worker].state.clone() else { continue };
            let from = self.workers[worker].from;
            let excused = self.may_fail[host] || from.is_some_and(|n| self.may_fail[n]);
            ensure!(excused, "{} got an error on {}, which was healthy: {why}", self.workers[worker].name, self.cluster.hosts[host].name);
            let good: Vec<usize> = (0..HOSTS).filter(|n| self.usable[*n]).collect();
            let next = good[self.rng.usize(..good.len())];
            self.workers[worker].from = None;
            self.send(worker, next)?;
        }
        let refused = self.sum(|p| p.tally.refused);
        ensure!(self.is_full || refused == self.refused, "a name was refused although the storage has space");
        self.refused = refused;
        if self.sampled.elapsed() > Duration::from_secs(if self.short { 1 } else { 5 }) {
            self.sampled = Instant::now();
            self.sample();
            self.survivor.sample()?;
        }
        if self.reported.elapsed() > Duration::from_mins(1) {
            self.reported = Instant::now();
            let (ops, gib) = (self.sum(|p| p.tally.ops), self.sum(|p| p.tally.verified) >> 30);
            let faults: u64 = self.faults.values().sum();
            self.say(&format!("{ops} operations, {gib} GiB verified, {faults} faults, largest daemon {} MiB", self.watch.peak_mib()));
        }
        Ok(())
    }

    fn sum(&self, what: impl Fn(&WorkerHandle) -> u64) -> u64 {
        self.workers.iter().map(what).sum()
    }

    fn sample(&mut self) {
        for n in (0..HOSTS).filter(|n| self.usable[*n]) {
            if let Ok(pid) = self.cluster.recorded_pid(n)
                && let Some(cache_bytes) = watch::cache_bytes(&self.cluster.hosts[n].dir)
            {
                self.watch.sample(&self.cluster.hosts[n].name, pid, cache_bytes);
            }
        }
        if let Some(server) = &self.cluster.server {
            self.watch.sample("target", server.pid(), 0);
        }
    }

    fn run_for(&mut self, time: Duration) -> Result {
        let begun = Instant::now();
        while begun.elapsed() < time {
            self.poll_workers()?;
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }

    fn wait_for(&mut self, what: &str, limit: Duration, done: impl Fn(&Self) -> bool) -> Result {
        let begun = Instant::now();
        loop {
            self.poll_workers()?;
            if done(self) {
                return Ok(());
            }
            if begun.elapsed() > limit {
                self.keep_status();
                let places = self.workers.iter().map(WorkerHandle::describe).collect::<Vec<_>>().join("; ");
                bail!("{what}: not within {} s; {places}", limit.as_secs());
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Saves the status of all hosts beside their logs, because a wait has exceeded its limit.
    fn keep_status(&self) {
        for n in 0..HOSTS {
            let status = self.cluster.ask_status(n).map_or_else(|e| format!("{e:#}"), |s| format!("{:#}", s.json));
            let _ = std::fs::write(self.cluster.dir.join(format!("status-{n}.json")), status);
        }
    }

    fn report(&self, options: &Options, why: Option<&str>) -> Value {
        let traffic = Traffic { bytes: self.sum(|p| p.tally.traffic.bytes), direct: self.sum(|p| p.tally.traffic.direct) };
        json!({
            "seed": options.seed,
            "hours": (self.begun.elapsed().as_secs_f64() / 36.0).round() / 100.0,
            "verdict": why.unwrap_or("held"),
            "operations": self.sum(|p| p.tally.ops),
            "verified_bytes": self.sum(|p| p.tally.verified),
            "snapshots": self.sum(|p| p.tally.snapshots),
            "defrags": { "completed": self.defrags.completed, "interrupted": self.defrags.interrupted },
            "resumes": self.resumes.as_ref().map(|resumes| json!({ "crash": resumes.after_crash, "eviction": resumes.after_eviction })),
            "attached_bytes": traffic.bytes,
            "attached_percent_past_luna": traffic.direct_percent(),
            "refused_names": self.refused,
            "arrivals": self.sum(|p| p.arrivals),
            "faults": self.faults,
            "fsck_runs": self.checks,
            "memory": self.survivor.report(),
            "daemons": self.watch.report(),
        })
    }
}

/// Makes `log` a pipe. It is read every two minutes, so most of the time it is full, and its writer waits. What was read is kept
/// beside it.
fn read_seldom(log: &Path) -> Result {
    tool("mkfifo", &[&log.display().to_string()])?;
    // also open for writing, so that neither side waits for the other one
    let mut pipe = File::options().read(true).write(true).open(log)?;
    let mut copy = File::create(log.with_extension("copy.log"))?;
    std::thread::spawn(move || {
        let mut room = vec![0; 1 << 20];
        while let Ok(length) = pipe.read(&mut room) {
            // One of the faults fills this file system.
            let _ = copy.write_all(&room[..length]);
            std::thread::sleep(Duration::from_mins(2));
        }
    });
    Ok(())
}

/// Path of this program.
pub fn this_program() -> Result<PathBuf> {
    std::env::current_exe().context("where this program is")
}
