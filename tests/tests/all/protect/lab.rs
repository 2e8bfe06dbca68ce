//! A volume with VMs below `images`, a small share for their backups, a second site, and a clock.

use crate::full_target::SmallDisk;
use anyhow::{Context, ensure};
use luna_tests::{Cluster, Output, Result, Setup, luna_bin, tool};
use serde_json::Value;
use std::cell::Cell;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

pub(crate) const DISK_BYTES: u64 = 1 << 20;

pub(crate) struct Lab {
    pub cluster: Cluster,
    pub remote: Option<Cluster>,
    pub share: SmallDisk,
    /// The host that runs the commands.
    pub host: Cell<usize>,
    /// How far their clock is ahead.
    pub day: Cell<i64>,
}

pub(crate) fn text(path: impl AsRef<Path>) -> String {
    path.as_ref().display().to_string()
}

/// Writes data that cannot be compressed.
pub(crate) fn scribble(disk: &Path, offset: u64, length: u64, seed: u64) -> Result {
    let mut data = vec![0; length as usize];
    fastrand::Rng::with_seed(seed).fill(&mut data);
    let file = File::options().write(true).create(true).truncate(false).open(disk)?;
    file.write_all_at(&data, offset)?;
    Ok(file.sync_all()?)
}

/// QEMU opens both with all their backing files.
pub(crate) fn compare(one: &Path, other: &Path) -> Result {
    tool("qemu-img", &["compare", &text(one), &text(other)]).map(drop)
}

fn volume(name: &str, hosts: usize) -> Result<Cluster> {
    Cluster::with(name, Setup { hosts, bytes: 2 << 30, time_limit: Duration::from_mins(20), ..Setup::default() })
}

impl Lab {
    pub(crate) fn new(name: &str, hosts: usize) -> Result<Self> {
        Self::on(name, volume(name, hosts)?)
    }

    pub(crate) fn on(name: &str, cluster: Cluster) -> Result<Self> {
        fs::create_dir(cluster.path(0, "images"))?;
        Ok(Self { cluster, remote: None, share: SmallDisk::new(name, "256M")?, host: Cell::new(0), day: Cell::new(0) })
    }

    pub(crate) fn with_second_site(self) -> Result<Self> {
        Ok(Self { remote: Some(volume("second-site", 1)?), ..self })
    }

    pub(crate) fn path(&self, below: impl AsRef<Path>) -> PathBuf {
        self.cluster.path(self.host.get(), below)
    }

    /// Replaces the placeholders of a command line.
    pub(crate) fn expand(&self, word: &str) -> String {
        let remote = self.remote.as_ref().map_or_default(|remote| text(&remote.hosts[0].dir));
        let word = word.replace("VOLUME", &text(&self.cluster.hosts[self.host.get()].dir)).replace("SHARE", &text(self.share.path()));
        word.replace("REMOTE", &remote).replace("RECEIVER", &format!("'{}' receive", text(luna_bin())))
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new("faketime");
        command.args(["-m", "-f", &format!("{:+}d", self.day.get())]).arg(luna_bin()).args(line.split(' ').map(|word| self.expand(word)));
        command.env("NO_FAKE_STAT", "1").env("DONT_FAKE_MONOTONIC", "1").env("TZ", "UTC");
        command
    }

    /// Runs this shell code whenever the command starts `qemu-img`.
    pub(crate) fn run_with_qemu_img_hook(&self, line: &str, hook: &str) -> Result<Output> {
        let wrapper = self.cluster.dir.join("qemu-img");
        fs::write(&wrapper, format!("#!/bin/sh\n{hook}\nPATH=${{PATH#*:}} exec qemu-img \"$@\"\n"))?;
        tool("chmod", &["+x", &text(wrapper)])?;
        self.cluster.command(self.command(line).env("PATH", format!("{}:{}", text(&self.cluster.dir), std::env::var("PATH")?)))
    }

    /// Kills the command as soon as it has given a file this name. Unlike SIGKILL, the signal lets that call finish. Luna does not catch it.
    pub(crate) fn run_until_renamed_to(&self, line: &str, path: &Path) -> Result<Output> {
        let luna = self.command(line);
        let mut strace = Command::new("strace");
        strace.args(["-f", "-o", "/dev/null", "-e", "trace=/^rename", "-e", "inject=/^rename:signal=TRAP", "-P"]).arg(path);
        strace.arg(luna.get_program()).args(luna.get_args()).envs(luna.get_envs().filter_map(|(name, value)| Some((name, value?))));
        self.cluster.command(strace.current_dir(&self.cluster.dir))
    }

    pub(crate) fn run(&self, line: &str) -> Result<Output> {
        let mut command = self.command(line);
        let mut output = self.cluster.command(&mut command)?;
        // `luna status` stops reading the volume after three seconds, which a busy machine can exceed.
        for _ in 0..20 {
            if line.starts_with("status ") && output.took >= Duration::from_secs(3) {
                output = self.cluster.command(&mut command)?;
            }
        }
        Ok(output)
    }

    pub(crate) fn ok(&self, line: &str) -> Result<Output> {
        self.run(line)?.ok(line)
    }

    /// The output, whatever the exit status.
    pub(crate) fn json(&self, line: &str) -> Result<Value> {
        let output = self.run(&format!("{line} --json"))?;
        serde_json::from_str(&output.out).with_context(|| format!("{line}: {output:?}"))
    }

    pub(crate) fn fails(&self, line: &str, words: &str) -> Result {
        let output = self.run(line)?;
        ensure!(output.code == 1 && (output.err.contains(words) || output.out.contains(words)), "{line}: expected '{words}': {output:?}");
        Ok(())
    }

    pub(crate) fn qemu_img(&self, line: &str) -> Result {
        tool("qemu-img", &line.split(' ').map(|word| self.expand(word)).collect::<Vec<_>>()).map(drop)
    }

    /// Creates `images/ID/disk.raw`.
    pub(crate) fn new_vm(&self, id: u64) -> Result<PathBuf> {
        let disk = self.path(format!("images/{id}/disk.raw"));
        fs::create_dir_all(self.path(format!("images/{id}")))?;
        scribble(&disk, 0, DISK_BYTES, id.wrapping_add_signed(self.day.get() << 16))?;
        Ok(disk)
    }

    /// Such as `100 protected`, in the order of the report.
    pub(crate) fn states(&self) -> Result<Vec<String>> {
        let report = self.json("protect VOLUME/images")?;
        let state = |vm: &Value| Some(format!("{} {}", vm["vm"].as_str()?.strip_prefix("images/")?, vm["state"].as_str()?));
        report["vms"].as_array().and_then(|vms| vms.iter().map(state).collect()).with_context(|| report.to_string())
    }

    pub(crate) fn expect_states(&self, expected: &[&str]) -> Result {
        ensure!(self.states()? == expected, "expected {expected:?}:\n{}", self.run("protect VOLUME")?.out);
        Ok(())
    }

    /// Leaves this much room on the share.
    pub(crate) fn limit_share(&self, free_bytes: u64) -> Result {
        let space = rustix::fs::statvfs(self.share.path())?;
        let size = (space.f_blocks - space.f_bfree) * space.f_frsize + free_bytes;
        tool("mount", &["-o", &format!("remount,size={size}"), &text(self.share.path())]).map(drop)
    }

    /// Runs `work` while the share's mount point is an empty directory, which must stay empty.
    pub(crate) fn without_share<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        tool("mount", &["-t", "tmpfs", "none", &text(self.share.path())])?;
        let result = work();
        let entries = self.share.path().read_dir()?.count();
        tool("umount", &[text(self.share.path())])?;
        ensure!(entries == 0, "something was written to the mount point");
        result
    }

    pub(crate) fn finish(self) -> Result {
        self.remote.map(Cluster::finish).transpose()?;
        self.cluster.finish()
    }
}
