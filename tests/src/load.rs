//! Programs that write during a fault, on one host or on all, and a check that no synced change is lost.
//!
//! Invariant: a step counts only after its fsync has returned. So every host must find all steps below [`SyncedSteps::count`] later.

use crate::{Cluster, Result, io::Aligned, net::Net, wait_until};
use anyhow::{Context, anyhow, ensure};
use rustix::process::Signal;
use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::{Duration, Instant},
};

const LEN: usize = 12_288;
/// After every 5th step, the file of that step is removed again, 3 steps later.
const REMOVED: (u64, u64) = (5, 3);

/// Number of steps whose fsync has returned, for one program.
#[derive(Debug, Default)]
pub struct SyncedSteps(AtomicU64);

impl SyncedSteps {
    /// A program that has not started.
    pub const fn new() -> Self {
        Self(AtomicU64::new(0))
    }

    /// Number of steps whose fsync has returned.
    pub fn count(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }

    /// Creates, fills, allocates, renames and removes files in `dir`, one step after the other, with a sync after each. Ends at an
    /// error or when `stop` is true.
    pub fn work(&self, dir: &Path, who: &str, stop: &AtomicBool) {
        // The callers inject faults that make a step fail, and then check the steps before it.
        let _ = self.try_work(dir, who, stop);
    }

    /// Like [`Self::work`], but returns the error, for faults that applications must not notice.
    pub fn try_work(&self, dir: &Path, who: &str, stop: &AtomicBool) -> Result {
        for n in 0.. {
            if stop.load(Ordering::SeqCst) {
                break;
            }
            step(dir, who, n).with_context(|| format!("step {n} of {who}"))?;
            self.0.store(n + 1, Ordering::SeqCst);
        }
        Ok(())
    }

    /// Checks all synced steps, in `dir` on any host. A step without a completed sync may exist or not, but it must be complete.
    pub fn check(&self, dir: &Path, who: &str) -> Result {
        let count = self.count();
        for n in 0..=count {
            let (work, done) = (dir.join(format!("{who}-{n}.tmp")), dir.join(format!("{who}-{n}")));
            let removed = n % REMOVED.0 == 0;
            // The removal belongs to a later step. It may have happened although that step was not synced.
            let may_be_gone = removed && n + REMOVED.1 <= count;
            let must_be_gone = removed && n + REMOVED.1 < count;
            match (done.exists(), work.exists()) {
                (true, true) => anyhow::bail!("{who}-{n} exists under both names"),
                (true, false) if must_be_gone => anyhow::bail!("{who}-{n} was removed, but exists"),
                (true, false) => is_whole(&done, n)?,
                (false, true) => ensure!(n == count, "{who}-{n} was renamed, but has its old name"),
                (false, false) => ensure!(may_be_gone || n == count, "{who}-{n} was synced and is missing; {count} steps were synced"),
            }
        }
        Ok(())
    }
}

fn step(dir: &Path, who: &str, n: u64) -> io::Result<()> {
    let path = |n: u64| -> PathBuf { dir.join(format!("{who}-{n}")) };
    let work = dir.join(format!("{who}-{n}.tmp"));
    let f = File::create(&work)?;
    if n % 4 == 1 {
        rustix::fs::fallocate(&f, rustix::fs::FallocateFlags::KEEP_SIZE, 0, 1 << 20)?;
    }
    f.write_all_at(Aligned::pattern(LEN, n).bytes(), 0)?;
    f.sync_all()?;
    fs::rename(&work, path(n))?;
    if let Some(old) = n.checked_sub(REMOVED.1).filter(|old| old % REMOVED.0 == 0) {
        fs::remove_file(path(old))?;
    }
    File::open(dir)?.sync_all()
}

fn is_whole(path: &Path, n: u64) -> Result {
    let got = fs::read(path).with_context(|| format!("reading {}", path.display()))?;
    ensure!(got == Aligned::pattern(LEN, n).bytes(), "{} has a wrong content: {} bytes", path.display(), got.len());
    Ok(())
}

/// One program on each host. All of them work in the directory `d`.
#[derive(Debug)]
pub struct HostPrograms<'a> {
    cluster: &'a Cluster,
    synced: Vec<SyncedSteps>,
}

impl<'a> HostPrograms<'a> {
    /// Creates the directory. [`Self::during`] starts the programs.
    pub fn new(cluster: &'a Cluster) -> Result<Self> {
        fs::create_dir(cluster.path(0, "d"))?;
        Ok(Self { cluster, synced: cluster.hosts.iter().map(|_| SyncedSteps::new()).collect() })
    }

    /// Runs `fault` while all programs work, then stops them. A program that hangs must have been killed by `fault`.
    pub fn during<T>(&self, fault: impl FnOnce() -> Result<T>) -> Result<T> {
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let rescue = self.cluster.rescue();
            for (host, synced) in self.cluster.hosts.iter().zip(&self.synced) {
                let stop = &stop;
                scope.spawn(move || synced.work(&host.path("d"), &host.name, stop));
            }
            wait_until("all write", Duration::from_secs(30), || self.synced.iter().all(|s| s.count() > 20))?;
            let result = fault()?;
            stop.store(true, Ordering::SeqCst);
            rescue.disarm();
            Ok(result)
        })
    }

    /// Waits until the programs on these hosts have made progress.
    pub fn wait_for_progress(&self, hosts: &[usize], limit: Duration) -> Result {
        let before = self.counts();
        wait_until("the work continues", limit, || hosts.iter().all(|n| self.synced[*n].count() > before[*n] + 10))
    }

    /// Number of synced steps, by host.
    pub fn counts(&self) -> Vec<u64> {
        self.synced.iter().map(SyncedSteps::count).collect()
    }

    /// Checks on host `n` that it has the synced steps of all programs.
    pub fn check_on(&self, n: usize) -> Result {
        let dir = self.cluster.path(n, "d");
        self.cluster.hosts.iter().zip(&self.synced).try_for_each(|(host, synced)| synced.check(&dir, &host.name))
    }

    /// Checks that every host has the synced steps of all programs.
    pub fn check(&self) -> Result {
        (0..self.cluster.hosts.len()).try_for_each(|n| self.check_on(n))
    }
}

/// How long another host waited after a host was killed.
#[derive(Clone, Copy, Debug)]
pub struct Delays {
    /// From the kill until a file in the directory of the failed host was created.
    pub first: Duration,
    /// The longest overwrite of an unrelated file.
    pub longest: Duration,
}

/// Kills host 2 (`kill -9`) while its program `who` works in the directory `d`. Then host 0 creates a file there. Until one second later,
/// host 0 overwrites `unrelated`. With `net`, the host loses this network too, as a machine without power does.
pub fn kill_while_writing(c: &Cluster, net: Option<&Net>, who: &str, synced: &SyncedSteps, unrelated: &File) -> Result<Delays> {
    let (dir, stop) = (c.path(2, "d"), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let rescue = c.rescue();
        scope.spawn(|| synced.work(&dir, who, &stop));
        wait_until("the victim writes", Duration::from_secs(20), || synced.count() > 30)?;
        let longest = scope.spawn(|| longest_pause(unrelated, &stop));
        let begun = Instant::now();
        // the network first: otherwise the kernel tells the others that the process has ended
        net.map_or(Ok(()), |net| net.cut(2))?;
        c.signal(2, Signal::KILL)?;
        fs::write(c.path(0, format!("d/after-{who}")), "x")?;
        let first = begun.elapsed();
        std::thread::sleep(Duration::from_secs(1));
        stop.store(true, Ordering::SeqCst);
        let longest = longest.join().map_err(|_| anyhow!("a thread panicked"))??;
        rescue.disarm();
        Ok(Delays { first, longest })
    })
}

/// Overwrites a block again and again until `stop` is true. Returns the longest time that one write took.
pub fn longest_pause(file: &File, stop: &AtomicBool) -> Result<Duration> {
    let block = Aligned::pattern(4096, 1);
    let mut longest = Duration::ZERO;
    while !stop.load(Ordering::SeqCst) {
        let begun = Instant::now();
        file.write_all_at(block.bytes(), 0)?;
        longest = longest.max(begun.elapsed());
    }
    Ok(longest)
}
