//! The control socket of a mount: a Unix socket for root. A request is one line, the reply is JSON (`status`).
//!
//! `luna status DIR`, `luna umount DIR` and other commands use it. The socket has the device number of the file system as its name, not the
//! mount point. The kernel gives this number to one file system at a time, in all containers, and the mount table has it for each path that
//! leads there. So a command reaches the right daemon also by a bind mount, or after the mount was moved. Two paths can never be mistaken for
//! each other.

use luna_control::names::{SOCKETS, socket_path};
use parking_lot::{Mutex, MutexGuard};
use rustix::event::{PollFd, PollFlags, poll};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Longest request in bytes. A path has up to 4096, and each of them can take six bytes in a request.
const MAX_LINE: u64 = 32 << 10;

/// Executes a request and returns the reply. A command that takes long can use the stream to detect that the client has disconnected.
pub type Answer = dyn Fn(&str, &UnixStream) -> String + Send + Sync;

/// A control socket with its thread. Dropping it removes the socket.
pub struct Control {
    path: PathBuf,
    /// Number of the socket's inode. The kernel gives the device number to another mount after the unmount.
    ino: u64,
    stop: Arc<AtomicBool>,
    pub(crate) socket: Arc<Socket>,
}

/// The listening socket, which a restart passes on together with the connections in its backlog.
pub(crate) struct Socket {
    pub(crate) listener: UnixListener,
    /// Locked while a connection is accepted. Each command in progress has a reference to the value.
    commands: Mutex<Arc<()>>,
}

impl Socket {
    /// If no command is in progress, accepts none until the guard is dropped.
    pub(crate) fn pause_if_idle(&self) -> Option<MutexGuard<'_, Arc<()>>> {
        Some(self.commands.lock()).filter(|commands| Arc::strong_count(commands) == 1)
    }

    fn accept(&self) -> Option<(UnixStream, Arc<()>)> {
        poll(&mut [PollFd::new(&self.listener, PollFlags::IN)], None).ok()?;
        let commands = self.commands.lock();
        let (stream, _) = self.listener.accept().ok()?;
        Some((stream, Arc::clone(&commands)))
    }
}

impl Control {
    /// Starts to serve requests for the mount with this device number with `answer`.
    pub fn start(device: &str, answer: Arc<Answer>) -> std::io::Result<Self> {
        let path = socket_path(device);
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(SOCKETS)?;
        // left by a daemon that was killed
        let _ = std::fs::remove_file(&path);
        let listener = UnixListener::bind(&path)?;
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600))?;
        Self::serve(device, listener, answer)
    }

    /// Like [`Self::start`], with a socket that is already bound.
    pub(crate) fn serve(device: &str, listener: UnixListener, answer: Arc<Answer>) -> std::io::Result<Self> {
        let path = socket_path(device);
        let ino = std::fs::symlink_metadata(&path).map_or(0, |socket| socket.ino());
        // Clients take the process that has last called listen(2) for the daemon.
        rustix::net::listen(&listener, libc::SOMAXCONN)?;
        listener.set_nonblocking(true)?;
        let socket = Arc::new(Socket { listener, commands: Mutex::default() });
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let listening = Arc::clone(&socket);
        luna_sys::threads::spawn("luna-control", move || {
            for (stream, in_progress) in std::iter::repeat_with(|| listening.accept()).flatten() {
                if stopped.load(Ordering::Acquire) {
                    return;
                }
                let answer = Arc::clone(&answer);
                let _ = luna_sys::threads::spawn("luna-control-1", move || {
                    serve_request(stream, &*answer);
                    drop(in_progress);
                });
            }
        })?;
        Ok(Self { path, ino, stop, socket })
    }
}

impl Drop for Control {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Release);
        if std::fs::symlink_metadata(&self.path).is_ok_and(|now| now.ino() == self.ino) {
            let _ = UnixStream::connect(&self.path);
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

fn serve_request(stream: UnixStream, answer: &Answer) {
    let _ = stream.set_read_timeout(Some(Duration::from_secs(5)));
    let _ = stream.set_write_timeout(Some(Duration::from_secs(5)));
    let mut line = String::new();
    if BufReader::new((&stream).take(MAX_LINE)).read_line(&mut line).is_err() {
        return;
    }
    // the end of a line that was cut could name another LUN or file
    let is_whole = line.ends_with('\n') || (line.len() as u64) < MAX_LINE;
    let reply = if is_whole { answer(line.trim(), &stream) } else { "{\"error\":\"the command is too long\"}\n".into() };
    let _ = (&stream).write_all(reply.as_bytes());
}
