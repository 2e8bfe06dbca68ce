//! Turns this process into a supervisor by exec, so that its children and systemd keep the process that they know.

use super::channel::{CLIENT, Channel, DAEMON, Message, NEW_PROGRAM, Succession};
use super::child::{Announced, Daemon, OWN_PROGRAM};
use super::rescue::Rescuer;
use crate::signals;
use anyhow::{Context, Result};
use luna_client::daemon::SUPERVISOR_COMMAND;
use luna_node::Descriptors;
use nix::sys::signal::{SigSet, SigmaskHow};
use rustix::process::Pid;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

/// The reply to a `luna restart`. It is sent last, so that the command returns when all processes have been replaced.
pub(super) struct Reply {
    pub(super) client: File,
    pub(super) line: String,
}

impl Reply {
    pub(super) fn send(mut self) {
        let _ = self.client.write_all(self.line.as_bytes());
    }
}

/// A supervisor with a running daemon.
pub(super) struct Supervised {
    pub(super) daemon: Daemon,
    pub(super) rescuer: Option<Rescuer>,
    pub(super) reply: Option<Reply>,
}

impl Supervised {
    /// Returns the stdin of the next supervisor.
    pub(super) fn save(&mut self) -> io::Result<Channel> {
        Rescuer::follow(&mut self.rescuer, &self.daemon);
        let mut descriptors = Descriptors::default();
        for (name, kept) in self.rescuer.iter().flat_map(|rescuer| &rescuer.kept.0) {
            descriptors.put(name, kept.try_clone()?);
        }
        descriptors.put(DAEMON, self.daemon.channel.0.try_clone()?);
        descriptors.put(NEW_PROGRAM, self.daemon.program.try_clone()?);
        if let Some(reply) = &self.reply {
            descriptors.put(CLIENT, reply.client.try_clone()?);
        }
        let succession = Succession {
            daemon: self.daemon.id().cast_signed(),
            rescue: self.rescuer.as_ref().map(|rescuer| rescuer.state.clone()),
            obstacle: self.daemon.announced.lock().obstacle.clone(),
            reply: self.reply.as_ref().map_or_default(|reply| reply.line.clone()),
        };
        let (ours, theirs) = Channel::pair()?;
        ours.send_with(&Message::Succeed(succession), &descriptors).map(|()| theirs)
    }

    pub(super) fn restore(saved: Succession, mut descriptors: Descriptors) -> Result<Self> {
        let daemon = Daemon {
            pid: Pid::from_raw(saved.daemon).context("there is no daemon")?,
            channel: Channel(descriptors.require(DAEMON)?),
            program: descriptors.require(NEW_PROGRAM)?,
            announced: Announced { obstacle: saved.obstacle, ..Announced::default() }.into(),
        };
        let reply = descriptors.take(CLIENT).map(|client| Reply { client, line: saved.reply });
        Ok(Self { daemon, reply, rescuer: saved.rescue.map(|state| Rescuer { state, kept: descriptors }) })
    }

    /// The executable of the daemon, if it should replace that of this process. The program that was started may only be a wrapper.
    pub(super) fn other_executable(&self) -> Option<String> {
        let executable = format!("/proc/{}/exe", self.daemon.id());
        let identity = |path: &str| std::fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
        let can_supervise = self.daemon.announced.lock().can_supervise;
        (can_supervise && identity(&executable)? != identity(OWN_PROGRAM)?).then_some(executable)
    }
}

/// The command line of a supervisor. Later releases must accept it.
pub(super) fn command(executable: &str, dir: &Path, guard_pid: Option<u32>, channel: Channel) -> Command {
    let mut command = Command::new(executable);
    command.arg0("luna").arg(SUPERVISOR_COMMAND).arg(dir).stdin(channel.0);
    command.args(signals::log_writers().iter().map(|pid| format!("--log-writer={pid}")));
    command.args(guard_pid.map(|pid| format!("--guard={pid}")));
    command
}

/// Call it from the main thread, because the children take the end of that thread for the death of their parent.
pub(super) fn exec(mut command: Command) -> io::Result<!> {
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
