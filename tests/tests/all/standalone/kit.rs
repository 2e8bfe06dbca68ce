//! What the tests of standalone mounts share: array snapshots, read-only devices, and mounts that clean up after themselves.

use anyhow::{Context, ensure};
use luna_tests::{Cluster, Output, Result, Setup, luna_bin, run, tool};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};

/// The LUNs are small, because the tests hash them.
pub(super) const LUN_BYTES: u64 = 128 << 20;

pub(super) fn small(hosts: usize) -> Setup {
    Setup { bytes: LUN_BYTES, slots: 4, hosts, ..Setup::default() }
}

pub(super) fn text(path: impl AsRef<Path>) -> String {
    path.as_ref().display().to_string()
}

pub(super) fn luna(arguments: &[&str]) -> Result<Output> {
    run(&text(luna_bin()), arguments)
}

/// Fails unless the command has failed with all these words.
pub(super) fn ensure_refused(output: &Output, words: &[&str]) -> Result {
    let has_words = words.iter().all(|word| output.err.contains(word));
    ensure!(output.code != 0 && has_words, "expected a refusal with {words:?}, found status {}: {}{}", output.code, output.out, output.err);
    Ok(())
}

pub(super) fn checksum(file: &str) -> Result<String> {
    tool("cksum", &[file])
}

/// Runs `copy` while these processes are stopped, so that it sees their files as they were at one moment.
pub(super) fn while_stopped<T>(pids: &[i32], copy: impl FnOnce() -> Result<T>) -> Result<T> {
    let signal =
        |signal| pids.iter().try_for_each(|pid| Ok::<_, anyhow::Error>(kill_process(Pid::from_raw(*pid).context("no PID")?, signal)?));
    signal(Signal::STOP)?;
    let copied = copy();
    signal(Signal::CONT)?;
    copied
}

pub(super) fn copy(from: impl AsRef<Path>, to: impl AsRef<Path>) -> Result<String> {
    tool("cp", &["--sparse=always", &text(from), &text(&to)])?;
    Ok(text(to))
}

/// Takes a snapshot of the LUN as an array would, and returns its path.
pub(super) fn snapshot(cluster: &Cluster, name: &str) -> Result<String> {
    let server = cluster.server.as_ref().context("no server")?;
    while_stopped(&[server.pid()], || copy(cluster.lun_file(), cluster.dir.join(name)))
}

/// A read-only loop device.
pub(super) struct ReadOnlyDevice(pub(super) String);

impl ReadOnlyDevice {
    pub(super) fn new(file: &str) -> Result<Self> {
        Ok(Self(tool("losetup", &["--find", "--show", "--read-only", file])?.trim().to_owned()))
    }
}

impl Drop for ReadOnlyDevice {
    fn drop(&mut self) {
        let _ = run("losetup", &["--detach", &self.0]);
    }
}

/// A mount point. Dropping it removes whatever is still mounted there.
pub(crate) struct MountPoint {
    pub(crate) dir: PathBuf,
}

impl MountPoint {
    pub(crate) fn new(parent: &Path) -> Result<Self> {
        let dir = parent.join("restore");
        fs::create_dir_all(&dir)?;
        Ok(Self { dir })
    }

    /// Runs `luna mount` under the name of the first host of a cluster.
    pub(super) fn try_mount(&self, lun: &str, options: &str) -> Result<Output> {
        luna(&["mount", lun, &text(&self.dir), "--name", "host-a", "--log", &text(self.dir.with_extension("log")), "-o", options])
    }

    pub(crate) fn mount(&self, lun: &str, options: &str) -> Result<Output> {
        self.try_mount(lun, options)?.ok(&format!("luna mount {lun} -o {options}"))
    }

    pub(crate) fn umount(&self) -> Result {
        let output = luna(&["umount", &text(&self.dir)])?.ok("luna umount")?;
        ensure!(output.err.is_empty(), "luna umount says: {}", output.err);
        Ok(())
    }

    pub(super) fn path(&self, name: &str) -> String {
        text(self.dir.join(name))
    }

    pub(crate) fn status(&self) -> Result<Value> {
        Ok(serde_json::from_str(&luna(&["status", &text(&self.dir), "--json"])?.ok("luna status")?.out)?)
    }

    /// The process ID of the daemon.
    pub(super) fn daemon(&self) -> Result<Pid> {
        let device = tool("findmnt", &["--noheadings", "--output", "MAJ:MIN", "--mountpoint", &text(&self.dir)])?;
        let socket = std::os::unix::net::UnixStream::connect(format!("/run/luna/mounts/{}.sock", device.trim()))?;
        Ok(rustix::net::sockopt::socket_peercred(&socket)?.pid)
    }
}

impl Drop for MountPoint {
    fn drop(&mut self) {
        let _ = run("umount", &["--quiet", "--internal-only", "--lazy", &text(&self.dir)]);
    }
}
