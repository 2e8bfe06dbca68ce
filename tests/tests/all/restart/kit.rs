//! What the tests of restarts share.

use anyhow::{Context, ensure};
use luna_tests::io::{Aligned, direct, expect};
use luna_tests::posix::{Mode, file_lock};
use luna_tests::{Cluster, Output, Result, Setup, luna_bin, run_long, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::Duration;

pub(crate) const LIMIT: Duration = Duration::from_secs(90);
pub(crate) const ROLLED_BACK: &str = "has resumed and VMs keep running";

pub(crate) fn two_hosts() -> Setup {
    Setup { hosts: 2, bytes: 2 << 30, ..Setup::default() }
}

/// A starved host misses heartbeats, and a restart is then rightly refused.
fn restart_when_healthy(dir: &Path, program: &Path) -> Result<Output> {
    let mut output = try_restart(dir, program)?;
    for _ in 0..20 {
        if ["has failed or does not respond", "the LUN is unreachable or full", "still starting"]
            .iter()
            .any(|cause| output.err.contains(cause))
        {
            std::thread::sleep(Duration::from_secs(1));
            output = try_restart(dir, program)?;
        }
    }
    Ok(output)
}

pub(crate) fn try_restart(dir: &Path, program: &Path) -> Result<Output> {
    run_long(&luna_bin().to_string_lossy(), &[Path::new("restart"), dir, Path::new("--json"), Path::new("--program"), program])
}

pub(crate) fn restart_with(cluster: &Cluster, program: &Path) -> Result<Output> {
    restart_when_healthy(&cluster.hosts[0].dir, program)
}

/// Returns the pause in milliseconds.
pub(crate) fn restart(cluster: &Cluster, host: usize) -> Result<u64> {
    let output = restart_when_healthy(&cluster.hosts[host].dir, &luna_bin())?.ok("restart")?;
    let reply: serde_json::Value = serde_json::from_str(&output.out)?;
    ensure!(reply["pid"] != cluster.recorded_pid(host).unwrap_or(0), "{reply}");
    reply["pause_ms"].as_u64().context("no pause")
}

pub(crate) fn expect_failure(output: &Output, message: &str) -> Result {
    ensure!(output.code == 1 && output.err.contains(message), "expected '{message}', got {}: {}", output.code, output.err);
    Ok(())
}

pub(crate) fn signal(pid: i32, signal: Signal) -> Result {
    Ok(kill_process(Pid::from_raw(pid).context("no process")?, signal)?)
}

pub(crate) fn script(cluster: &Cluster, name: &str, body: &str) -> Result<PathBuf> {
    let path = cluster.dir.join(name);
    fs::write(&path, format!("#!/bin/sh\nluna='{}'\ncd '{}'\n{body}\n", luna_bin().display(), cluster.dir.display()))?;
    fs::set_permissions(&path, Permissions::from_mode(0o755))?;
    Ok(path)
}

/// A new version that passes the check, and then runs these shell commands instead of the daemon.
pub(crate) fn successor(cluster: &Cluster, body: &str) -> Result<PathBuf> {
    script(cluster, "successor", &format!("[ \"$1\" != restart-check ] || exec \"$luna\" \"$@\"\n{body}"))
}

/// A restart of host 0 whose old daemon has exited, and whose new one has not started.
pub(crate) struct HeldRestart {
    gate: PathBuf,
    command: JoinHandle<Result<Output>>,
}

impl HeldRestart {
    pub(crate) fn begin(cluster: &Cluster) -> Result<Self> {
        let body = r#": >held; while [ -e held ]; do printf '["Progress",[]]' >&0 || exit; sleep 0.05; done; exec "$luna" "$@""#;
        let program = successor(cluster, body)?;
        let dir = cluster.hosts[0].dir.clone();
        let command = std::thread::spawn(move || restart_when_healthy(&dir, &program));
        let gate = cluster.dir.join("held");
        wait_until("the old daemon has exited", LIMIT, || gate.exists())?;
        Ok(Self { gate, command })
    }

    pub(crate) fn release(&self) {
        let _ = fs::remove_file(&self.gate);
    }

    pub(crate) fn finish(self) -> Result<Output> {
        self.release();
        self.command.join().expect("no panic")
    }
}

/// An image that an application on host 0 has locked and written, but not synced.
///
/// Starting a process would close a copy of its descriptor, which waits for the daemon. So tests start none during a [`HeldRestart`].
pub(crate) struct Image {
    pub(crate) file: File,
    blocks: u64,
}

impl Image {
    pub(crate) fn create(cluster: &Cluster) -> Result<Self> {
        let mut image = Self { file: direct(&cluster.path(0, "image"))?, blocks: 0 };
        image.file.set_len(64 << 20)?;
        ensure!(file_lock(&image.file, Mode::Exclusive, (100, 1))?);
        image.check_data()?;
        Ok(image)
    }

    /// Writes one more block, and verifies all of them.
    pub(crate) fn check_data(&mut self) -> Result {
        self.file.write_all_at(Aligned::pattern(4096, self.blocks).bytes(), self.blocks << 16)?;
        self.blocks += 1;
        (0..self.blocks).try_for_each(|block| expect(&self.file, block << 16, 4096, block, "the image"))
    }

    pub(crate) fn check(&mut self, cluster: &Cluster) -> Result {
        ensure!(!rival_gets_lock(&cluster.path(1, "image"))?, "another host has got the lock");
        self.check_data()
    }
}

pub(crate) fn rival_gets_lock(image: &Path) -> Result<bool> {
    Ok(file_lock(&direct(image)?, Mode::Exclusive, (100, 1))?)
}

pub(crate) fn log_of(cluster: &Cluster, host: usize) -> String {
    fs::read_to_string(cluster.dir.join(format!("{}.log", cluster.hosts[host].name))).unwrap_or_default()
}
