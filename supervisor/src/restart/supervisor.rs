//! The supervisor keeps a mount's descriptors open between two daemons, and rolls back if the new one fails.
//!
//! Invariants:
//! - A successor starts only after the process before it was reaped, when the kernel has finished its I/O.
//! - After a commit, the saved state is never used again. If that daemon dies and `rescue` cannot replace it, the supervisor exits, and the
//!   guard and the `on_evict` runner act as after any crash.

use super::channel::{CLIENT, Channel, Message, NEW_PROGRAM, OLD_PROGRAM, Order, TimeLimits};
use super::child::{Daemon, LIVENESS_INTERVAL};
use super::rescue::{Rescuer, give_up};
use super::succession::{self, Reply, Supervised};
use crate::log::{self, LogFile};
use crate::{oom, signals, systemd};
use anyhow::{Context, Result, anyhow, bail, ensure};
use luna_client::signals::{STOP, on_signal};
use luna_control::reply::{self, Restarted};
use luna_node::Descriptors;
use luna_node::mount::restart::CONTROL;
use luna_sys::mapper::stale;
use nix::sys::signal::SigSet;
use parking_lot::{Condvar, Mutex};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The hidden `luna` subcommand that calls [`run`].
pub const COMMAND: &str = luna_client::daemon::SUPERVISOR_COMMAND;
const NOT_FOR_USERS: &str = "only a daemon can run this";
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The daemon that gets the signals. They wait while there is none.
static SERVING: Mutex<Option<Pid>> = Mutex::new(None);
static IS_SERVING: Condvar = Condvar::new();
/// A daemon was told to stop. If it has a successor nevertheless, it exited before it could act on that.
static MUST_STOP: AtomicBool = AtomicBool::new(false);
static HAS_STOP_SIGNAL: AtomicBool = AtomicBool::new(false);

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

/// Runs as the supervisor. stdin has the last message of the daemon or supervisor that this process was.
pub fn run(args: &SupervisorArgs) -> Result<()> {
    let (message, descriptors) = Channel::from_stdin()?.receive().map_err(|_| anyhow!(NOT_FOR_USERS))?;
    rustix::thread::set_name(c"luna")?;
    let _log = log::start(None, ("LUNA_MOUNT", &args.dir));
    oom::protect();
    forward_signals(args)?;
    end_child(args.metrics_server);
    let mut supervised = match message {
        Message::HandOver(order) => replace(&order, descriptors, None)?,
        Message::Succeed(saved) => Supervised::restore(saved, descriptors)?,
        _ => bail!(NOT_FOR_USERS),
    };
    systemd::report(&args.dir);
    while let Some(next) = supervise(supervised, args)? {
        supervised = next;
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
        HAS_STOP_SIGNAL.fetch_or(signal != libc::SIGHUP, Ordering::SeqCst);
        let mut serving = SERVING.lock();
        IS_SERVING.wait_while(&mut serving, |daemon| daemon.is_none());
        MUST_STOP.fetch_or(signal != libc::SIGHUP, Ordering::SeqCst);
        if let Some((daemon, signal)) = serving.zip(Signal::from_named_raw(signal)) {
            let _ = kill_process(daemon, signal);
        }
    })?;
    Ok(SigSet::empty().thread_set_mask()?)
}

/// Waits for the end of a daemon that serves. Returns the next one, or `None` after an unmount.
fn supervise(mut supervised: Supervised, args: &SupervisorArgs) -> Result<Option<Supervised>> {
    if MUST_STOP.swap(false, Ordering::SeqCst) {
        supervised.daemon.signal(Signal::TERM);
    }
    *SERVING.lock() = Some(supervised.daemon.pid);
    IS_SERVING.notify_all();
    follow_upgrade(&mut supervised, args);
    let Supervised { daemon, mut rescuer, reply } = supervised;
    reply.into_iter().for_each(Reply::send);
    let last = std::iter::from_fn(|| daemon.next_message()).find(|(message, _)| matches!(message, Message::HandOver(_)));
    *SERVING.lock() = None;
    Rescuer::follow(&mut rescuer, &daemon);
    if let Some((Message::HandOver(order), descriptors)) = last {
        if let Some(socket) = descriptors.0.get(CONTROL) {
            // Commands take the process that has last called listen(2) for the daemon, and a reaped one for a crash.
            let _ = rustix::net::listen(socket, libc::SOMAXCONN);
        }
        daemon.reap()?;
        return replace(&order, descriptors, rescuer).map(Some);
    }
    if let Some(mut rescuer) = rescuer.take_if(|rescuer| rescuer.is_connected()) {
        return Ok(Some(Supervised { daemon: rescuer.after_exit(&daemon)?, rescuer: Some(rescuer), reply: None }));
    }
    let obstacle = daemon.announced.lock().obstacle.take().filter(|_| rescuer.is_none());
    match (require_success(&daemon), obstacle) {
        (Err(error), Some(obstacle)) => Err(give_up(anyhow!("{error}, and {obstacle}"))),
        (result, _) => result.map(|()| None),
    }
}

fn require_success(daemon: &Daemon) -> Result<()> {
    // A killed daemon may be impossible to reap until the guard has aborted its connection.
    ensure!(daemon.channel.wait(LIVENESS_INTERVAL), "the daemon has crashed or was killed");
    let status = daemon.reap()?;
    ensure!(status.success(), "the daemon has exited ({status})");
    Ok(())
}

/// Executes the program of the daemon, which has just proven itself. Returns if there is no need for that, or if it fails.
fn follow_upgrade(supervised: &mut Supervised, args: &SupervisorArgs) {
    // The exec would lose a signal that has not been forwarded yet.
    let Some(executable) = supervised.other_executable().filter(|_| !HAS_STOP_SIGNAL.load(Ordering::SeqCst)) else { return };
    let command = |channel| succession::command(&executable, &args.dir, args.guard.map(i32::cast_unsigned), channel);
    let Err(error) = supervised.save().map(command).and_then(succession::exec);
    tracing::warn!(%error, "the supervisor keeps running its previous version");
}

/// Starts the next daemon for `luna restart`.
fn replace(order: &Order, mut descriptors: Descriptors, mut rescuer: Option<Rescuer>) -> Result<Supervised> {
    let client = descriptors.require(CLIENT)?;
    let old_program = descriptors.require(OLD_PROGRAM)?;
    rescuer.iter_mut().try_for_each(|rescuer| rescuer.pass_on(&mut descriptors))?;
    let mut committed = None;
    let replaced =
        upgrade_or_roll_back(order, &old_program, descriptors).and_then(|(daemon, failure)| match commit(order, &daemon, failure) {
            Ok(line) => Ok((daemon, line)),
            Err(error) => {
                committed = Some(daemon);
                Err(error)
            }
        });
    let replaced = replaced.or_else(|error| {
        let Some(rescuer) = &mut rescuer else { return Err(error) };
        let daemon = match committed {
            Some(crashed) => rescuer.after_exit(&Daemon { program: old_program, ..crashed }),
            None => rescuer.after_failed_restart(&old_program, order.paused_at_ms),
        };
        let line =
            reply::failure(format!("{error:#}; the previous version has joined again, and 'luna status' lists any files that it lost"));
        Ok((daemon.context(error)?, line))
    });
    match replaced {
        Ok((daemon, line)) => Ok(Supervised { daemon, rescuer, reply: Some(Reply { client, line }) }),
        Err(error) => {
            let advice = "stop its VMs, unmount the volume and mount it again";
            let line = reply::failure(format!("the restart has failed, and this host has lost the volume: {error:#}; {advice}"));
            Reply { client, line }.send();
            Err(error.context("the restart has failed"))
        }
    }
}

/// Returns a daemon that is ready to commit, and why it is not the new one.
fn upgrade_or_roll_back(order: &Order, old_program: &File, mut descriptors: Descriptors) -> Result<(Daemon, Option<String>)> {
    let new_program = descriptors.require(NEW_PROGRAM)?;
    match start(&new_program, order, &descriptors, TimeLimits::UPGRADE) {
        Ok(daemon) => Ok((daemon, None)),
        Err(Failure { reason, .. }) => {
            tracing::error!(reason, "the new daemon has failed; rolling back");
            let daemon = roll_back(old_program, order, &descriptors);
            Ok((daemon.with_context(|| format!("the new daemon failed ({reason}), and so did the rollback"))?, Some(reason)))
        }
    }
}

/// Lets the daemon serve, and returns the reply.
fn commit(order: &Order, daemon: &Daemon, failure: Option<String>) -> Result<String> {
    let pause_ms = luna_lun::boottime_ms().saturating_sub(order.paused_at_ms);
    let version = daemon.commit()?;
    tracing::info!(version, pause_ms, "a new daemon serves the mount");
    Ok(match failure {
        None => reply::success(Restarted { previous_version: order.previous_version.clone(), version, pid: daemon.id(), pause_ms }),
        Some(reason) => reply::failure(format!("the new daemon has failed: {reason}; Luna {version} has resumed and VMs keep running")),
    })
}

fn roll_back(program: &File, order: &Order, descriptors: &Descriptors) -> Result<Daemon> {
    let begun = Instant::now();
    loop {
        match start(program, order, descriptors, TimeLimits::ROLLBACK) {
            Err(failure) if failure.may_be_outage && begun.elapsed() < Duration::from_millis(TimeLimits::ROLLBACK.total_ms) => {
                tracing::warn!(reason = failure.reason, "the rollback waits for the LUN");
                std::thread::sleep(RETRY_DELAY);
            }
            started => return started.map_err(|failure| anyhow!(failure.reason)),
        }
    }
}

/// Starts a successor and waits until it is ready to commit. After a failure, it has been reaped.
fn start(program: &File, order: &Order, descriptors: &Descriptors, mut limits: TimeLimits) -> Result<Daemon, Failure> {
    let daemon = Daemon::spawn(program, &order.arguments, (&Message::Resume, descriptors), None)?;
    let begun = Instant::now();
    let failure = loop {
        if !daemon.channel.wait(Duration::from_millis(limits.silence_ms)) || begun.elapsed() > Duration::from_millis(limits.total_ms) {
            break Some("it does not respond".into());
        }
        match daemon.channel.receive() {
            Ok((Message::Ready, _)) => return Ok(daemon),
            Ok((Message::Failed { reason, may_be_outage }, _)) => break Some(Failure { reason, may_be_outage }),
            Ok((Message::Needs(needed), _)) => limits.extend_to(needed),
            Ok(_) => {}
            Err(_) => break None,
        }
    };
    daemon.signal(Signal::KILL);
    let status = daemon.reap()?;
    Err(failure.unwrap_or_else(|| format!("it has exited ({status})").into()))
}
