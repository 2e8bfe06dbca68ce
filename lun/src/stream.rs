//! A connected TCP or Unix socket with the options that the NBD client and the server need.
//!
//! Invariant: no call waits forever for a peer that has disappeared, because TCP sockets have keepalive and a user timeout. Sockets are
//! blocking; the data queue passes `DONTWAIT` with each call.
//!
//! **A peer that does not read for a while.** The user timeout also ends a connection if the kernel keeps bytes for which the receive buffer of
//! the peer has no room. It must: these bytes could arrive late, after the host that has sent them was stopped. A server that is only busy would
//! lose its clients in this way. With [`Stream::keep_window_open`], the kernel gets only what the peer has room for.

use std::io::{self, IoSlice, Read, Write};
use std::net::{Shutdown, TcpStream, ToSocketAddrs};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{RecvFlags, SendAncillaryBuffer, SendFlags, sockopt};

use crate::{LeaseGate, LunSpec};
use luna_sys::polling::AdaptivePoll;

/// `TCP_USER_TIMEOUT`: a connection breaks when sent bytes are unacknowledged for so long. This is D of the lease arithmetic in
/// `docs/internals/recovery.md`.
pub(crate) const USER_TIMEOUT: Duration = Duration::from_secs(5);
/// Send buffer of Unix sockets in bytes. With the default of 208 KiB, a transfer of 1 MiB blocks several times.
const UNIX_BUFFER: usize = 4 << 20;
/// How often to look whether the receive buffer of the peer has room again. Nothing reports it.
const WINDOW_CHECK: Duration = Duration::from_millis(1);

/// How much the peer accepts.
#[derive(Debug)]
struct Window {
    /// Bytes for which the receive buffer of the peer has room, as far as known.
    room: AtomicUsize,
    /// Checked before each part of a long request.
    gate: Option<Arc<LeaseGate>>,
    /// How long a blocking call waits for room.
    patience: Duration,
}

/// A connection between an NBD client and its server.
#[derive(Debug)]
pub struct Stream {
    socket: Socket,
    /// Identifies this connection to `luna serve`, which ends it when a new connection replaces it. 0: the server does not support this.
    pub(crate) session: u64,
    /// How often the server had lost its cache when this connection was made.
    pub(crate) instance: u64,
    /// Number of plain writes that were complete before this connection was made.
    pub(crate) written_before: u64,
    /// `None`: the kernel may keep what the peer has no room for.
    window: Option<Window>,
}

#[derive(Debug)]
enum Socket {
    Tcp(TcpStream),
    Unix(UnixStream),
}

impl From<TcpStream> for Stream {
    fn from(stream: TcpStream) -> Self {
        Self::new(Socket::Tcp(stream))
    }
}

impl From<UnixStream> for Stream {
    fn from(stream: UnixStream) -> Self {
        Self::new(Socket::Unix(stream))
    }
}

impl Stream {
    fn new(socket: Socket) -> Self {
        Self { socket, session: 0, instance: 0, written_before: 0, window: None }
    }

    /// Connects to the server of `spec`. `timeout` applies to TCP, for all addresses of the host together.
    pub(crate) fn connect(spec: &LunSpec, timeout: Duration) -> io::Result<Self> {
        match spec {
            LunSpec::Nbd { host, port, .. } => {
                let deadline = Instant::now() + timeout;
                let mut last = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
                for addr in (host.as_str(), *port).to_socket_addrs()? {
                    let left = deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(10));
                    match TcpStream::connect_timeout(&addr, left) {
                        Ok(stream) => return Self::from(stream).tuned(),
                        Err(error) => last = error,
                    }
                }
                Err(last)
            }
            LunSpec::NbdUnix { socket, .. } => Self::from(UnixStream::connect(socket)?).tuned(),
            LunSpec::Path(_) => Err(io::Error::new(io::ErrorKind::Unsupported, "not an NBD address")),
        }
    }

    /// Sets the socket options. Call it for accepted sockets too.
    pub fn tuned(self) -> io::Result<Self> {
        match &self.socket {
            Socket::Tcp(stream) => {
                stream.set_nodelay(true)?;
                sockopt::set_socket_keepalive(stream, true)?;
                sockopt::set_tcp_keepidle(stream, Duration::from_secs(2))?;
                sockopt::set_tcp_keepintvl(stream, Duration::from_secs(1))?;
                sockopt::set_tcp_keepcnt(stream, 3)?;
                sockopt::set_tcp_user_timeout(stream, USER_TIMEOUT.as_millis() as u32)?;
            }
            Socket::Unix(stream) => {
                // Exceeding the system limit needs CAP_NET_ADMIN. Without it, use the limit.
                if sockopt::set_socket_send_buffer_size_force(stream, UNIX_BUFFER).is_err() {
                    sockopt::set_socket_send_buffer_size(stream, UNIX_BUFFER)?;
                }
            }
        }
        Ok(self)
    }

    /// From now on, the kernel gets only bytes for which the peer has room. The rest of a request waits here, behind `gate`. A blocking call
    /// waits for `patience`. Not for Unix sockets, which have no time limit.
    pub(crate) fn keep_window_open(&mut self, gate: Option<Arc<LeaseGate>>, patience: Duration) {
        if matches!(self.socket, Socket::Tcp(_)) {
            self.window = Some(Window { room: AtomicUsize::new(0), gate, patience });
        }
    }

    /// Sets the time limit of blocking receives and sends.
    pub fn set_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        match &self.socket {
            Socket::Tcp(s) => s.set_read_timeout(timeout).and_then(|()| s.set_write_timeout(timeout)),
            Socket::Unix(s) => s.set_read_timeout(timeout).and_then(|()| s.set_write_timeout(timeout)),
        }
    }

    /// Ends both directions. Wakes all threads that wait on the socket. An error means that it had already ended, so it is ignored.
    pub fn shutdown(&self) {
        let _ = match &self.socket {
            Socket::Tcp(s) => s.shutdown(Shutdown::Both),
            Socket::Unix(s) => s.shutdown(Shutdown::Both),
        };
    }

    /// Makes the kernel discard unsent bytes when the socket closes. Otherwise they could arrive later.
    pub(crate) fn discard_unsent(&self) {
        if let Socket::Tcp(stream) = &self.socket {
            let _ = sockopt::set_socket_linger(stream, Some(Duration::ZERO));
        }
    }

    /// Receives up to `buf.len()` bytes. With `wait`, waits for data up to the timeout. `Ok(0)`: the peer has closed the connection.
    pub fn recv(&self, buf: &mut [u8], wait: bool) -> io::Result<usize> {
        let flags = if wait { RecvFlags::empty() } else { RecvFlags::DONTWAIT };
        let (count, _) = rustix::net::recv(self, buf, flags)?;
        Ok(count)
    }

    /// Receives at least one byte. Busy-polls for up to `spin` if `polling` allows it, then waits up to the timeout.
    pub fn recv_polling(&self, buf: &mut [u8], spin: Duration, polling: &mut AdaptivePoll) -> io::Result<usize> {
        let received = polling.poll(spin, || match self.recv(buf, false) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => None,
            other => Some(other),
        });
        received.unwrap_or_else(|| self.recv(buf, true))
    }

    /// Sends as many bytes of `parts` as fit into the send buffer, and returns their number. With `wait`, waits for space first. Never
    /// raises SIGPIPE.
    pub fn send(&self, parts: &[IoSlice<'_>], wait: bool) -> io::Result<usize> {
        let (Some(window), Socket::Tcp(socket)) = (&self.window, &self.socket) else { return self.hand_over(parts, wait) };
        let wanted = parts.iter().map(|part| part.len()).sum();
        let room = window.find_room(socket, wanted, wait)?;
        let sent = if room < wanted { self.hand_over(&first_bytes(parts, room), wait) } else { self.hand_over(parts, wait) }?;
        window.room.fetch_sub(sent, Ordering::Relaxed);
        Ok(sent)
    }

    /// Bytes that the kernel keeps because the peer has not acknowledged them.
    #[cfg(test)]
    pub(crate) fn unacknowledged(&self) -> io::Result<usize> {
        match &self.socket {
            Socket::Tcp(socket) => unacknowledged(socket),
            Socket::Unix(_) => Ok(0),
        }
    }

    /// Whether the peer had no room at the last call of [`Stream::send`].
    fn waits_for_room(&self) -> bool {
        self.window.as_ref().is_some_and(|window| window.room.load(Ordering::Relaxed) == 0)
    }

    fn hand_over(&self, parts: &[IoSlice<'_>], wait: bool) -> io::Result<usize> {
        let flags = SendFlags::NOSIGNAL | if wait { SendFlags::empty() } else { SendFlags::DONTWAIT };
        Ok(rustix::net::sendmsg(self, parts, &mut SendAncillaryBuffer::default(), flags)?)
    }

    /// Like [`Stream::wait`], but also returns when `wake` is readable.
    pub(crate) fn wait_with(streams: &[(&Self, bool, bool)], wake: BorrowedFd<'_>, timeout: Duration) -> io::Result<bool> {
        Self::wait_on(streams, Some(wake), timeout)
    }

    /// Waits until one of the streams is ready or the time is over; true: one is ready. The flags say whether to wait for data to receive
    /// and for space to send.
    pub fn wait(streams: &[(&Self, bool, bool)], timeout: Duration) -> io::Result<bool> {
        Self::wait_on(streams, None, timeout)
    }

    fn wait_on(streams: &[(&Self, bool, bool)], wake: Option<BorrowedFd<'_>>, mut timeout: Duration) -> io::Result<bool> {
        let mut fds: Vec<PollFd<'_>> = Vec::with_capacity(streams.len() + 1);
        for (stream, input, output) in streams {
            let mut flags = PollFlags::empty();
            flags.set(PollFlags::IN, *input);
            if *output && stream.waits_for_room() {
                timeout = timeout.min(WINDOW_CHECK);
            } else {
                flags.set(PollFlags::OUT, *output);
            }
            fds.push(PollFd::new(*stream, flags));
        }
        fds.extend(wake.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)));
        let timeout = Timespec::try_from(timeout).map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
        match poll(&mut fds, Some(&timeout)) {
            Ok(count) => Ok(count > 0),
            Err(rustix::io::Errno::INTR) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}

impl Window {
    /// Bytes that may be sent now; fewer than `wanted` if the peer has no room for all. With `wait`, waits until there is room for some.
    fn find_room(&self, socket: &TcpStream, wanted: usize, wait: bool) -> io::Result<usize> {
        let known = self.room.load(Ordering::Relaxed);
        if known >= wanted {
            return Ok(known);
        }
        let until = Instant::now() + self.patience;
        loop {
            let room = free_window(socket)?;
            self.room.store(room, Ordering::Relaxed);
            if room > 0 && self.gate.as_ref().is_none_or(|gate| gate.is_open()) {
                return Ok(room);
            }
            if !wait || Instant::now() >= until || self.gate.as_ref().is_some_and(|gate| gate.is_closed_forever()) {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            std::thread::sleep(WINDOW_CHECK);
        }
    }
}

/// Bytes that the kernel keeps because the peer has not acknowledged them.
fn unacknowledged(socket: &TcpStream) -> io::Result<usize> {
    /// The same on every architecture Linux runs on here.
    const SIOCOUTQ: libc::Ioctl = 0x5411;
    let mut bytes: libc::c_int = 0;
    // SAFETY: the descriptor is open for the whole call, which writes one int to the pointer; it points at a live int.
    let answer = unsafe { libc::ioctl(socket.as_raw_fd(), SIOCOUTQ, &raw mut bytes) };
    if answer == 0 { Ok(bytes as usize) } else { Err(io::Error::last_os_error()) }
}

/// Bytes for which the receive buffer of the peer has room now. `usize::MAX`: the kernel does not tell (before Linux 5.4).
fn free_window(socket: &TcpStream) -> io::Result<usize> {
    /// Offset of `tcpi_snd_wnd` in `struct tcp_info`.
    const WINDOW_AT: usize = 228;
    // first: an acknowledgement between the two calls makes the result too small, never too large
    let queued = unacknowledged(socket)?;
    let mut info = [0_u8; WINDOW_AT + 4];
    let mut len = info.len() as libc::socklen_t;
    // SAFETY: the descriptor is open for the whole call, which writes at most `len` bytes to `info`; `info` has that length.
    if unsafe { libc::getsockopt(socket.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_INFO, info.as_mut_ptr().cast(), &raw mut len) } != 0 {
        return Err(io::Error::last_os_error());
    }
    if (len as usize) < info.len() {
        return Ok(usize::MAX);
    }
    let window = u32::from_ne_bytes([info[WINDOW_AT], info[WINDOW_AT + 1], info[WINDOW_AT + 2], info[WINDOW_AT + 3]]);
    Ok((window as usize).saturating_sub(queued))
}

/// The first `len` bytes of `parts`.
fn first_bytes<'a>(parts: &'a [IoSlice<'_>], mut len: usize) -> Vec<IoSlice<'a>> {
    let mut first = Vec::with_capacity(parts.len());
    for part in parts {
        let count = len.min(part.len());
        first.push(IoSlice::new(&part[..count]));
        len -= count;
        if len == 0 {
            break;
        }
    }
    first
}

impl AsFd for Stream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match &self.socket {
            Socket::Tcp(s) => s.as_fd(),
            Socket::Unix(s) => s.as_fd(),
        }
    }
}

impl Read for &Stream {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.recv(buf, true)
    }
}

impl Write for &Stream {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.send(&[IoSlice::new(buf)], true)
    }

    fn write_vectored(&mut self, bufs: &[IoSlice<'_>]) -> io::Result<usize> {
        self.send(bufs, true)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Whether a call may succeed if it is repeated: no data yet, a signal, or a timeout.
pub fn is_again(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted | io::ErrorKind::TimedOut)
}
