//! The faults of the soak test: their frequency, and how each one is started and ended.
//!
//! | fault | may programs see errors? |
//! |---|---|
//! | a worker moves to another host | no |
//! | `kill -9` of a host, and a new mount later | on that host |
//! | `luna defrag` of an image in use | no |
//! | the same, and `kill -9` of its host | on that host |
//! | SIGSTOP until the host is evicted, then SIGCONT | on that host |
//! | SIGSTOP for a few seconds | no |
//! | no connection to the target until the host is evicted | on that host |
//! | no connection to the target for a few seconds, or several times in turn | no |
//! | no connection to the other hosts | no |
//! | a host without power: no connection to the others, and its process is gone | on that host |
//! | a host is unmounted, and mounted again later | no |
//! | no space left below the target, and for the logs | new names may be refused |
//! | the target is killed and started again, within the lease or later | no |
//!
//! On given devices, there are only the faults that need no access to the target.
//!
//! Some faults are always there: the network between the hosts loses large packets, and the log of the last host is a pipe that is seldom read.
//!
//! Invariant: after a fault, all hosts are members, and all workers work.

use super::{Conductor, Options, SURVIVOR, pilot::WorkerState};
use crate::{Result, memory::Memory};
use anyhow::ensure;
use rustix::process::Signal;
use std::{
    ops::Range,
    time::{Duration, Instant},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    Move,
    Kill,
    Defrag,
    KillDuringDefrag,
    StopLong,
    StopShort,
    CutLong,
    CutShort,
    Target,
    TargetLong,
    Flap,
    Network,
    Power,
    Umount,
    Full,
}

/// Relative frequency of each fault.
const ODDS: &[(Fault, u32)] = &[
    (Fault::Move, 12),
    (Fault::Kill, 4),
    (Fault::Defrag, 6),
    (Fault::KillDuringDefrag, 3),
    (Fault::StopLong, 2),
    (Fault::StopShort, 3),
    (Fault::CutLong, 2),
    (Fault::CutShort, 3),
    (Fault::Target, 3),
    (Fault::TargetLong, 1),
    (Fault::Flap, 2),
    (Fault::Network, 2),
    (Fault::Power, 2),
    (Fault::Umount, 4),
    (Fault::Full, 3),
];

/// Time limit for an eviction, which may wait for the failover time.
const EVICTION: Duration = Duration::from_mins(2);
/// Time limit until all workers make progress.
const PROGRESS_LIMIT: Duration = Duration::from_secs(90);

impl Fault {
    pub(super) fn is_possible(self, options: &Options) -> bool {
        options.devices.is_empty()
            || !matches!(self, Self::CutLong | Self::CutShort | Self::Target | Self::TargetLong | Self::Flap | Self::Full)
    }

    pub(super) fn draw(rng: &mut fastrand::Rng, options: &Options) -> Self {
        let possible = || ODDS.iter().filter(|o| o.0.is_possible(options));
        let mut n = rng.u32(..possible().map(|o| o.1).sum::<u32>());
        for (fault, odds) in possible() {
            if n < *odds {
                return *fault;
            }
            n -= odds;
        }
        Self::Move
    }
}

fn seconds(rng: &mut fastrand::Rng, from: u64, to: u64) -> Duration {
    Duration::from_millis(rng.u64(from * 1000..to * 1000))
}

impl Conductor {
    /// Injects `fault` on a random host, ends it, and waits until work continues.
    pub(super) fn inject(&mut self, fault: Fault) -> Result {
        let ends_daemon =
            matches!(fault, Fault::Kill | Fault::KillDuringDefrag | Fault::StopLong | Fault::CutLong | Fault::Power | Fault::Umount);
        let first_host = if ends_daemon { SURVIVOR + 1 } else { 0 };
        let host = self.rng.usize(first_host..self.cluster.hosts.len());
        self.say(&format!("{fault:?} {}", self.cluster.hosts[host].name));
        *self.faults.entry(format!("{fault:?}")).or_insert(0) += 1;
        match fault {
            Fault::Move => self.migrate()?,
            Fault::Kill => self.crash(host)?,
            Fault::Defrag => self.defragment(host)?,
            Fault::KillDuringDefrag => self.kill_during_defrag(host)?,
            Fault::StopLong => self.evict(host, Cause::Stopped)?,
            Fault::CutLong => self.evict(host, Cause::Cut)?,
            Fault::StopShort => {
                self.cluster.signal(host, Signal::STOP)?;
                let waited = seconds(&mut self.rng, 0, 4).max(Duration::from_millis(50));
                let passed = self.run_for(waited);
                self.cluster.signal(host, Signal::CONT)?;
                passed?;
            }
            Fault::CutShort => {
                self.cables[host].cut();
                let waited = seconds(&mut self.rng, 0, 4);
                let passed = self.run_for(waited);
                self.cables[host].heal();
                passed?;
            }
            Fault::Target => self.target(0, 4)?,
            Fault::TargetLong => self.target(9, 20)?,
            Fault::Flap => {
                for _ in 0..self.rng.u32(3..12) {
                    let (away, back) = (seconds(&mut self.rng, 0, 1), seconds(&mut self.rng, 0, 1));
                    self.cables[host].cut();
                    let passed = self.run_for(away);
                    self.cables[host].heal();
                    passed.and_then(|()| self.run_for(back))?;
                }
            }
            Fault::Network => {
                let time = seconds(&mut self.rng, 0, 30);
                self.net.cut(host)?;
                let passed = self.run_for(time);
                self.net.heal(host)?;
                passed?;
            }
            Fault::Power => {
                // the network first: otherwise the kernel tells the others that the process has ended
                self.net.cut(host)?;
                let killed = self.kill(host);
                self.net.heal(host)?;
                killed?;
            }
            Fault::Umount => self.leave(host)?,
            Fault::Full => self.full()?,
        }
        self.wait_for_progress(&format!("{fault:?}"))
    }

    /// Waits until every worker has made progress and every host is a member.
    pub(super) fn wait_for_progress(&mut self, after: &str) -> Result {
        let before: Vec<u64> = self.workers.iter().map(|p| p.tally.ops).collect();
        self.wait_for(&format!("work continues after {after}"), PROGRESS_LIMIT, |s| {
            s.workers.iter().zip(&before).all(|(p, before)| matches!(p.state, WorkerState::At(_)) && p.tally.ops > *before)
        })?;
        let all = self.cluster.hosts.len();
        self.wait_for(&format!("all are members after {after}"), PROGRESS_LIMIT, |s| s.cluster.members(0) == Some(all))
    }

    pub(super) fn migrate(&mut self) -> Result {
        let worker = self.rng.usize(..self.workers.len());
        let host = self.rng.usize(..self.cluster.hosts.len());
        self.send(worker, host)
    }

    pub(super) fn kill(&mut self, host: usize) -> Result {
        self.usable[host] = false;
        self.may_fail[host] = true;
        self.kill_supervisor(host)?;
        self.cluster.signal(host, Signal::KILL)?;
        self.cluster.remove_mount(host)?;
        self.wait_until_unused(host)?;
        let away = seconds(&mut self.rng, 0, if self.short { 1 } else { 20 });
        self.run_for(away)?;
        self.mount(host)
    }

    /// Moves the workers of `host` to other hosts.
    pub(super) fn evacuate(&mut self, host: usize) -> Result {
        let others: Vec<usize> = (0..self.cluster.hosts.len()).filter(|n| *n != host).collect();
        for worker in 0..self.workers.len() {
            if self.workers[worker].uses(host) {
                let next = others[self.rng.usize(..others.len())];
                self.send(worker, next)?;
            }
        }
        self.wait_until_unused(host)
    }

    /// Unmounts a host while the others work, and mounts it again.
    fn leave(&mut self, host: usize) -> Result {
        self.usable[host] = false;
        self.evacuate(host)?;
        self.cluster.umount(host)?;
        let away = seconds(&mut self.rng, 0, if self.short { 1 } else { 10 });
        self.run_for(away)?;
        self.mount(host)
    }

    /// Nothing can be stored below the target that needs new space. Data waits for it, and only new names are refused.
    fn full(&mut self) -> Result {
        let disk = |s: &Self| s.cluster.disk.as_ref().map_or(Ok(()), Memory::empty);
        self.cluster.disk.as_ref().map_or(Ok(()), Memory::fill)?;
        self.is_full = true;
        let time = seconds(&mut self.rng, 1, if self.short { 3 } else { 40 });
        let passed = self.run_for(time);
        disk(self)?;
        passed?;
        self.wait_for_progress("the storage has space again")?;
        // what was refused until now is reported once in a second
        self.run_for(Duration::from_secs(2))?;
        self.is_full = false;
        Ok(())
    }

    /// Waits until no worker uses `host`, which returns errors.
    fn wait_until_unused(&mut self, host: usize) -> Result {
        self.wait_for("its workers move to other hosts", EVICTION, |s| !s.workers.iter().any(|p| p.uses(host)))
    }

    fn evict(&mut self, host: usize, cause: Cause) -> Result {
        let before_ms = self.last_resume_ms(host);
        self.usable[host] = false;
        self.may_fail[host] = true;
        match cause {
            Cause::Stopped => self.cluster.signal(host, Signal::STOP)?,
            Cause::Cut => self.cables[host].cut(),
        }
        let left = self.cluster.hosts.len() - 1;
        let evicted = self.wait_for("the host is evicted", EVICTION, |s| s.cluster.members(0) == Some(left));
        let more = seconds(&mut self.rng, 0, 5);
        let passed = evicted.and_then(|()| self.run_for(more));
        match cause {
            Cause::Stopped => self.cluster.signal(host, Signal::CONT)?,
            Cause::Cut => self.cables[host].heal(),
        }
        passed?;
        self.wait_for("the host knows that it was evicted", EVICTION, |s| {
            s.cluster.is_in(host, "withdrawn") || s.has_resumed_since(host, before_ms)
        })?;
        if self.has_resumed_since(host, before_ms)
            && let Some(resumes) = &mut self.resumes
        {
            resumes.after_eviction += 1;
            return self.continue_after_resume(host);
        }
        self.wait_until_unused(host)?;
        self.cluster.umount(host)?;
        self.mount(host)
    }

    /// Kills the target and starts it again after a random time. Programs must not see an error.
    fn target(&mut self, from_s: u64, to_s: u64) -> Result {
        self.cluster.server = None;
        let away = seconds(&mut self.rng, from_s, to_s);
        let passed = self.run_for(away);
        self.cluster.start_server()?;
        passed
    }

    pub(super) fn mount(&mut self, host: usize) -> Result {
        self.cluster.mount(host)?;
        self.note_new_mount(host)?;
        self.usable[host] = true;
        self.may_fail[host] = false;
        Ok(())
    }

    /// Stops all workers, unmounts all hosts but the survivor, runs `fsck -n`, which must find nothing, and starts everything again.
    pub(super) fn check_volume(&mut self) -> Result {
        // A paused worker leaves its image attached, and only an unmount would detach it.
        self.evacuate(SURVIVOR)?;
        self.pause_workers()?;
        let others = SURVIVOR + 1..self.cluster.hosts.len();
        self.unmount(others.clone())?;
        self.cluster.fsck()?;
        self.checks += 1;
        self.say("fsck -n found nothing");
        others.into_iter().try_for_each(|n| self.mount(n))?;
        for worker in 0..self.workers.len() {
            let host = self.rng.usize(..self.cluster.hosts.len());
            self.send(worker, host)?;
        }
        self.wait_for_progress("a check")
    }

    /// Makes all workers sync and close their files.
    pub(super) fn pause_workers(&mut self) -> Result {
        for p in &mut self.workers {
            p.pause()?;
        }
        self.wait_for("all stop", PROGRESS_LIMIT, |s| s.workers.iter().all(|p| p.state == WorkerState::Paused))
    }

    pub(super) fn unmount(&self, hosts: Range<usize>) -> Result {
        // Other programs of this machine may look at the mount points and keep them busy for a moment.
        let begun = Instant::now();
        while let Err(e) = hosts.clone().filter(|n| self.cluster.is_mounted(*n)).try_for_each(|n| self.cluster.umount(n)) {
            ensure!(begun.elapsed() < EVICTION, "{e:#}");
            std::thread::sleep(Duration::from_millis(500));
        }
        ensure!(hosts.into_iter().all(|n| !self.cluster.is_mounted(n)), "a host is still mounted");
        Ok(())
    }
}

/// How a host is evicted.
#[derive(Clone, Copy)]
enum Cause {
    Stopped,
    Cut,
}
