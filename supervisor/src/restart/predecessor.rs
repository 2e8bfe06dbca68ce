//! The running daemon's side of a restart: checks the new executable, and exits with its state.

use super::channel::{CLIENT, Channel, METRICS, Message, NEW_PROGRAM, OLD_PROGRAM, ON_EVICT, Order, STATE};
use super::child::OWN_PROGRAM;
use super::{check, succession};
use crate::log;
use crate::on_evict::Runner;
use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_control::names::STATE_FILE;
use luna_node::Descriptors;
use luna_node::MountedHost;
use luna_node::mount::restart::{RestartRequest, Restarter, SavedMount};
use rustix::fs::{MemfdFlags, memfd_create};
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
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
    /// The mirror that this daemon has got from its supervisor.
    pub mirror: Option<File>,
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
    device_owner: luna_sys::mapper::Number,
    process: Process,
}

impl Restartable {
    /// From now on, the mount accepts requests for a restart.
    pub fn new(host: MountedHost, process: Process) -> io::Result<Self> {
        let (sender, events) = mpsc::channel();
        let requests = sender.clone();
        let restarter = host.on_restart(move |request| drop(requests.send(Event::Restart(request))));
        let device = host.file_system().device().to_owned();
        let device_owner = host.device_owner();
        std::thread::Builder::new().name("luna-mount".into()).spawn(move || drop(sender.send(Event::Ended(host.wait()))))?;
        Ok(Self { restarter, events, device, device_owner, process })
    }

    /// Waits for the unmount. Call it from the main thread: if another one called exec, the guard would take the daemon for dead.
    pub fn wait(self) -> Result<()> {
        if let Some(supervisor) = &self.process.supervisor {
            supervisor.send(&Message::CanSupervise)?;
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

    fn restart(&self, request: &RestartRequest) -> Result<!> {
        let program = self.open_program(&request.program)?;
        let question = check::Question::new(self.restarter.requirements()?, &self.process.arguments_for(request));
        check::ask(&program, &question).with_context(|| format!("{} cannot take over", escaped(&request.program)))?;
        let log = self.process.log.as_deref().map(log::open).transpose()?;
        tracing::info!(program = %request.program.display(), "restarting the daemon");
        let new_runner = self.process.start_added_runner(request)?;
        let exit = |saved: &SavedMount, mut descriptors: Descriptors| {
            descriptors.put(CLIENT, request.client.try_clone()?);
            descriptors.put(NEW_PROGRAM, program.try_clone()?);
            if let Some(runner) = &new_runner {
                descriptors.put(ON_EVICT, runner.pipe()?);
                runner.report_mount(&self.device, self.device_owner);
            }
            self.process.exit(request, saved, descriptors, log.as_ref())
        };
        let Err(error) = self.restarter.hand_over(&exit);
        new_runner.into_iter().for_each(Runner::dismiss);
        Err(error.into())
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

    /// This may wait for systemd, so it comes before the pause. Every successor then inherits the runner like one of the first mount.
    fn start_added_runner(&self, request: &RestartRequest) -> Result<Option<Runner>> {
        let options = luna_client::fstab::split_options(request.options.as_deref().unwrap_or_default())?;
        let added = options.iter().rev().find_map(|option| option.strip_prefix("on_evict="));
        let (Some(program), None) = (added, &self.on_evict) else { return Ok(None) };
        let lasting_pid = if self.supervisor.is_some() { std::os::unix::process::parent_id() } else { std::process::id() };
        Runner::start_watching(lasting_pid, Path::new(program.trim_matches('"')), &self.dir, self.log.as_deref()).map(Some)
    }

    fn arguments_for(&self, request: &RestartRequest) -> Vec<OsString> {
        let added = request.options.iter().flat_map(|options| ["-o".into(), options.into()]);
        self.arguments.iter().cloned().chain(added).collect()
    }

    fn exit(&self, request: &RestartRequest, saved: &SavedMount, mut descriptors: Descriptors, log: Option<&File>) -> io::Result<!> {
        let mut state = File::from(memfd_create(STATE_FILE, MemfdFlags::CLOEXEC)?);
        state.write_all(&saved.encode()?)?;
        descriptors.put(STATE, state);
        descriptors.put(OLD_PROGRAM, File::open(OWN_PROGRAM)?);
        self.pass_on(&mut descriptors)?;
        let order =
            Order { arguments: self.arguments_for(request), previous_version: self.version.into(), paused_at_ms: saved.paused_at_ms };
        if let Some(supervisor) = &self.supervisor {
            supervisor.send_with(&Message::HandOver(order), &descriptors)?;
            signal_hook::low_level::exit(0);
        }
        let (ours, theirs) = Channel::pair()?;
        ours.send_with(&Message::HandOver(order), &descriptors)?;
        self.become_supervisor(theirs, log)
    }

    pub(super) fn become_supervisor(&self, channel: Channel, log: Option<&File>) -> io::Result<!> {
        let mut command = succession::command(OWN_PROGRAM, &self.dir, self.guard_pid, channel);
        command.args(self.metrics_pid.map(|pid| format!("--metrics-server={pid}")));
        if !self.is_in_foreground {
            command.env_remove("NOTIFY_SOCKET");
        }
        if let Some(log) = log {
            command.stderr(log.try_clone()?);
        }
        succession::exec(command)
    }
}
