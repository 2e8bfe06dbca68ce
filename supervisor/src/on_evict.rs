//! The mount option `on_evict=PROGRAM`: runs a program when this host has lost the volume for good.
//!
//! A separate process, the *runner*, is started with the mount and waits for the daemon's messages. It has its own session and systemd scope,
//! so it outlives the daemon and the daemon's unit. If the daemon exits without a last message, it has crashed or was killed. As for the
//! [`super::guard`], the kernel reports that with a signal, because a killed daemon can keep the pipe open.
//!
//! Invariants: only the runner starts the program, at most once for the whole mount, and once for each time that the mount
//! has resumed without some disks. It never accesses the mount.

use crate::signals::{act_as_daemon_helper, share_log_with};
use crate::{log, systemd};
use anyhow::{Context, Result, ensure};
use luna_client::processes::is_alive;
use luna_node::{Ending, MountedHost};
use rustix::fs::Access;
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use std::{
    fs::File,
    io::{BufRead, BufReader, Write},
    os::fd::OwnedFd,
    os::unix::process::{CommandExt, parent_id},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::mpsc::{Sender, channel},
    time::Duration,
};

/// The hidden `luna` subcommand that calls [`run`].
pub const COMMAND: &str = "on-evict";
/// In the program's environment: the `MAJOR:MINOR` of the lost mount.
pub const MOUNT_DEVICE: &str = "LUNA_MOUNT_DEVICE";
/// In the program's environment: the owner in the device-mapper UUIDs of the mount's attached images, as two numbers with a colon.
pub const DEVICE_OWNER: &str = "LUNA_DEVICE_OWNER";
/// In the program's environment, if the mount has resumed: the inode numbers of the only images that are lost, separated by spaces.
pub const LOST_INODES: &str = "LUNA_LOST_INODES";

/// mount(8) and systemd may pass no `PATH`, or one without the directories for root.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The runner prints this line once it is waiting.
const READY: &str = "ready";
/// The reason if the daemon has exited without a last message.
const DAEMON_DIED: &str = "the daemon has crashed or was killed";
/// After the daemon's death, the runner waits this long for a message that is still in the pipe.
const LAST_MESSAGE_DELAY: Duration = Duration::from_secs(1);
/// A runner that a restart has added may be no child of the process that it watches, and then gets no signal.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The longest reason, in characters. All messages together must fit into the pipe, so that the daemon never blocks.
const MAX_REASON_CHARS: usize = 500;
/// A write to a pipe is atomic up to 4 KiB, so a daemon that is killed leaves no half line.
const MAX_INODES_PER_MESSAGE: usize = 180;

/// Arguments of the runner.
#[derive(Debug, clap::Args)]
pub struct RunnerArgs {
    /// Process ID of the daemon
    daemon: u32,
    /// The program
    program: PathBuf,
    /// The mount point
    dir: PathBuf,
}

/// A line from the daemon to the runner, which may be of another release after a restart. It ignores lines that it does not know.
#[derive(Debug, Deserialize, Serialize)]
enum Message {
    Mounted { mount_device: String, device_owner: String },
    Lost(String),
    Unmounted,
    LostDisks { reason: String, inodes: Vec<u64> },
}

/// Fails unless `program` can serve as the `on_evict` program of a mount on `dir`.
pub fn check(program: &Path, dir: &Path) -> Result<()> {
    let shown = program.display();
    ensure!(program.is_absolute(), "on_evict={shown}: specify the absolute path of a program");
    let advice = if program.ends_with("luna/stop-vms") { "install Luna's package, which contains it" } else { "check its path" };
    ensure!(program.is_file(), "on_evict={shown}: there is no such program; {advice}");
    ensure!(rustix::fs::access(program, Access::EXEC_OK).is_ok(), "on_evict={shown}: the program is not executable; run 'chmod +x' on it");
    let is_hidden = program.starts_with(dir) || program.canonicalize().is_ok_and(|real| real.starts_with(dir));
    ensure!(!is_hidden, "on_evict={shown}: the program is below the mount point; move it to a local file system");
    Ok(())
}

/// The runner, as the daemon sees it.
#[derive(Debug)]
pub struct Runner {
    process: Child,
    messages: File,
}

impl Runner {
    /// Starts the runner. It runs nothing unless [`Self::arm`] is called. Call this from the main thread, because the runner waits for the end of
    /// the thread that started it. Its output goes to `log`, or else to this process's stderr.
    pub fn start(program: &Path, dir: &Path, log: Option<&Path>) -> Result<Self> {
        Self::start_watching(std::process::id(), program, dir, log)
    }

    /// Like [`Self::start`], for a mount that lasts as long as the process `pid`, such as its supervisor.
    pub(crate) fn start_watching(pid: u32, program: &Path, dir: &Path, log: Option<&Path>) -> Result<Self> {
        let luna = std::env::current_exe().context("cannot find the luna executable")?;
        let start = |mut command: Command| {
            command.args([COMMAND, &pid.to_string()]).arg(program).arg(dir).env_remove("NOTIFY_SOCKET").current_dir("/");
            if let Some(path) = log {
                command.stderr(log::open(path)?);
            }
            Self::wait_until_ready(luna_sys::priority::ordinary(|| command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn())?)
        };
        let in_scope = systemd::scope_command(&luna, &format!("Luna's action on eviction from {}", dir.display())).map(start);
        if let Some(Err(error)) = &in_scope {
            tracing::warn!(%error, "systemd-run failed; systemd may kill the on_evict program together with the daemon");
        }
        let started = in_scope.and_then(Result::ok).map_or_else(|| start(Command::new(&luna)), Ok);
        started.with_context(|| format!("on_evict={}: cannot start the process that would run it", program.display()))
    }

    /// Ends the runner without running its program.
    pub fn dismiss(mut self) {
        send(&self.messages, &Message::Unmounted);
        drop(self.messages);
        let _ = self.process.wait();
    }

    fn wait_until_ready(mut process: Child) -> Result<Self> {
        let reply = process.stdout.take().and_then(|stdout| BufReader::new(stdout).lines().next()?.ok());
        match process.stdin.take().filter(|_| reply.as_deref() == Some(READY)) {
            Some(messages) => Ok(Self { process, messages: OwnedFd::from(messages).into() }),
            None => anyhow::bail!("it has exited ({})", process.wait()?),
        }
    }

    /// Tells the runner that the volume is mounted, and later how the mount ends.
    pub fn arm(self, host: &MountedHost) {
        self.report_mount(host.file_system().device(), host.device_owner());
        report_ending(host, self.messages, Some(self.process));
    }

    /// The first half of [`Self::arm`], if another process serves the mount.
    pub fn report_mount(&self, device: &str, (start_time, pid): luna_sys::mapper::Number) {
        share_log_with(&self.process);
        tracing::info!("the on_evict program will run if this host loses the volume");
        send(&self.messages, &Message::Mounted { mount_device: device.into(), device_owner: format!("{start_time}:{pid}") });
    }

    /// A copy of the pipe to the runner, for a successor of this daemon.
    pub fn pipe(&self) -> std::io::Result<File> {
        self.messages.try_clone()
    }
}

/// Tells an armed runner how the mount ends. `process` is that runner, if it is a child of this daemon.
pub fn report_ending(host: &MountedHost, messages: File, process: Option<Child>) {
    host.on_ending(move |ending| match ending {
        Ending::Lost(reason) => report_loss(&messages, &reason),
        Ending::Unmounted => {
            send(&messages, &Message::Unmounted);
            // No process of this mount may be left when `luna umount` returns.
            if let Some(mut process) = process {
                let _ = process.kill();
                let _ = process.wait();
            }
        }
    });
}

/// Tells an armed runner that this host has lost the volume.
pub fn report_loss(runner: &File, reason: &str) {
    send(runner, &Message::Lost(reason.chars().take(MAX_REASON_CHARS).collect()));
}

/// Tells an armed runner that the mount continues without these images.
pub fn report_lost_disks(runner: &File, cause: &str, inodes: &[u64]) {
    for inodes in inodes.chunks(MAX_INODES_PER_MESSAGE) {
        send(runner, &Message::LostDisks { reason: format!("not all images were resumed after {cause}"), inodes: inodes.to_vec() });
    }
}

fn send(mut runner: &File, message: &Message) {
    let line = serde_json::to_string(message).unwrap_or_default() + "\n";
    if let Err(error) = runner.write_all(line.as_bytes()) {
        tracing::error!(%error, "the on_evict program will not run, because the process 'luna on-evict' was killed");
    }
}

/// Runs as the runner; stdin has the daemon's messages.
pub fn run(args: &RunnerArgs) -> Result<()> {
    // This fails only if the process already leads a process group.
    let _ = rustix::process::setsid();
    let _log = log::start(None, ("LUNA_MOUNT", &args.dir));
    act_as_daemon_helper()?;
    crate::oom::keep_program_locked();
    let (sender, messages) = channel();
    watch_daemon(args.daemon, sender.clone())?;
    let read = move || {
        let lines = std::io::stdin().lines().map_while(Result::ok);
        lines.filter_map(|line| serde_json::from_str(&line).ok()).for_each(|message| drop(sender.send(message)));
        let _ = sender.send(Message::Lost(DAEMON_DIED.into()));
    };
    std::thread::Builder::new().name("messages".into()).spawn(read)?;
    writeln!(std::io::stdout(), "{READY}")?;

    let Ok(Message::Mounted { mount_device, device_owner }) = messages.recv() else { return Ok(()) };
    let command = |reason: &str| {
        let mut command = Command::new(&args.program);
        command.arg(&args.dir).arg(reason).env(MOUNT_DEVICE, &mount_device).env(DEVICE_OWNER, &device_owner).env("PATH", PATH);
        command.env_remove(LOST_INODES);
        command
    };
    let program = args.program.display();
    loop {
        match messages.recv() {
            Ok(Message::LostDisks { reason, inodes }) => {
                tracing::warn!(%program, reason, "running the on_evict program for the lost images");
                let mut command = command(&reason);
                command.env(LOST_INODES, inodes.iter().map(u64::to_string).collect::<Vec<_>>().join(" "));
                // The loss of the whole volume must not wait for this program.
                std::thread::Builder::new().name("program".into()).spawn(move || run_program(command))?;
            }
            Ok(Message::Lost(reason)) => {
                tracing::warn!(%program, reason, "this host has lost the volume; running the on_evict program");
                crate::oom::unprotect();
                run_program(command(&reason));
                return Ok(());
            }
            _ => return Ok(()),
        }
    }
}

fn run_program(mut command: Command) {
    let program = command.get_program().display().to_string();
    match command.process_group(0).stdin(Stdio::null()).stdout(std::io::stderr()).status() {
        Ok(status) if status.success() => tracing::info!(%program, "the on_evict program has finished"),
        Ok(status) => tracing::error!(%program, %status, "the on_evict program has failed"),
        Err(error) => tracing::error!(%program, %error, "cannot start the on_evict program"),
    }
}

/// Sends [`Message::Lost`] once the daemon's main thread has exited.
fn watch_daemon(daemon: u32, sender: Sender<Message>) -> Result<()> {
    let mut signals = signal_hook::iterator::Signals::new([libc::SIGUSR1])?;
    rustix::process::set_parent_process_death_signal(Some(Signal::USR1))?;
    let watch = move || {
        while is_alive(daemon) {
            if parent_id() == daemon {
                signals.wait().for_each(drop);
            } else {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        std::thread::sleep(LAST_MESSAGE_DELAY);
        let _ = sender.send(Message::Lost(DAEMON_DIED.into()));
    };
    std::thread::Builder::new().name("signals".into()).spawn(watch)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::Message;

    #[test]
    fn golden_messages_keep_their_bytes() {
        let messages = crate::golden_tests::unchanged_messages("on_evict.jsonl");
        assert!(matches!(messages[..], [Message::Unmounted, Message::Lost(_), Message::Mounted { .. }, ..]), "{messages:?}");
    }
}
