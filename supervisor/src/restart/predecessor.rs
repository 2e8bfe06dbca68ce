//! The running daemon's side of a restart: checks the new executable, and exits with its state.

use super::channel::{CLIENT, Channel, METRICS, Message, NEW_PROGRAM, OLD_PROGRAM, ON_EVICT, Order, STATE};
use super::child::OWN_PROGRAM;
use super::{check, supervisor};
use crate::{log, signals};
use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_control::names::STATE_FILE;
use luna_node::Descriptors;
use luna_node::MountedHost;
use luna_node::mount::restart::{RestartRequest, Restarter, SavedMount};
use nix::sys::signal::{SigSet, SigmaskHow};
use rustix::fs::{MemfdFlags, memfd_create};
use std::convert::Infallible;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::net::TcpListener;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{self, Receiver};

/// What a daemon passes on besides its mount.
#[derive(Default)]
pub struct Process {
    /// That of this executable.
    pub version: &'static str,
    /// The mount point.
    pub dir: PathBuf,
    /// The command line of a daemon of this mount.
    pub arguments: Vec<OsString>,
    /// It was started with `--foreground`.
    pub is_in_foreground: bool,
    /// The log, unless it is stderr.
    pub log: Option<PathBuf>,
    /// The socket of the mount option `metrics`.
    pub metrics: Option<TcpListener>,
    /// The process that aborts the FUSE connection if the daemon dies.
    pub guard_pid: Option<u32>,
    /// The process that serves the metrics.
    pub metrics_pid: Option<u32>,
    /// The pipe to the `on_evict` runner.
    pub on_evict: Option<File>,
    /// `None` unless a supervisor has started this daemon.
    pub supervisor: Option<Channel>,
}

enum Event {
    Restart(RestartRequest),
    Ended(Result<(), luna_node::NodeError>),
}

/// A mount that accepts restarts.
pub struct Restartable {
    restarter: Restarter,
    events: Receiver<Event>,
    device: String,
    process: Process,
}

impl Restartable {
    /// From now on, the mount accepts requests for a restart.
    pub fn new(host: MountedHost, process: Process) -> io::Result<Self> {
        let (sender, events) = mpsc::channel();
        let requests = sender.clone();
        let restarter = host.on_restart(move |request| drop(requests.send(Event::Restart(request))));
        let device = host.file_system().device().to_owned();
        std::thread::Builder::new().name("luna-mount".into()).spawn(move || drop(sender.send(Event::Ended(host.wait()))))?;
        Ok(Self { restarter, events, device, process })
    }

    /// Waits for the unmount. Call it from the main thread: if another one called exec, the guard would take the daemon for dead.
    pub fn wait(self) -> Result<()> {
        if let Some(supervisor) = &self.process.supervisor {
            supervisor.send(&Message::Serving { version: self.process.version.into() })?;
        }
        loop {
            match self.events.recv()? {
                Event::Ended(result) => return Ok(result?),
                Event::Restart(mut request) => {
                    let Err(error) = self.restart(&request);
                    let reason = one_line(&error);
                    tracing::warn!(reason, "refused a restart");
                    let reply = luna_control::reply::failure(format!("the daemon was not restarted and keeps running: {reason}"));
                    let _ = request.client.write_all(reply.as_bytes());
                }
            }
        }
    }

    fn restart(&self, request: &RestartRequest) -> Result<Infallible> {
        let program = self.open_program(&request.program)?;
        let question = check::Question::new(self.restarter.requirements()?, &self.process.arguments);
        check::ask(&program, &question).with_context(|| format!("{} cannot take over", escaped(&request.program)))?;
        let log = self.process.log.as_deref().map(log::open).transpose()?;
        tracing::info!(program = %request.program.display(), "restarting the daemon");
        let exit = |saved: &SavedMount, mut descriptors: Descriptors| {
            descriptors.put(CLIENT, request.client.try_clone()?);
            descriptors.put(NEW_PROGRAM, program.try_clone()?);
            self.process.exit(saved, descriptors, log.as_ref())
        };
        Ok(self.restarter.hand_over(&exit)?)
    }

    fn open_program(&self, path: &Path) -> Result<File> {
        let mounts = luna_client::mounts::all_luna()?;
        let is_on_volume = mounts.iter().any(|mount| mount.device == self.device && path.starts_with(&mount.dir));
        ensure!(!is_on_volume, "{} is on the volume itself; install it on a local file system", escaped(path));
        File::open(path).with_context(|| format!("cannot open {}", escaped(path)))
    }
}

impl Process {
    pub(super) fn pass_on(&self, descriptors: &mut Descriptors) -> io::Result<()> {
        if let Some(listener) = &self.metrics {
            descriptors.put(METRICS, listener.try_clone()?);
        }
        if let Some(pipe) = &self.on_evict {
            descriptors.put(ON_EVICT, pipe.try_clone()?);
        }
        Ok(())
    }

    fn exit(&self, saved: &SavedMount, mut descriptors: Descriptors, log: Option<&File>) -> io::Result<Infallible> {
        let mut state = File::from(memfd_create(STATE_FILE, MemfdFlags::CLOEXEC)?);
        state.write_all(&saved.encode()?)?;
        descriptors.put(STATE, state);
        descriptors.put(OLD_PROGRAM, File::open(OWN_PROGRAM)?);
        self.pass_on(&mut descriptors)?;
        let order = Order { arguments: self.arguments.clone(), previous_version: self.version.into(), paused_at_ms: saved.paused_at_ms };
        if let Some(supervisor) = &self.supervisor {
            supervisor.send_with(&Message::HandOver(order), &descriptors)?;
            signal_hook::low_level::exit(0);
        }
        let (ours, theirs) = Channel::pair()?;
        ours.send_with(&Message::HandOver(order), &descriptors)?;
        self.become_supervisor(theirs, log)
    }

    pub(super) fn become_supervisor(&self, channel: Channel, log: Option<&File>) -> io::Result<Infallible> {
        let mut command = Command::new(OWN_PROGRAM);
        command.arg0("luna").arg(supervisor::COMMAND).arg(&self.dir).stdin(channel.0);
        command.args(signals::log_writers().iter().map(|pid| format!("--log-writer={pid}")));
        command.args(self.metrics_pid.map(|pid| format!("--metrics-server={pid}")));
        command.args(self.guard_pid.map(|pid| format!("--guard={pid}")));
        if !self.is_in_foreground {
            command.env_remove("NOTIFY_SOCKET");
        }
        if let Some(log) = log {
            command.stderr(log.try_clone()?);
        }
        // exec resets the handlers, so signals must wait until the supervisor has its own.
        let mask = SigSet::all().thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
        // The supervisor and the successor keep the daemon's priority, because they must start within the lease on a busy host.
        let error = command.exec();
        // The failed call has reset SIGPIPE, and has left the descriptors in stdin.
        luna_client::signals::disarm([libc::SIGPIPE])?;
        mask.thread_set_mask()?;
        Channel::from_stdin()?;
        Err(error)
    }
}
