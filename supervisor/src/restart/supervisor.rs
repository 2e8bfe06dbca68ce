//! The supervisor keeps a mount's descriptors open between two daemons, and starts the next daemon.
//!
//! It waits while a daemon serves. What follows depends on how that daemon ends:
//!
//! - For `luna restart`, the daemon *hands over*: it sends its saved state and its descriptors, and exits. The supervisor starts a
//!   *successor* with them, and rolls back if that fails. `replace_state` decides the steps, and `replace` performs them.
//! - After a crash or an eviction, the supervisor *rescues* a mount with the option `resume`: it starts a daemon that joins as a new
//!   member. `rescue_state` decides the steps, and `rescue` performs them.
//! - After any other exit, such as an unmount, the supervisor exits too.
//!
//! `relay` passes signals on to the daemon that serves. After an upgrade, the supervisor executes the daemon's program (`succession`).
//!
//! Invariant: if a daemon dies and no rescue replaces it, the supervisor exits, and the guard and the `on_evict` runner act as after any
//! crash.

use super::channel::{Channel, Message, Order};
use super::child::{Daemon, LIVENESS_INTERVAL};
use super::relay::Relay;
use super::replace::replace;
use super::rescue::{Rescuer, give_up};
use super::succession::{self, Supervised};
use crate::log::{self, LogFile};
use crate::{oom, signals, systemd};
use anyhow::{Result, anyhow, bail, ensure};
use luna_node::Descriptors;
use luna_node::mount::restart::CONTROL;
use luna_sys::mapper::stale;
use nix::sys::signal::SigSet;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

/// The hidden `luna` subcommand that calls [`run`].
pub const COMMAND: &str = luna_client::daemon::SUPERVISOR_COMMAND;
const NOT_FOR_USERS: &str = "only a daemon can run this";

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

/// How a daemon has stopped serving. It has not been reaped.
enum Ending {
    HandedOver { order: Order, descriptors: Descriptors },
    Exited,
}

/// What the mount is left with after the end of a daemon.
enum Next {
    Serving(Box<Supervised>),
    Unmounted,
}

/// Runs as the supervisor. stdin has the last message of the daemon or supervisor that this process was.
pub fn run(args: &SupervisorArgs) -> Result<()> {
    let (message, descriptors) = Channel::from_stdin()?.receive().map_err(|_| anyhow!(NOT_FOR_USERS))?;
    rustix::thread::set_name(c"luna")?;
    let _log = log::start(None, ("LUNA_MOUNT", &args.dir));
    oom::protect();
    let relay = forward_signals(args)?;
    end_child(args.metrics_server);
    let mut supervised = match message {
        Message::HandOver(order) => replace(&order, descriptors, None)?,
        Message::Succeed(saved) => Supervised::restore(saved, descriptors)?,
        _ => bail!(NOT_FOR_USERS),
    };
    systemd::report(&args.dir);
    while let Next::Serving(next) = supervise(supervised, &relay, args)? {
        supervised = *next;
    }
    systemd::report_unmounted();
    // The guard stays while attached images could not be stopped.
    if args.guard.is_some() && !stale::has_any(stale::owner_of_process(std::process::id())) {
        end_child(args.guard);
    }
    Ok(())
}

fn end_child(pid: Option<i32>) {
    if let Some(pid) = pid.and_then(Pid::from_raw) {
        let _ = kill_process(pid, Signal::KILL).and_then(|()| waitpid(Some(pid), WaitOptions::empty()));
    }
}

fn forward_signals(args: &SupervisorArgs) -> io::Result<Arc<Relay>> {
    for pid in &args.log_writer {
        signals::share_log_with_pid(*pid);
    }
    signals::act_as_daemon(LogFile::of_stderr())?;
    let relay = Relay::start()?;
    SigSet::empty().thread_set_mask()?;
    Ok(relay)
}

/// Waits for the end of a daemon that serves, and replaces it if the mount goes on.
fn supervise(mut supervised: Supervised, relay: &Relay, args: &SupervisorArgs) -> Result<Next> {
    relay.connect(supervised.daemon.pid);
    follow_upgrade(&mut supervised, relay, args);
    let Supervised { daemon, mut rescuer, reply } = supervised;
    if let Some(reply) = reply {
        reply.send();
    }
    let ending = wait_for_end(&daemon);
    relay.disconnect();
    Rescuer::follow(&mut rescuer, &daemon);
    match (ending, rescuer) {
        (Ending::HandedOver { order, descriptors }, rescuer) => {
            if let Some(socket) = descriptors.0.get(CONTROL) {
                // Commands identify the daemon as the last caller of listen(2), and would report a crash once it is reaped.
                let _ = rustix::net::listen(socket, libc::SOMAXCONN);
            }
            daemon.reap()?;
            let next = replace(&order, descriptors, rescuer)?;
            Ok(Next::Serving(Box::new(next)))
        }
        (Ending::Exited, Some(mut rescuer)) if rescuer.is_connected() => {
            let next = rescuer.after_exit(&daemon, &daemon.program)?;
            Ok(Next::Serving(Box::new(Supervised { daemon: next, rescuer: Some(rescuer), reply: None })))
        }
        (Ending::Exited, Some(_disconnected)) => require_success(&daemon).map(|()| Next::Unmounted),
        (Ending::Exited, None) => {
            // A daemon with the option `resume` has said why it cannot be rescued.
            let obstacle = daemon.announced.lock().obstacle.take();
            match (require_success(&daemon), obstacle) {
                (Ok(()), _) => Ok(Next::Unmounted),
                (Err(error), Some(obstacle)) => Err(give_up(anyhow!("{error}, and {obstacle}"))),
                (Err(error), None) => Err(error),
            }
        }
    }
}

fn wait_for_end(daemon: &Daemon) -> Ending {
    loop {
        match daemon.next_message() {
            Some((Message::HandOver(order), descriptors)) => return Ending::HandedOver { order, descriptors },
            Some(_) => {}
            None => return Ending::Exited,
        }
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
fn follow_upgrade(supervised: &mut Supervised, relay: &Relay, args: &SupervisorArgs) {
    let Some(executable) = supervised.other_executable() else { return };
    // The exec would lose a signal that has not been forwarded yet.
    if relay.is_stop_requested() {
        return;
    }
    let guard_pid = args.guard.map(i32::cast_unsigned);
    let Err(error) =
        supervised.save().and_then(|channel| succession::exec(succession::command(&executable, &args.dir, guard_pid, channel)));
    tracing::warn!(%error, "the supervisor keeps running its previous version");
}
