//! A daemon, as its supervisor sees it.

use super::channel::{Channel, Message, PROTOCOL_VARIABLE, PROTOCOL_VERSION, Rescue};
use anyhow::{Context, Result, bail};
use luna_client::daemon::SUCCESSOR_FLAG;
use luna_client::processes::is_alive;
use luna_node::Descriptors;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus};
use std::time::{Duration, Instant};

/// This is the running executable even after an upgrade has replaced its file.
pub(super) const OWN_PROGRAM: &str = "/proc/self/exe";
/// A killed daemon keeps its channel open while one of its threads is stuck in the kernel.
pub(super) const LIVENESS_INTERVAL: Duration = Duration::from_millis(500);
const REAP_INTERVAL: Duration = Duration::from_millis(2);

pub(super) struct Daemon {
    pub(super) pid: Pid,
    pub(super) channel: Channel,
    /// Its executable.
    pub(super) program: File,
    pub(super) announced: Mutex<Announced>,
}

/// What a daemon may say at any time.
#[derive(Default)]
pub(super) struct Announced {
    pub(super) rescue: Option<(Rescue, Descriptors)>,
    pub(super) obstacle: Option<String>,
    pub(super) can_supervise: bool,
}

/// The command that runs this open executable, whatever has become of its name.
pub(super) fn command(program: &File) -> Command {
    let mut command = Command::new(format!("/proc/{}/fd/{}", std::process::id(), program.as_raw_fd()));
    command.arg0("luna").env_remove("NOTIFY_SOCKET");
    command
}

impl Daemon {
    /// Starts a daemon with its first message. It logs to `log`, or else to the stderr of this process.
    pub(super) fn spawn(
        program: &File,
        arguments: &[OsString],
        (message, descriptors): (&Message, &Descriptors),
        log: Option<File>,
    ) -> io::Result<Self> {
        let program = program.try_clone()?;
        let (channel, theirs) = Channel::pair()?;
        channel.send_with(message, descriptors)?;
        let mut command = command(&program);
        command.args(arguments).arg(SUCCESSOR_FLAG).env(PROTOCOL_VARIABLE, PROTOCOL_VERSION).stdin(theirs.0);
        if let Some(log) = log {
            command.stderr(log);
        }
        Ok(Self { pid: Pid::from_child(&command.spawn()?), channel, program, announced: Mutex::default() })
    }

    pub(super) fn id(&self) -> u32 {
        self.pid.as_raw_nonzero().get().cast_unsigned()
    }

    /// `None` once the daemon has exited. An announcement is stored, and is returned as an unknown message.
    pub(super) fn next_message(&self) -> Option<(Message, Descriptors)> {
        while !self.channel.wait(LIVENESS_INTERVAL) {
            if !is_alive(self.id()) && !self.channel.wait(Duration::ZERO) {
                return None;
            }
        }
        match self.channel.receive().ok()? {
            (Message::Resumable(rescue), kept) => self.announced.lock().rescue = Some((rescue, kept)),
            (Message::NotResumable(obstacle), _) => self.announced.lock().obstacle = Some(obstacle),
            (Message::CanSupervise, _) => self.announced.lock().can_supervise = true,
            other => return Some(other),
        }
        Some((Message::Unknown, Descriptors::default()))
    }

    /// Lets the daemon serve, and returns its version.
    pub(super) fn commit(&self) -> Result<String> {
        self.channel.send(&Message::Committed).context("the new daemon has crashed")?;
        loop {
            match self.next_message().context("the new daemon has crashed")? {
                (Message::Serving { version }, _) => return Ok(version),
                (Message::Failed { reason, .. }, _) => bail!(reason),
                _ => {}
            }
        }
    }

    /// Whether a thread is writing to `/dev/fuse`. In a killed process, that is an invalidation of pages, which may wait for a request.
    pub(super) fn is_in_notification(&self) -> bool {
        let call = format!("{} ", libc::SYS_writev);
        let mut threads = std::fs::read_dir(format!("/proc/{}/task", self.id())).into_iter().flatten().flatten();
        threads.any(|thread| std::fs::read_to_string(thread.path().join("syscall")).is_ok_and(|found| found.starts_with(&call)))
    }

    pub(super) fn signal(&self, signal: Signal) {
        let _ = kill_process(self.pid, signal);
    }

    /// Waits until the kernel has finished the I/O of the process.
    pub(super) fn reap(&self) -> io::Result<ExitStatus> {
        self.wait(WaitOptions::empty())?.ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    pub(super) fn reap_within(&self, limit: Duration) -> io::Result<Option<ExitStatus>> {
        let begun = Instant::now();
        loop {
            match self.wait(WaitOptions::NOHANG)? {
                None if begun.elapsed() < limit => std::thread::sleep(REAP_INTERVAL),
                status => return Ok(status),
            }
        }
    }

    fn wait(&self, options: WaitOptions) -> io::Result<Option<ExitStatus>> {
        let ended = rustix::io::retry_on_intr(|| waitpid(Some(self.pid), options))?;
        Ok(ended.map(|(_, status)| ExitStatus::from_raw(status.as_raw())))
    }
}
