//! Handles mounts that hang: prints the stacks of all threads, then aborts the FUSE connections.
//!
//! A process that waits in the kernel for a FUSE daemon may not end when it is killed, and neither may the daemon. Aborting the
//! connection ends all these waits. Invariant: nothing in this file uses a mount, so it cannot hang itself.

use crate::{Cluster, Result, tool};
use anyhow::{Context, bail};
use std::{
    collections::BTreeMap,
    fmt::Write,
    fs,
    path::{Path, PathBuf},
    sync::mpsc::{RecvTimeoutError, channel},
    time::Duration,
};

const CONNECTIONS: &str = "/sys/fs/fuse/connections";

/// The daemons and FUSE connections of a cluster.
#[derive(Debug)]
pub(super) struct Mounts {
    /// Name and process id.
    daemons: Vec<(String, i32)>,
    connections: Vec<PathBuf>,
}

impl Mounts {
    /// Reads them while all mounts work.
    pub(super) fn of(cluster: &Cluster) -> Result<Self> {
        if fs::read_dir(CONNECTIONS)?.next().is_none() {
            // This directory has an entry for each FUSE mount.
            tool("mount", &["-t", "fusectl", "fusectl", CONNECTIONS])?;
        }
        let table = String::from_utf8_lossy_owned(fs::read("/proc/self/mountinfo")?);
        let mut found = Self { daemons: Vec::new(), connections: Vec::new() };
        for (n, host) in cluster.hosts.iter().enumerate() {
            let dir = host.dir.display().to_string();
            let line = table.lines().map(|l| l.split(' ').collect::<Vec<_>>()).find(|w| w.get(4) == Some(&dir.as_str()));
            let device = line.as_ref().and_then(|w| w[2].split_once(':')).with_context(|| format!("{dir} is not mounted"))?;
            found.connections.push(Path::new(CONNECTIONS).join(device.1));
            found.daemons.push((host.name.clone(), cluster.recorded_pid(n)?));
        }
        Ok(found)
    }

    /// Ends all waits in the mounts. From now on, every call returns an error.
    pub(super) fn abort(&self) {
        for connection in &self.connections {
            // The connection does not exist if the mount has ended.
            let _ = fs::write(connection.join("abort"), "1");
        }
    }

    /// Kernel stacks of all threads of the daemons and of `others`.
    pub(super) fn stacks(&self, others: &[(String, i32)]) -> String {
        let mut out = String::new();
        for (name, pid) in self.daemons.iter().chain(others) {
            let mut alike: BTreeMap<String, Vec<String>> = BTreeMap::new();
            for task in fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten() {
                let read = |file: &str| fs::read_to_string(task.path().join(file)).unwrap_or_default();
                // A line is `[<0>] name+0x1/0x2`, innermost call first. All stacks end with the same system call entry.
                let calls = read("stack").lines().map(|l| l.split([' ', '+']).nth(1).unwrap_or(l).to_owned()).collect::<Vec<_>>();
                let stack = calls.into_iter().take_while(|l| l != "do_syscall_64").collect::<Vec<_>>().join(" < ");
                let stack = if stack.is_empty() { read("wchan") } else { stack };
                alike.entry(stack).or_default().push(read("comm").trim().to_owned());
            }
            let _ = writeln!(out, "{name}, process {pid}:");
            for (stack, threads) in alike {
                let _ = writeln!(out, "  {} x {}: {stack}", threads.len(), threads[0]);
            }
        }
        out
    }

    /// Runs `work`, which may wait for a mount. After `limit`, aborts the connections and returns an error.
    pub(super) fn during<T>(&self, what: &str, limit: Duration, work: impl FnOnce() -> Result<T>) -> Result<T> {
        let (done, wait) = channel::<()>();
        std::thread::scope(|scope| {
            let guard = scope.spawn(move || {
                (wait.recv_timeout(limit) == Err(RecvTimeoutError::Timeout)).then(|| {
                    let stacks = self.stacks(&[]);
                    self.abort();
                    stacks
                })
            });
            let result = work();
            drop(done);
            match guard.join() {
                Ok(None) => result,
                Ok(Some(stacks)) => bail!("{what} hangs: not done after {} s\n{stacks}", limit.as_secs()),
                Err(_) => bail!("{what}: its guard panicked"),
            }
        })
    }
}
