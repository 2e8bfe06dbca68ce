//! The supervisor keeps a mount's descriptors open between two daemons, and rolls back if the new one fails.
//!
//! Invariants:
//! - A successor starts only after the process before it was reaped, when the kernel has finished its I/O.
//! - After a commit, the saved state is never used again. If that daemon dies, the supervisor exits, and the guard and the `on_evict` runner
//!   act as after any crash.

use super::channel::{CLIENT, Channel, Message, NEW_PROGRAM, OLD_PROGRAM, Order, PROTOCOL_VARIABLE, PROTOCOL_VERSION, TimeLimits};
use crate::daemon::log::{self, LogFile};
use crate::daemon::{oom, signals, systemd};
use anyhow::{Context, Result, anyhow, bail, ensure};
use luna_client::processes::is_alive;
use luna_client::signals::{STOP, on_signal};
use luna_control::reply::{self, Restarted};
use luna_lun::mapper::stale;
use luna_node::Descriptors;
use luna_node::mount::restart::CONTROL;
use nix::sys::signal::SigSet;
use parking_lot::{Condvar, Mutex};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The hidden `luna` subcommand that calls [`run`].
pub const COMMAND: &str = luna_client::daemon::SUPERVISOR_COMMAND;
/// Follows the arguments of the mount.
pub(super) const SUCCESSOR_FLAG: &str = "--successor";
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// A killed daemon keeps its channel open while one of its threads is stuck in the kernel.
const LIVENESS_INTERVAL: Duration = Duration::from_millis(500);

/// The daemon that gets the signals. They wait while there is none.
static SERVING: Mutex<Option<Pid>> = Mutex::new(None);
static IS_SERVING: Condvar = Condvar::new();
/// A daemon was told to stop. If it has a successor nevertheless, it exited before it could act on that.
static MUST_STOP: AtomicBool = AtomicBool::new(false);

/// Arguments of the supervisor.
#[derive(Debug, clap::Args)]
pub struct SupervisorArgs {
    /// The mount point
    dir: PathBuf,
    /// A child process that writes to the same log
    #[arg(long)]
    log_writer: Vec<u32>,
    /// The child process that serves metrics, which the successor replaces
    #[arg(long)]
    metrics_server: Option<i32>,
    /// The guard process
    #[arg(long)]
    guard: Option<i32>,
}

struct Daemon {
    process: Child,
    channel: Channel,
}

/// Why a successor has not become ready.
struct Failure {
    reason: String,
    may_be_outage: bool,
}

impl<E: ToString> From<E> for Failure {
    fn from(reason: E) -> Self {
        Self { reason: reason.to_string(), may_be_outage: false }
    }
}

/// The command that runs this open executable, whatever has become of its name.
pub(super) fn command(program: &File) -> Command {
    let mut command = Command::new(format!("/proc/{}/fd/{}", std::process::id(), program.as_raw_fd()));
    command.arg0("luna").env_remove("NOTIFY_SOCKET");
    command
}

/// Runs as the supervisor. stdin has the last message of the daemon that this process was.
pub fn run(args: &SupervisorArgs) -> Result<()> {
    let Ok((Message::HandOver(order), descriptors)) = Channel::from_stdin()?.receive() else { bail!("only a daemon can run this") };
    rustix::thread::set_name(c"luna")?;
    let _log = log::start(None, ("LUNA_MOUNT", &args.dir));
    oom::protect();
    forward_signals(args)?;
    end_child(args.metrics_server);
    let mut daemon = replace(&order, descriptors)?;
    systemd::report(&args.dir);
    while let Some((order, descriptors)) = daemon.wait_for_end()? {
        daemon = replace(&order, descriptors)?;
    }
    systemd::report_unmounted();
    // The guard stays while attached images could not be stopped.
    end_child(args.guard.filter(|_| !stale::has_any(stale::owner_of_process(std::process::id()))));
    Ok(())
}

fn end_child(pid: Option<i32>) {
    if let Some(pid) = pid.and_then(Pid::from_raw) {
        let _ = kill_process(pid, Signal::KILL).and_then(|()| waitpid(Some(pid), WaitOptions::empty()));
    }
}

fn forward_signals(args: &SupervisorArgs) -> io::Result<()> {
    args.log_writer.iter().copied().for_each(signals::share_log_with_pid);
    signals::act_as_daemon(LogFile::of_stderr())?;
    on_signal(STOP.into_iter().chain([libc::SIGHUP]), |signal| {
        let mut serving = SERVING.lock();
        IS_SERVING.wait_while(&mut serving, |daemon| daemon.is_none());
        MUST_STOP.fetch_or(signal != libc::SIGHUP, Ordering::SeqCst);
        if let Some((daemon, signal)) = serving.zip(Signal::from_named_raw(signal)) {
            let _ = kill_process(daemon, signal);
        }
    })?;
    Ok(SigSet::empty().thread_set_mask()?)
}

/// Starts the next daemon, and replies to `luna restart`.
fn replace(order: &Order, mut descriptors: Descriptors) -> Result<Daemon> {
    let mut client: File = descriptors.require(CLIENT)?;
    let replaced = upgrade_or_roll_back(order, descriptors);
    let line = match &replaced {
        Ok((_, line)) => line.clone(),
        Err(error) => reply::failure(format!(
            "the restart has failed, and this host has lost the volume: {error:#}; stop its VMs, unmount the volume and mount it again"
        )),
    };
    let _ = client.write_all(line.as_bytes());
    replaced.map(|(daemon, _)| daemon).context("the restart has failed")
}

/// Returns the daemon that serves, and the reply.
fn upgrade_or_roll_back(order: &Order, mut descriptors: Descriptors) -> Result<(Daemon, String)> {
    let new_program = descriptors.require(NEW_PROGRAM)?;
    let old_program = descriptors.require(OLD_PROGRAM)?;
    let (daemon, failure) = match Daemon::start(&new_program, order, &descriptors, TimeLimits::UPGRADE) {
        Ok(daemon) => (daemon, None),
        Err(Failure { reason, .. }) => {
            tracing::error!(reason, "the new daemon has failed; rolling back");
            let daemon = roll_back(&old_program, order, &descriptors);
            (daemon.with_context(|| format!("the new daemon failed ({reason}), and so did the rollback"))?, Some(reason))
        }
    };
    drop(descriptors);
    let pause_ms = luna_lun::boottime_ms().saturating_sub(order.paused_at_ms);
    let version = daemon.commit()?;
    tracing::info!(version, pause_ms, "a new daemon serves the mount");
    let line = match failure {
        None => reply::success(Restarted { previous_version: order.previous_version.clone(), version, pid: daemon.process.id(), pause_ms }),
        Some(reason) => reply::failure(format!("the new daemon has failed: {reason}; Luna {version} has resumed and VMs keep running")),
    };
    Ok((daemon, line))
}

fn roll_back(program: &File, order: &Order, descriptors: &Descriptors) -> Result<Daemon> {
    let begun = Instant::now();
    loop {
        match Daemon::start(program, order, descriptors, TimeLimits::ROLLBACK) {
            Err(failure) if failure.may_be_outage && begun.elapsed() < Duration::from_millis(TimeLimits::ROLLBACK.total_ms) => {
                tracing::warn!(reason = failure.reason, "the rollback waits for the LUN");
                std::thread::sleep(RETRY_DELAY);
            }
            started => return started.map_err(|failure| anyhow!(failure.reason)),
        }
    }
}

impl Daemon {
    /// Starts a successor and waits until it is ready to commit. After a failure, it has been reaped.
    fn start(program: &File, order: &Order, descriptors: &Descriptors, mut limits: TimeLimits) -> Result<Self, Failure> {
        let (channel, theirs) = Channel::pair()?;
        channel.send_with(&Message::Resume, descriptors)?;
        let mut process =
            command(program).args(&order.arguments).arg(SUCCESSOR_FLAG).env(PROTOCOL_VARIABLE, PROTOCOL_VERSION).stdin(theirs.0).spawn()?;
        let begun = Instant::now();
        let failure = loop {
            if !channel.wait(Duration::from_millis(limits.silence_ms)) || begun.elapsed() > Duration::from_millis(limits.total_ms) {
                break Some("it does not respond".into());
            }
            match channel.receive() {
                Ok((Message::Ready, _)) => return Ok(Self { process, channel }),
                Ok((Message::Failed { reason, may_be_outage }, _)) => break Some(Failure { reason, may_be_outage }),
                Ok((Message::Needs(needed), _)) => limits.extend_to(needed),
                Ok(_) => {}
                Err(_) => break None,
            }
        };
        let status = process.kill().and_then(|()| process.wait())?;
        Err(failure.unwrap_or_else(|| format!("it has exited ({status})").into()))
    }

    /// `None` once the daemon has exited.
    fn next_message(&self) -> Option<(Message, Descriptors)> {
        while !self.channel.wait(LIVENESS_INTERVAL) {
            if !is_alive(self.process.id()) && !self.channel.wait(Duration::ZERO) {
                return None;
            }
        }
        self.channel.receive().ok()
    }

    /// Lets the daemon serve, and returns its version.
    fn commit(&self) -> Result<String> {
        self.channel.send(&Message::Committed).context("the new daemon has crashed")?;
        loop {
            match self.next_message().context("the new daemon has crashed")? {
                (Message::Serving { version }, _) => {
                    if MUST_STOP.swap(false, Ordering::SeqCst) {
                        kill_process(Pid::from_child(&self.process), Signal::TERM)?;
                    }
                    *SERVING.lock() = Some(Pid::from_child(&self.process));
                    IS_SERVING.notify_all();
                    return Ok(version);
                }
                (Message::Failed { reason, .. }, _) => bail!(reason),
                _ => {}
            }
        }
    }

    /// Returns what the daemon has handed over, or `None` after an unmount.
    fn wait_for_end(mut self) -> Result<Option<(Order, Descriptors)>> {
        let last = std::iter::from_fn(|| self.next_message()).find(|(message, _)| matches!(message, Message::HandOver(_)));
        *SERVING.lock() = None;
        if let Some((Message::HandOver(order), descriptors)) = last {
            if let Some(socket) = descriptors.0.get(CONTROL) {
                // Commands take the process that has last called listen(2) for the daemon, and a reaped one for a crash.
                let _ = rustix::net::listen(socket, libc::SOMAXCONN);
            }
            self.process.wait()?;
            return Ok(Some((order, descriptors)));
        }
        // A killed daemon may be impossible to reap until the guard has aborted its connection.
        ensure!(self.channel.wait(LIVENESS_INTERVAL), "the daemon has crashed or was killed");
        let status = self.process.wait()?;
        ensure!(status.success(), "the daemon has exited ({status})");
        Ok(None)
    }
}
