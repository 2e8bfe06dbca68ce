//! The faults of a run, and how each one is ended.
//!
//! | fault | may programs see errors? |
//! |---|---|
//! | `kill -9` of a host, then a new mount | on that host |
//! | SIGSTOP, or no connection to the target, until the host is evicted | on that host |
//! | SIGSTOP, or no connection to the target, for less than the lease; restart of the target | no |
//!
//! On given devices, there are only the faults that need no access to the target.
//!
//! Changes that were not durable may be lost with a failed host, and so may everything that its programs saw of them (`crew.rs`).
//! Invariant: after a fault, all hosts are members.

use super::{Run, UNMOUNT};
use crate::Result;
use anyhow::{Context, ensure};
use rustix::process::Signal;
use std::io::ErrorKind;
use std::time::{Duration, Instant};

/// Time limit for an eviction, and for the end of the programs of a failed host.
const EVICTION: Duration = Duration::from_mins(1);
/// The file that a host has locked when it falls silent.
const CONTESTED_FILE: &str = "contested";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Kill,
    StopLong,
    CutLong,
    StopShort,
    CutShort,
    Target,
}

/// Quick faults are listed more often, so they are chosen more often.
const FAULTS: &[Fault] = &[
    Fault::Kill,
    Fault::Kill,
    Fault::Kill,
    Fault::Kill,
    Fault::StopLong,
    Fault::CutLong,
    Fault::StopShort,
    Fault::StopShort,
    Fault::CutShort,
    Fault::CutShort,
    Fault::Target,
    Fault::Target,
];

impl Run<'_> {
    fn random_ms(&mut self, from: u64, to: u64) -> Duration {
        Duration::from_millis(self.rng.u64(from..to))
    }

    /// Waits for a random time, and then injects a fault.
    pub(super) fn inject_fault(&mut self) -> Result {
        let calm = self.random_ms(200, 3000);
        self.run_for(calm)?;
        self.snapshot_if_due()?;
        self.count_traffic();
        let is_possible = |f: &&Fault| self.options.devices.is_empty() || matches!(f, Fault::Kill | Fault::StopLong | Fault::StopShort);
        let fault = *self.rng.choice(FAULTS.iter().filter(is_possible).collect::<Vec<_>>()).context("a fault")?;
        let host = self.rng.usize(..self.cluster.hosts.len());
        println!("{:>7.1} s  {fault:?} {}", self.begun.elapsed().as_secs_f64(), self.cluster.hosts[host].name);
        // Locks of a failed host are blocked until it is fenced and recovered.
        self.calm_since = super::now_ns() + 2 * EVICTION.as_nanos() as u64;
        let short = self.random_ms(50, 4000);
        match fault {
            Fault::Kill => {
                self.workers.mark_failing(host);
                self.cluster.signal(host, Signal::KILL)?;
                self.workers.kill(host);
                self.cluster.remove_mount(host)?;
                self.remount(host)?;
            }
            Fault::StopLong | Fault::CutLong => self.evict(fault, host)?,
            Fault::StopShort => {
                self.cluster.signal(host, Signal::STOP)?;
                let passed = self.run_for(short);
                self.cluster.signal(host, Signal::CONT)?;
                passed?;
            }
            Fault::CutShort => {
                self.cables[host].cut();
                let passed = self.run_for(short);
                self.cables[host].heal();
                passed?;
            }
            Fault::Target => {
                self.cluster.server = None;
                let passed = self.run_for(short);
                self.cluster.start_server()?;
                passed?;
            }
        }
        let all = self.cluster.hosts.len();
        self.wait_for("all hosts are members", EVICTION, |s| s.cluster.members(0) == Some(all))?;
        self.calm_since = super::now_ns();
        Ok(())
    }

    fn wait_for(&mut self, what: &str, limit: Duration, mut done: impl FnMut(&mut Self) -> bool) -> Result {
        let begun = Instant::now();
        while !done(self) {
            ensure!(begun.elapsed() < limit, "{what}: not within {} s", limit.as_secs());
            self.poll_logs()?;
        }
        Ok(())
    }

    /// Stops or disconnects a host until it is evicted. Meanwhile it can neither write its heartbeat nor read about its eviction.
    ///
    /// A host is evicted quickly only if another one waits for its locks. The workers may need none, as with an attached disk or at the
    /// end of a round, so a thread reads a file that the host has just written.
    fn evict(&mut self, fault: Fault, host: usize) -> Result {
        let other = usize::from(host == 0);
        let remaining_hosts = self.cluster.hosts.len() - 1;
        let path_on_host = self.cluster.path(host, CONTESTED_FILE);
        let path_on_other = self.cluster.path(other, CONTESTED_FILE);
        self.mounts.during("writing the contested file", UNMOUNT, || Ok(std::fs::write(path_on_host, "locked")?))?;
        self.workers.mark_failing(host);
        if fault == Fault::StopLong {
            self.cluster.signal(host, Signal::STOP)?
        } else {
            self.cables[host].cut()
        }
        let reader = std::thread::spawn(move || std::fs::read(path_on_other));
        let evicted = self.wait_for("the host is evicted", EVICTION, |s| s.cluster.members(other) == Some(remaining_hosts));
        let more = self.random_ms(0, 3000);
        let passed = evicted.and_then(|()| self.run_for(more));
        if fault == Fault::StopLong {
            self.cluster.signal(host, Signal::CONT)?
        } else {
            self.cables[host].heal()
        }
        passed?;
        self.wait_for("the reader of the contested file goes on", EVICTION, |_| reader.is_finished())?;
        let read = reader.join().ok().context("the reader of the contested file has panicked")?;
        // The file was not durable, so it may be gone.
        if let Some(error) = read.err().filter(|error| error.kind() != ErrorKind::NotFound) {
            return Err(error).context("a healthy host cannot read the contested file");
        }
        self.wait_for("the host knows that it was evicted", EVICTION, |s| s.cluster.is_in(host, "withdrawn"))?;
        self.workers.kill(host);
        self.wait_for("the programs of the evicted host end", EVICTION, |s| s.workers.ended(Some(host)).unwrap_or(true))?;
        self.mounts.during("unmounting an evicted host", UNMOUNT, || self.cluster.umount(host))?;
        self.remount(host)
    }

    /// Mounts `host` again and starts programs on it.
    fn remount(&mut self, host: usize) -> Result {
        // No program may still use the mount of the old daemon.
        self.wait_for("the programs of the failed host end", EVICTION, |s| s.workers.ended(Some(host)).unwrap_or(true))?;
        let away = self.random_ms(0, 3000);
        self.run_for(away)?;
        self.mounts.during("mounting again", UNMOUNT, || self.cluster.mount(host))?;
        self.mounts = super::Mounts::of(&self.cluster)?;
        self.start_workers(host)
    }
}
