//! Client for the control socket of a mount's daemon.
//!
//! The daemon listens on a Unix socket that belongs to the mounted file system (`luna_node::commands::control`). The crate `luna_control` has the
//! commands and their replies; this file finds the socket, sets the time limits, and words the errors.
//!
//! Invariants: every wait has a time limit, so a daemon that hangs cannot block the command. A request reaches only the daemon of the mount
//! on this path. If it gets no answer, [`Absence::of`] its error says why.

use crate::absence::{Absence, NoAnswer, advice_for_lost_socket};
use crate::escape::escaped;
use crate::mounts::{self, Mount};
use crate::processes;
use crate::refusal::{advise_remount, reported_error};
use anyhow::{Context, Result, anyhow, bail};
use luna_control::{AskError, Command, Reply, Status, client::send, disks::Disks, reply::Leaving};
use luna_sys::process::ProcessHandle;
use luna_sys::procfs;
use rustix::process::{Pid, Signal, geteuid};
use serde::de::DeserializeOwned;
use std::{
    io::{BufRead, BufReader, Error, ErrorKind},
    os::unix::{fs::MetadataExt, net::UnixStream},
    path::Path,
    time::Duration,
};

/// Time limit of a reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit of a reply for which the daemon has nothing to do. Without it, the command goes on.
const QUICK_REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// The state of the mount on `dir`.
pub fn status(dir: &Path) -> Result<Reply<Status>> {
    ask(dir, &Command::Status)
}

/// Like [`status`], but fails with [`Restarting`] instead of waiting for a long restart.
pub fn prompt_status(dir: &Path) -> Result<Reply<Status>> {
    while let Some(restarting) = Restarting::find(dir) {
        if restarting.elapsed >= QUICK_REPLY_TIMEOUT {
            return Err(restarting.into());
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    status(dir)
}

/// No daemon replies, because its supervisor is replacing it.
#[derive(Debug, thiserror::Error)]
#[error("the daemon of {} has been restarting for {} s; its I/O waits for the new daemon", escaped(.dir), .elapsed.as_secs())]
pub struct Restarting {
    dir: std::path::PathBuf,
    elapsed: Duration,
}

impl Restarting {
    /// Between two daemons, the supervisor of every release listens on the socket and holds the saved state.
    fn find(dir: &Path) -> Option<Self> {
        let pid = peer_pid(&try_connect(dir)?).filter(|pid| is_supervisor(*pid))?;
        let name = format!("/memfd:{}", luna_control::names::STATE_FILE);
        let mut files = std::fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten().map(|entry| entry.path());
        let state = files.find(|file| file.read_link().is_ok_and(|target| target.to_string_lossy().starts_with(&name)))?;
        Some(Self { dir: dir.into(), elapsed: state.metadata().ok()?.modified().ok()?.elapsed().ok()? })
    }
}

/// Whether the daemon that has failed to answer with this error, or its successor, may still be serving the mount.
pub fn may_be_serving(error: &anyhow::Error) -> bool {
    error.is::<Restarting>() || matches!(Absence::of(error), Some(Absence::SocketLost | Absence::Silent))
}

fn reject_if_restarting(dir: &Path) -> Result<()> {
    Restarting::find(dir).map_or(Ok(()), |restarting| Err(restarting.into()))
}

/// The images that all hosts have open on the volume of the mount on `dir`.
pub fn disks(dir: &Path) -> Result<Disks> {
    let reply = ask(dir, &Command::Disks)?;
    // an empty list would say that no image is in use
    reply
        .unreadable
        .map_or(Ok(reply.fields), |why| bail!("cannot parse the list of images that the daemon of {} reports: {why}", escaped(dir)))
}

/// Sends a command to the daemon of the mount on `dir`. Returns its reply; an error that it reports is an error here.
pub fn ask<T: DeserializeOwned + Default>(dir: &Path, command: &Command) -> Result<Reply<T>> {
    ask_with_timeout(dir, command, REPLY_TIMEOUT)
}

/// [`ask`] with another time limit.
pub fn ask_with_timeout<T: DeserializeOwned + Default>(dir: &Path, command: &Command, timeout: Duration) -> Result<Reply<T>> {
    let stream = connect(dir)?;
    stream.set_read_timeout(Some(timeout))?;
    match luna_control::ask(&stream, command) {
        Ok(reply) => Ok(reply),
        Err(AskError::Send(e)) => {
            connect(dir).and(Err(e).with_context(|| format!("cannot send a command to the daemon of {}", escaped(dir))))
        }
        Err(AskError::Receive(e)) => {
            reject_if_restarting(dir)?;
            if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) {
                return Err(e).context(silence(dir, peer_pid(&stream)));
            }
            connect(dir).and(Err(e).with_context(|| format!("the daemon of {} does not reply", escaped(dir))))
        }
        Err(AskError::Failed(error)) => Err(reported_error(dir, &error)),
        // A dying successor may still hold the socket.
        Err(AskError::Empty) if matches!(command, Command::Restart { .. }) => {
            bail!("the daemon of {} has exited during the restart; see 'luna status'", escaped(dir))
        }
        Err(e @ (AskError::Empty | AskError::NotJson(_))) => {
            if matches!(e, AskError::Empty) {
                // fails if the daemon has exited, unless its supervisor keeps the socket
                connect(dir)?;
                if peer_pid(&stream).is_some_and(|pid| is_supervisor(pid) || !processes::is_alive(pid.cast_unsigned())) {
                    bail!(
                        "the daemon of {} has exited during the command, which may have taken effect; see 'luna status', and try again",
                        escaped(dir)
                    );
                }
            }
            bail!("the daemon of {} does not know the command '{command}'", escaped(dir))
        }
    }
}

/// [`ask_with_timeout`] for a command that the daemon of the previous release may not know. Its error then says what to do.
pub fn ask_recent<T: DeserializeOwned + Default>(dir: &Path, command: &Command, timeout: Duration) -> Result<Reply<T>> {
    ask_with_timeout(dir, command, timeout).map_err(|error| advise_remount(dir, error))
}

/// Connects to the daemon of the mount on `dir`, for a command with several replies. If that fails, it sends a request to the mount, so a daemon
/// must not call this for its own.
pub fn connect(dir: &Path) -> Result<UnixStream> {
    let mount = mounts::at(dir)?.with_context(|| format!("{} is not mounted", escaped(dir)))?;
    open_socket(&mount).map_err(|cause| explain_no_connection(dir, &mount, &cause))
}

/// Like [`connect`], but never touches the mount.
fn try_connect(dir: &Path) -> Option<UnixStream> {
    open_socket(&mounts::at(dir).ok()??).ok()
}

fn open_socket(mount: &Mount) -> std::io::Result<UnixStream> {
    let stream = UnixStream::connect(luna_control::names::socket_path(&mount.device))?;
    stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
    stream.set_write_timeout(Some(REPLY_TIMEOUT))?;
    Ok(stream)
}

fn explain_no_connection(dir: &Path, mount: &Mount, cause: &Error) -> anyhow::Error {
    let shown = escaped(dir);
    if !geteuid().is_root() {
        // others cannot even see whether there is a daemon
        return anyhow!("only root can query the daemon of {shown}: run this as root");
    }
    let socket = luna_control::names::socket_path(&mount.device);
    let failure = format!("cannot connect to the daemon of {shown} at {}: {cause}", escaped(socket));
    if !mount.is_luna() {
        return anyhow!(failure);
    }
    let absence = Absence::probe(mount);
    let message = match absence {
        Absence::Exited => format!(
            "the daemon of {shown} has exited; stop the processes that use the mount, run 'luna umount {}', then mount again",
            crate::paste::path(dir)
        ),
        Absence::SocketLost => format!("{failure}; the daemon is still running; {}", advice_for_lost_socket(dir)),
        Absence::Silent => return silence(dir, socket_owner(mount)).into(),
    };
    NoAnswer { absence, message }.into()
}

fn silence(dir: &Path, pid: Option<i32>) -> NoAnswer {
    let shown = escaped(dir);
    let message = match pid {
        Some(pid) => {
            format!("the daemon of {shown} (process {pid}) does not reply; if it was stopped, continue it with 'kill -CONT {pid}'")
        }
        None => format!("the daemon of {shown} does not reply; check it on the host"),
    };
    NoAnswer { absence: Absence::Silent, message }
}

/// A question to the daemon that it answers after the unmount: whether this host has left the cluster.
pub struct Farewell {
    stream: BufReader<UnixStream>,
    had_stopped: bool,
}

/// How a daemon has exited.
#[derive(Debug, PartialEq, Eq)]
pub struct Parting {
    /// Data of processes that it could not write.
    pub lost_bytes: u64,
    /// Why this host could not leave the cluster. `None`: it has left.
    pub trouble: Option<String>,
    /// This host had stopped using the volume before.
    pub had_stopped: bool,
}

impl Farewell {
    /// Asks the daemon of the mount on `dir`. Call it before the unmount. `None`: there is no daemon, or it has already left.
    pub fn ask(dir: &Path) -> Option<Self> {
        let stream = try_connect(dir)?;
        stream.set_read_timeout(Some(QUICK_REPLY_TIMEOUT)).ok()?;
        send(&stream, &Command::AwaitLeave).ok()?;
        let mut stream = BufReader::new(stream);
        match next_line(&mut stream) {
            // without a reply the daemon is busy, and `result` reads it
            None => Some(Self { stream, had_stopped: false }),
            Some(Leaving::Waits { stopped, .. }) => Some(Self { stream, had_stopped: stopped }),
            Some(Leaving::Ended { .. }) => None,
        }
    }

    /// Like [`Self::result`], for a daemon that may need up to `limit` to leave.
    pub fn result_within(self, limit: Duration) -> Parting {
        let _ = self.stream.get_ref().set_read_timeout(Some(limit));
        self.result()
    }

    /// Call it when the daemon has exited.
    pub fn result(mut self) -> Parting {
        let mut reply = next_line(&mut self.stream);
        if let Some(Leaving::Waits { stopped, .. }) = reply {
            self.had_stopped = stopped;
            reply = next_line(&mut self.stream);
        }
        let ended = || "its daemon exited first".to_owned();
        let (trouble, lost_bytes) = match reply {
            Some(Leaving::Ended { left, why, lost_bytes }) => ((!left).then(|| why.unwrap_or_else(ended)), lost_bytes),
            Some(Leaving::Waits { .. }) | None => (Some(ended()), 0),
        };
        Parting { lost_bytes, trouble, had_stopped: self.had_stopped }
    }
}

/// The next line of the replies to `await-leave`, if there is one.
fn next_line(stream: &mut BufReader<UnixStream>) -> Option<Leaving> {
    let mut line = String::new();
    let _ = stream.read_line(&mut line);
    serde_json::from_str(&line).ok()
}

/// The daemon process behind a mount.
#[derive(Debug)]
pub struct Daemon {
    pid: i32,
    handle: ProcessHandle,
    /// Its parent after `luna restart`, which exits last.
    supervisor: Option<ProcessHandle>,
}

/// The hidden `luna` subcommand of a supervisor.
pub const SUPERVISOR_COMMAND: &str = "supervise";
/// The last argument of a daemon that a supervisor has started.
pub const SUCCESSOR_FLAG: &str = "--successor";

/// Whether the daemon of the mount on `dir` accepts connections. One that does not may still be running; see [`has_exited`].
pub fn is_listening(dir: &Path) -> bool {
    try_connect(dir).is_some()
}

/// Whether the kernel confirms that the daemon of the mount on `dir` has exited.
pub fn has_exited(dir: &Path) -> bool {
    connect(dir).is_err_and(|error| Absence::of(&error) == Some(Absence::Exited))
}

/// The daemon of the mount on `dir`, even if it has lost its socket. `None` if it has exited, or runs outside this PID namespace.
pub fn daemon(dir: &Path) -> Option<Daemon> {
    let mount = mounts::at(dir).ok()??;
    let pid = Pid::from_raw(open_socket(&mount).map_or_else(|_| socket_owner(&mount), |stream| peer_pid(&stream))?)?;
    let handle = ProcessHandle::open(pid).ok()?;
    Some(Daemon { pid: pid.as_raw_nonzero().get(), handle, supervisor: supervisor_of(pid) })
}

/// The process that has bound the control socket of a mount. The kernel remembers the path of a socket after its file was deleted.
fn socket_owner(mount: &Mount) -> Option<i32> {
    let path = format!(" {}", luna_control::names::socket_path(&mount.device).display());
    let is_owner = |pid: &u32| {
        let files: Vec<_> = processes::open_files(*pid).filter_map(|link| link.read_link().ok()).collect();
        let is_roots = std::fs::metadata(format!("/proc/{pid}")).is_ok_and(|process| process.uid() == 0);
        if !is_roots || !files.contains(&"/dev/fuse".into()) {
            return false;
        }
        // The last two columns are the inode and the path.
        let sockets = std::fs::read(format!("/proc/{pid}/net/unix")).unwrap_or_default();
        let sockets = String::from_utf8_lossy(&sockets);
        let mut inodes = sockets.lines().filter_map(|line| line.strip_suffix(&path)?.rsplit(' ').next());
        inodes.any(|inode| files.contains(&format!("socket:[{inode}]").into()))
    };
    // A supervisor keeps a copy of its daemon's socket.
    processes::process_ids().into_iter().filter(is_owner).map(u32::cast_signed).min_by_key(|pid| is_supervisor(*pid))
}

fn parent_of(pid: i32) -> Option<i32> {
    procfs::field(&procfs::read(format!("/proc/{pid}/status")), "PPid")?.parse().ok()
}

fn supervisor_of(daemon: Pid) -> Option<ProcessHandle> {
    let parent = parent_of(daemon.as_raw_nonzero().get())?;
    let supervises = is_supervisor(parent) || is_future_supervisor(parent, daemon.as_raw_nonzero().get());
    ProcessHandle::open(Pid::from_raw(parent).filter(|_| supervises)?).ok()
}

/// With the option `resume`, `luna mount` returns just before the daemon's parent gets the command line of a supervisor.
fn is_future_supervisor(parent: i32, daemon: i32) -> bool {
    let program = |pid: i32| std::fs::read_link(format!("/proc/{pid}/exe")).ok();
    let is_successor =
        std::fs::read(format!("/proc/{daemon}/cmdline")).is_ok_and(|line| line.ends_with(format!("\0{SUCCESSOR_FLAG}\0").as_bytes()));
    is_successor && program(parent).is_some_and(|of_parent| Some(of_parent) == program(daemon))
}

fn is_supervisor(pid: i32) -> bool {
    std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.starts_with(format!("luna\0{SUPERVISOR_COMMAND}\0").as_bytes()))
}

/// A daemon that listens on its control socket.
pub struct ListeningDaemon {
    /// The process ID, as the socket reports it.
    pub pid: i32,
    /// The device number of its file system.
    pub device: String,
}

/// The daemons with a control socket below the root directory `root`, whether or not their mounts are visible.
pub fn listening_daemons(root: &Path) -> Vec<ListeningDaemon> {
    let any_socket = luna_control::names::socket_path("");
    let dir = root.join(any_socket.parent().and_then(|dir| dir.strip_prefix("/").ok()).unwrap_or(root));
    let listener = |entry: std::fs::DirEntry| {
        let device = entry.file_name().to_str()?.strip_suffix(".sock")?.to_owned();
        let pid = peer_pid(&UnixStream::connect(entry.path()).ok()?)?;
        Some(ListeningDaemon { pid, device })
    };
    std::fs::read_dir(dir).into_iter().flatten().flatten().filter_map(listener).collect()
}

fn peer_pid(stream: &UnixStream) -> Option<i32> {
    luna_sys::peer::Peer::of(stream).ok()?.pid
}

impl Daemon {
    /// The process ID.
    pub fn pid(&self) -> i32 {
        self.pid
    }

    /// The ID of the process that has made the mount: the supervisor, if there is one.
    pub fn mounter_pid(&self) -> i32 {
        self.supervisor.as_ref().and_then(|_| parent_of(self.pid)).unwrap_or(self.pid)
    }

    /// Kills the process (SIGKILL), and its supervisor, which might replace it. The other hosts then recover this host.
    pub fn kill(&self) {
        self.supervisor.iter().for_each(|supervisor| _ = supervisor.signal(Signal::KILL));
        self.crash();
    }

    /// Kills only the process itself.
    pub fn crash(&self) {
        let _ = self.handle.signal(Signal::KILL);
    }

    /// Waits until the process has exited. `false` if it still runs after `limit`.
    pub fn wait(&self, limit: Duration) -> Result<bool> {
        Ok(self.handle.wait(limit)? && self.supervisor.as_ref().map_or(Ok(true), |supervisor| supervisor.wait(limit))?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn a_supervisor_is_found_before_it_has_its_command_line() -> Result<()> {
        use std::process::Stdio;
        for (last_argument, is_supervised) in [("--successor", true), ("--foreground", false)] {
            let script = format!("sh -c 'echo $$; read line' {last_argument}; true");
            let mut parent = std::process::Command::new("sh").args(["-c", &script]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
            let mut child = String::new();
            BufReader::new(parent.stdout.take().context("no output")?).read_line(&mut child)?;
            let found = Pid::from_raw(child.trim().parse()?).and_then(supervisor_of);
            parent.wait()?;
            assert_eq!(found.is_some(), is_supervised);
        }
        Ok(())
    }

    #[test]
    fn a_daemon_that_could_not_leave_also_tells_what_was_lost() {
        let parting = |replies: &str| {
            let (mut daemon, stream) = UnixStream::pair().expect("a pair");
            daemon.write_all(replies.as_bytes()).expect("written");
            drop(daemon);
            Farewell { stream: BufReader::new(stream), had_stopped: false }.result()
        };
        let ends =
            |lost_bytes, trouble: Option<&str>, had_stopped| Parting { lost_bytes, trouble: trouble.map(str::to_owned), had_stopped };
        assert_eq!(parting("{\"left\":true,\"lost_bytes\":0}\n"), ends(0, None, false));
        assert_eq!(parting("{\"left\":false,\"why\":\"away\",\"lost_bytes\":7}\n"), ends(7, Some("away"), false));
        // a busy daemon
        assert_eq!(parting("{\"waits\":true,\"stopped\":true}\n{\"left\":true}\n"), ends(0, None, true));
        assert_eq!(parting(""), ends(0, Some("its daemon exited first"), false));
    }
}
