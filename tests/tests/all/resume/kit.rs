//! What the tests of `resume` share.
//!
//! Starting a process closes copies of all descriptors, which waits for the daemon. So a test with open files starts none during a gap.

use crate::restart::kit::{LIMIT, log_of, signal};
use anyhow::{Context, ensure};
use luna_control::resume::Resume;
use luna_tests::{Cluster, Result, Setup, wait_until};
use rustix::process::Signal;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};

pub(super) use luna_tests::parent_of;

/// Lifts the limits on how often a mount resumes.
pub(super) const UNLIMITED: &str = "LUNA_UNLIMITED_RESUMES";

/// A cluster whose host 0 has the option `resume`, and these variables in its environment.
pub(super) fn resuming(name: &str, setup: Setup, variables: &[&str]) -> Result<Cluster> {
    let cluster = Cluster::with(name, setup)?;
    mount_again(&cluster, "resume", variables)?;
    Ok(cluster)
}

pub(super) fn mount_again(cluster: &Cluster, options: &str, variables: &[&str]) -> Result {
    cluster.umount(0)?;
    let mut command = cluster.mount_command(0, &cluster.hosts[0].name);
    command.args(["-o", options]).envs(variables.iter().map(|name| (name, "1"))).env("LIBMOUNT_FSTAB", cluster.dir.join("fstab"));
    cluster.command(&mut command)?.ok("mount")?;
    wait_for_decision(cluster)
}

pub(super) fn wait_for_decision(cluster: &Cluster) -> Result {
    wait_until("the mount knows its state", LIMIT, || {
        state(cluster).is_ok_and(|state| state.obstacle.is_none_or(|obstacle| !obstacle.contains("wait a moment")))
    })?;
    cluster.record_serving_pid(0)
}

pub(super) fn state(cluster: &Cluster) -> Result<Resume> {
    cluster.ask_status(0)?.fields.resume.context("status says nothing about resume")
}

/// Runs `interrupt`, and waits until host 0 has resumed from that.
pub(super) fn survive(cluster: &Cluster, interrupt: impl FnOnce() -> Result) -> Result<Resume> {
    let last_time = || state(cluster).map(|state| state.last.map(|last| last.at_ms));
    let before = last_time()?;
    interrupt()?;
    wait_until("the host has resumed", LIMIT, || last_time().is_ok_and(|time| time != before))?;
    cluster.record_serving_pid(0)?;
    state(cluster)
}

pub(super) fn crash(cluster: &Cluster) -> Result<Resume> {
    survive(cluster, || cluster.signal(0, Signal::KILL))
}

/// Kills the daemon of host 0, and keeps the next one from starting until `meanwhile` has run.
pub(super) fn hold_gap(cluster: &Cluster, meanwhile: impl FnOnce() -> Result) -> Result {
    let supervisor = parent_of(cluster.recorded_pid(0)?)?;
    signal(supervisor, Signal::STOP)?;
    let result = cluster.signal(0, Signal::KILL).and_then(|()| meanwhile());
    signal(supervisor, Signal::CONT).and(result)
}

pub(super) fn wait_for_recovery(cluster: &Cluster) -> Result {
    wait_until("host 0 is recovered", LIMIT, || cluster.ask_status(1).is_ok_and(|status| status.members.len() == 1))?;
    Ok(())
}

/// Waits until host 0 has given up for this reason, and removes its mount.
pub(super) fn expect_end(cluster: &Cluster, reason: &str) -> Result {
    wait_until(reason, LIMIT, || log_of(cluster, 0).lines().any(|line| line.contains("cannot be resumed") && line.contains(reason)))?;
    ensure!(std::fs::read_dir(&cluster.hosts[0].dir).is_err(), "the mount works");
    cluster.remove_mount(0)
}

/// What `luna COMMAND DIR` prints for host 0.
pub(super) fn output_of(cluster: &Cluster, command: &str) -> String {
    cluster.luna(&[command, &cluster.hosts[0].dir.to_string_lossy()]).map_or_default(|output| output.out)
}

/// Runs each line of its input, and prints the errno.
const INTERPRETER: &str = "
import fcntl, mmap, os, struct, sys
def lock_byte(file, byte): fcntl.fcntl(file, fcntl.F_OFD_SETLK, struct.pack('hhqqq', fcntl.F_RDLCK, 0, byte, 1, 0))
for line in sys.stdin:
    try: exec(line); print(0, flush=True)
    except OSError as error: print(error.errno, flush=True)
";

/// A process that works in a mount, and answers each line of its input with one line. It is killed when it is dropped.
pub(super) struct Application {
    process: Child,
    answers: BufReader<ChildStdout>,
}

impl Application {
    pub(super) fn start(cluster: &Cluster, host: usize, command: &mut Command) -> Result<Self> {
        let mut process = command.current_dir(&cluster.hosts[host].dir).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        Ok(Self { answers: BufReader::new(process.stdout.take().context("no pipe")?), process })
    }

    /// Python, after these statements.
    pub(super) fn python(cluster: &Cluster, host: usize, statements: &str) -> Result<Self> {
        let mut python = Self::start(cluster, host, Command::new("python3").args(["-I", "-c", INTERPRETER]))?;
        python.expect(statements, 0).map(|()| python)
    }

    /// A paused VM on host 0. Each disk is the name of an image, which is created if needed, and further options for `-drive`.
    pub(super) fn vm(cluster: &Cluster, disks: &[&str]) -> Result<Self> {
        let mut qemu = Command::new("qemu-system-x86_64");
        qemu.args(["-m", "16", "-nodefaults", "-display", "none", "-S", "-qmp", "stdio"]);
        for disk in disks {
            let image = cluster.path(0, disk.split(',').next().unwrap_or_default());
            std::fs::File::options().append(true).create(true).open(image)?.set_len(16 << 20)?;
            qemu.args(["-drive", &format!("if=virtio,format=raw,cache=none,file={disk}")]);
        }
        let mut vm = Self::start(cluster, 0, &mut qemu)?;
        vm.ask("")?;
        ensure!(vm.ask(r#"{"execute": "qmp_capabilities"}"#)?.contains("return"), "QEMU has not started");
        Ok(vm)
    }

    pub(super) fn ask(&mut self, line: &str) -> Result<String> {
        writeln!(self.process.stdin.as_ref().context("no pipe")?, "{line}")?;
        let mut answer = String::new();
        self.answers.read_line(&mut answer)?;
        Ok(answer.trim().to_owned())
    }

    pub(super) fn expect(&mut self, line: &str, status: i32) -> Result {
        let answer = self.ask(line)?;
        ensure!(answer == status.to_string(), "{line}: expected {status}, got '{answer}'");
        Ok(())
    }

    pub(super) fn has_exited(&mut self) -> bool {
        self.process.try_wait().is_ok_and(|status| status.is_some())
    }
}

impl Drop for Application {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
