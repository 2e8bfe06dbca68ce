//! Two sites, each a cluster with its own volume, and the checks of a command's result that all replication tests share.

use anyhow::{Context, ensure};
use luna_tests::{Cluster, Output, Result, Setup, luna_bin, run};
use rustix::process::Signal;
use serde_json::Value;
use std::{fs, path::Path, time::Duration};

pub(super) const KIB: usize = 1 << 10;
pub(super) const MIB: usize = 1 << 20;
pub(super) const BLOCK: usize = 4 * KIB;
/// More than the frames of a round without any data take on the link.
pub(super) const MAX_OVERHEAD_BYTES: usize = 8 * KIB;
/// How long a test waits for something that must happen.
pub(super) const PATIENCE: Duration = Duration::from_mins(2);

/// The exit status of a failure that a retry may cure.
pub(super) const FAILED: i32 = 1;
pub(super) const USAGE: i32 = 2;
/// The exit status that asks for an administrator's decision.
pub(super) const NEEDS_DECISION: i32 = 3;

/// The site that sends first, and the other one. Both are indexes.
pub(super) const A: usize = 0;
pub(super) const B: usize = 1;

pub(super) fn other(site: usize) -> usize {
    1 - site
}

/// Small volumes with `hosts` hosts each.
pub(super) fn setup(hosts: usize) -> Setup {
    Setup { hosts, bytes: 1 << 30, slots: 4, options: "noautodefrag", ..Setup::default() }
}

pub(super) struct Sites {
    pub(super) clusters: [Cluster; 2],
}

impl Sites {
    pub(super) fn new(name: &str, hosts: usize) -> Result<Self> {
        Self::with(name, [setup(hosts), setup(hosts)])
    }

    pub(super) fn with(name: &str, [first, second]: [Setup; 2]) -> Result<Self> {
        Ok(Self { clusters: [Cluster::with(&format!("{name}-a"), first)?, Cluster::with(&format!("{name}-b"), second)?] })
    }

    /// Runs one of several cases that share the sites, because creating two volumes takes more CPU time than most cases do.
    pub(super) fn run<Case: FnOnce(&Self) -> Result>(&self, case: Case) -> Result {
        case(self).context(std::any::type_name::<Case>())
    }

    /// A directory for scratch files, on no Luna volume.
    pub(super) fn scratch(&self) -> &Path {
        &self.clusters[A].dir
    }

    /// Kills the daemon of a host, and leaves its dead mount in place.
    pub(super) fn kill_daemon(&self, site: usize, host: usize) -> Result {
        self.clusters[site].signal(host, Signal::KILL)
    }

    /// Unmounts both volumes, and checks them with `luna fsck`.
    pub(super) fn finish(self) -> Result {
        self.clusters.into_iter().try_for_each(Cluster::finish)
    }
}

pub(super) fn text(path: impl AsRef<Path>) -> String {
    path.as_ref().display().to_string()
}

pub(super) fn luna<S: AsRef<std::ffi::OsStr>>(args: &[S]) -> Result<Output> {
    run(&text(luna_bin()), args)
}

/// The shell command for `--via` that starts a receiver.
pub(super) fn receiver(options: &str) -> String {
    format!("'{}' receive {options}", luna_bin().display())
}

/// The JSON on the last line of a command's output.
pub(super) fn last_json(output: &Output) -> Result<Value> {
    serde_json::from_str(output.out.lines().last().unwrap_or_default()).with_context(|| format!("no JSON in {output:?}"))
}

pub(super) fn number(value: &Value) -> Result<usize> {
    Ok(value.as_u64().with_context(|| format!("{value} is not a number"))? as usize)
}

pub(super) fn string(value: &Value) -> Result<String> {
    Ok(value.as_str().with_context(|| format!("{value} is not a string"))?.to_owned())
}

/// Checks that a command has exited with `code`, and has named the `reason`.
pub(super) fn expect_exit(output: &Output, code: i32, reason: &str) -> Result {
    let has_reason = output.err.contains(reason) || output.out.contains(reason);
    ensure!(output.code == code && has_reason && !output.err.contains("panicked"), "expected status {code} and '{reason}': {output:?}");
    Ok(())
}

/// The sorted names in a directory. A missing directory has none.
pub(super) fn names_in(dir: &Path) -> Result<Vec<String>> {
    if !fs::exists(dir)? {
        return Ok(Vec::new());
    }
    let mut names = fs::read_dir(dir)?.map(|entry| Ok(text(entry?.file_name()))).collect::<Result<Vec<_>>>()?;
    names.sort();
    Ok(names)
}

/// The seed of the random tests: `LUNA_SEED`, or 1.
pub(super) fn seed() -> u64 {
    std::env::var("LUNA_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(1)
}
