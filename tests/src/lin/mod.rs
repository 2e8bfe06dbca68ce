//! Linearizability test: concurrent programs on several mounts, with a log of all calls and returns.
//!
//! Worker processes ([`work`]) perform random operations on a few objects (`objects`), through two or more mounts of one volume. The
//! results are checked exactly (`judge`): there must be one order of all operations that fits their times and explains every result. If
//! there is none, the few operations that prove it are printed. The checking algorithms have no side effects: [`register`],
//! [`sequence`], [`search`].
//!
//! Hosts may fail during a run (`faults`). An operation without a result stays open: it may take effect at any later time, or never.
//!
//! Invariant: a run ends, whatever the file system does. This process uses the mounts only with a time limit, and an operation that
//! takes too long ends the run: the stacks of all threads are printed, then the FUSE connections are aborted (`stall`).

mod crew;
mod disk;
mod faults;
mod judge;
mod log;
mod objects;
pub mod register;
pub mod search;
pub mod sequence;
mod stall;
mod worker;

pub use objects::{KINDS, Kind};
pub use worker::work;

use crate::{
    Cluster, Result, Setup,
    attached::{Traffic, can_attach},
    proxy::Proxy,
};
use anyhow::{Context, ensure};
use crew::Workers;
use disk::Disk;
use log::{Event, now_ns};
use objects::{DISK, Judge};
use stall::Mounts;
use std::{
    fs,
    path::PathBuf,
    process::Command,
    time::{Duration, Instant},
};

/// Settings of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The program for the workers. It must call [`work`] with the arguments after `worker`.
    pub program: PathBuf,
    /// Source of all random choices.
    pub seed: u64,
    /// Duration of the work.
    pub time: Duration,
    /// Number of mounts.
    pub hosts: usize,
    /// Number of processes per host.
    pub processes: usize,
    /// Number of threads per process.
    pub threads: usize,
    /// Names from [`KINDS`], separated by commas.
    pub loads: String,
    /// Number of objects of each kind.
    pub files: usize,
    /// Whether programs use one object for a while, and close it now and then.
    pub bursts: bool,
    /// An operation that takes longer counts as hung.
    pub stall: Duration,
    /// Whether hosts are killed, stopped and disconnected during the run.
    pub faults: bool,
    /// See [`Setup::devices`]. Only on a LUN with reservations do requests of attached disks go past Luna.
    pub devices: Vec<String>,
}

impl Options {
    /// Draws small settings from `seed`. With few objects, programs conflict often.
    pub fn drawn(program: PathBuf, seed: u64) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let loads = rng.choose_multiple(Kind::usable(), rng.clone().usize(1..4)).iter().map(|k| k.name).collect::<Vec<_>>().join(",");
        let hosts = rng.usize(2..4);
        Self {
            program,
            seed,
            time: Duration::from_secs(5),
            hosts,
            processes: rng.usize(1..=6 / hosts),
            threads: rng.usize(1..3),
            loads,
            files: rng.usize(1..4),
            bursts: rng.bool(),
            stall: Duration::from_secs(15),
            faults: false,
            devices: Vec::new(),
        }
    }
}

/// Result of a run.
#[derive(Debug, Default)]
pub struct Report {
    /// Number of operations that returned.
    pub operations: usize,
    /// What went through attached disks.
    pub traffic: Traffic,
    /// Number of snapshots of images.
    pub snapshots: usize,
    /// How often `luna defrag` ran.
    pub defrags: usize,
    /// The errors, each with its proof.
    pub wrong: Vec<String>,
}

/// Maximum number of system call errors in a report.
const SHOWN: usize = 5;
/// Time limit for an unmount and similar steps.
const UNMOUNT: Duration = Duration::from_mins(1);
/// Length of a round. Each round has new objects, so the histories fit into memory.
const ROUND: Duration = Duration::from_mins(1);

/// Runs the workers, and checks the results.
pub fn run(options: &Options) -> Result<Report> {
    ensure!(options.hosts * options.processes * options.threads <= 15, "at most 15 threads in all");
    ensure!(options.devices.is_empty() || options.devices.len() >= options.hosts, "each host needs a device");
    ensure!(options.loads.split(',').all(|name| name != DISK) || can_attach(), "the load '{DISK}' needs device-mapper and loop devices");
    let mut run = Run::new(options)?;
    let (mut left, mut round) = (options.time, 0);
    while !left.is_zero() && run.report.wrong.is_empty() {
        let time = left.min(ROUND);
        let worked = run.round(round, time);
        if let Err(e) = worked {
            let stacks = run.mounts.stacks(&run.workers.pids());
            run.report.wrong.push(format!("{e:#}\n{stacks}"));
            // Hung processes must not survive this one.
            run.mounts.abort();
            return Ok(run.report);
        }
        (left, round) = (left - time, round + 1);
    }
    let Run { cluster, mounts, mut report, .. } = run;
    let ended = if report.wrong.is_empty() {
        mounts.during("the end", UNMOUNT, || cluster.finish())
    } else {
        mounts.during("unmounting", UNMOUNT, || cluster.umount_all())
    };
    report.wrong.extend(ended.err().map(|e| format!("{e:#}")));
    Ok(report)
}

struct Run<'a> {
    options: &'a Options,
    // Dropped before the cluster, which waits for the end of the workers.
    workers: Workers,
    cluster: Cluster,
    /// The connections between hosts and target, if faults are enabled.
    cables: Vec<Proxy>,
    mounts: Mounts,
    rng: fastrand::Rng,
    begun: Instant,
    /// End of the last fault. An operation that waited for it has not hung.
    calm_since: u64,
    /// The directory of this round, and its end.
    dir: String,
    end_ns: u64,
    disk: Disk,
    report: Report,
}

impl<'a> Run<'a> {
    fn new(options: &'a Options) -> Result<Self> {
        let time_limit = options.time + options.stall * 2 + UNMOUNT * 5;
        let mut cluster = Cluster::with(
            "lin",
            Setup { hosts: 0, has_tiny_cache: true, time_limit, devices: options.devices.clone(), ..Setup::default() },
        )?;
        let mut cables = Vec::new();
        for n in 0..options.hosts {
            cluster.add_host()?;
            if options.faults && options.devices.is_empty() {
                cables.push(cluster.own_cable(n)?);
            }
            cluster.mount(n)?;
        }
        let mounts = Mounts::of(&cluster)?;
        let (rng, begun) = (fastrand::Rng::with_seed(options.seed), Instant::now());
        let (workers, disk, report) = (Workers::default(), Disk::default(), Report::default());
        Ok(Self { options, workers, cluster, cables, mounts, rng, begun, calm_since: 0, dir: String::new(), end_ns: 0, disk, report })
    }

    /// Creates new objects, lets the workers use them for `time`, and checks the results.
    fn round(&mut self, round: u64, time: Duration) -> Result {
        self.dir = format!("seed-{}-round-{round}", self.options.seed);
        let options = self.options;
        let dir = self.cluster.path(0, &self.dir).display().to_string();
        self.mounts.during("making the objects", UNMOUNT, || {
            let files = options.files.to_string();
            let status = Command::new(&options.program).args(["worker", "prepare", &options.loads, &files, &dir]).status()?;
            ensure!(status.success(), "making the objects failed");
            Ok(())
        })?;
        self.end_ns = now_ns() + time.as_nanos() as u64;
        (0..options.hosts).try_for_each(|n| self.start_workers(n))?;
        let worked = self.work().and_then(|()| self.detach_all()).and_then(|()| self.contents());
        // Also if an operation hung: the results until then may show the reason.
        let (mut events, errors) = self.workers.collect();
        events.append(&mut self.disk.reads);
        self.report.operations += events.iter().filter(|e| e.ret != register::OPEN).count();
        self.report.wrong.extend(errors.into_iter().take(SHOWN));
        self.verdicts(&events, worked.as_ref().ok())?;
        worked?;
        if self.report.wrong.is_empty() {
            self.workers = Workers::default();
        }
        Ok(())
    }

    /// Starts the workers of host `n`.
    fn start_workers(&mut self, n: usize) -> Result {
        let device = self.attach(n)?;
        self.workers.start(self.options, (n, &self.cluster.hosts[n], device.as_deref()), &self.dir, &self.cluster.dir, self.end_ns)
    }

    /// Waits until all workers have ended.
    fn work(&mut self) -> Result {
        while self.options.faults && now_ns() < self.end_ns {
            self.inject_fault()?;
        }
        let end = Duration::from_nanos(self.end_ns.saturating_sub(now_ns())) + self.options.stall;
        let begun = Instant::now();
        while !self.workers.ended(None)? {
            ensure!(begun.elapsed() < end, "a worker has not ended");
            self.snapshot_if_due()?;
            self.poll_logs()?;
        }
        self.poll_logs()
    }

    /// Waits 20 ms and reads the logs.
    fn poll_logs(&mut self) -> Result {
        std::thread::sleep(Duration::from_millis(20));
        self.workers.read(self.options.stall, self.calm_since)
    }

    fn run_for(&mut self, time: Duration) -> Result {
        let begun = Instant::now();
        while begun.elapsed() < time {
            self.poll_logs()?;
        }
        Ok(())
    }

    /// All objects, in the order of their numbers in the logs.
    fn objects(&self) -> Result<Vec<(&'static Kind, usize)>> {
        let kinds = self.options.loads.split(',').map(Kind::named).collect::<Result<Vec<_>>>()?;
        Ok(kinds.into_iter().flat_map(|k| (0..self.options.files).map(move |n| (k, n))).collect())
    }

    /// Final contents of the files that a check needs, by object. They must be equal on all hosts.
    fn contents(&self) -> Result<Vec<Vec<u8>>> {
        let read = |(kind, n): &(&Kind, usize)| -> Result<Vec<u8>> {
            if kind.judge != Judge::Append {
                return Ok(Vec::new());
            }
            let path = |host: &crate::Host| kind.path(&host.path(&self.dir), *n);
            let found = self.cluster.hosts.iter().map(|h| fs::read(path(h))).collect::<std::io::Result<Vec<_>>>()?;
            ensure!(found.iter().all(|f| *f == found[0]), "{}-{n} differs between hosts", kind.name);
            found.into_iter().next().context("no host")
        };
        self.mounts.during("reading back", UNMOUNT, || self.objects()?.iter().map(read).collect())
    }

    /// Checks each object and adds the errors to the report.
    fn verdicts(&mut self, events: &[Event], contents: Option<&Vec<Vec<u8>>>) -> Result {
        for (object, (kind, n)) in self.objects()?.into_iter().enumerate() {
            let history: Vec<&Event> = events.iter().filter(|e| e.object == object).collect();
            let content = contents.map(|c| &c[object][..]);
            if kind.judge == Judge::Append && content.is_none() {
                continue;
            }
            if let Some(why) = judge::judge(kind.judge, &history, content.unwrap_or_default(), self.options.faults) {
                self.report.wrong.push(format!("object {object}, {}-{n}, {} operations: {why}", kind.name, history.len()));
            }
        }
        Ok(())
    }
}
