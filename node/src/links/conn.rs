//! One TCP connection to another host, after the handshake: receives frames, and sends frames without blocking the caller.
//!
//! A sender writes directly to the socket if the socket accepts the bytes, so a message needs no switch between threads. The rest waits in
//! a backlog for a task of the network thread ([`Conn::write_backlog`]). The connection is closed if the backlog grows too large, or if the
//! peer accepts or acknowledges no bytes within the user timeout.
//!
//! Invariant: frames are encrypted (`noise`) and put in order under one mutex. So the nonces reach the peer in order, although several
//! threads send. Retries are in `link`.

use crate::links::noise::{Opener, Sealer, SecureSession};
use crate::links::polling::poll_briefly;
use crate::links::wire::{self, Frame, FrameReader, FrameRef};
use luna_sys::AdaptivePoll;
use nix::sys::socket::sockopt::TcpMaxSeg;
use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::net::{SendFlags, Shutdown, sockopt};
use std::io;
use std::os::fd::AsFd;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::Notify;
use tokio::task::yield_now;
use tokio::time::timeout;

/// Limit for unsent bytes. Beyond it, the connection is closed.
const MAX_BACKLOG: usize = 64 << 20;
/// At this size, held bytes are sent.
const MAX_HELD: usize = 4 << 10;
/// Larger buffers are freed when they are empty.
const MAX_KEPT_BUFFER: usize = 1 << 20;
/// The connection is closed if the peer does not accept or acknowledge bytes for this time.
const USER_TIMEOUT: Duration = Duration::from_secs(4);

/// A packet of 1280 bytes without the headers of IPv6 and TCP.
const MAX_SEGMENT: u32 = 1220;

/// Number of receives without polling, after polling did not pay.
const POLL_PAUSE: i32 = 32;

/// Repetitions of a segment after which it counts as unanswered.
const UNANSWERED_RESENDS: u8 = 2;

/// The beginning of the kernel's `struct tcp_info`, in words. Its length differs between kernels.
#[derive(Clone, Copy)]
struct TcpInfo;
nix::getsockopt_impl!(TcpInfo, libc::IPPROTO_TCP, libc::TCP_INFO, [u32; 15], nix::sys::socket::sockopt::GetStruct<[u32; 15]>);

/// Sets no-delay, keepalive and the user timeout. Call it before the first byte is sent.
pub fn tune(stream: impl AsFd) -> io::Result<()> {
    let stream = stream.as_fd();
    sockopt::set_tcp_nodelay(stream, true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, Duration::from_secs(2))?;
    sockopt::set_tcp_keepintvl(stream, Duration::from_secs(1))?;
    sockopt::set_tcp_keepcnt(stream, 3)?;
    sockopt::set_tcp_user_timeout(stream, USER_TIMEOUT.as_millis() as u32)?;
    Ok(())
}

/// Limits the size of TCP segments, in both directions of connections that are made from now on. Call it before `connect`, or for a listener.
/// A switch that passes only small packets then does no harm: the path must carry the smallest MTU of IPv6. Otherwise each long message would
/// be lost, on all connections, while keepalives and short messages pass.
pub fn limit_segments(socket: &impl AsFd) -> io::Result<()> {
    Ok(nix::sys::socket::setsockopt(socket, TcpMaxSeg, &MAX_SEGMENT)?)
}

struct Outbox {
    seal: Sealer,
    /// Buffer for one frame before encryption.
    plain: Vec<u8>,
    /// Encrypted bytes not sent yet.
    backlog: Vec<u8>,
    /// Number of bytes that [`Conn::write_backlog`] is sending. If not 0, no other thread may send.
    writing: usize,
    /// Frames wait in the backlog for [`Conn::release`].
    held: bool,
}

/// The sending half of a connection. The connection ends when either side closes it.
pub struct Conn {
    stream: OwnedWriteHalf,
    out: Mutex<Outbox>,
    /// Notified when bytes wait in the backlog, and when the connection ends.
    more: Notify,
    closed: AtomicBool,
    /// One side closed the connection because of silence or errors. So its end does not mean that the peer's process has ended.
    given_up: AtomicBool,
}

/// The receiving half of a connection.
pub struct Incoming {
    stream: OwnedReadHalf,
    open: Opener,
    frames: FrameReader,
    polling: AdaptivePoll,
}

/// Makes a connection of a socket after [`tune`] and the handshake.
pub fn new(stream: TcpStream, session: SecureSession) -> (Arc<Conn>, Incoming) {
    let (read, write) = stream.into_split();
    let out = Outbox { seal: session.seal, plain: Vec::new(), backlog: Vec::new(), writing: 0, held: false };
    let closed = AtomicBool::new(false);
    let given_up = AtomicBool::new(false);
    let conn = Conn { stream: write, out: Mutex::new(out), more: Notify::new(), closed, given_up };
    (Arc::new(conn), Incoming { stream: read, open: session.open, frames: FrameReader::default(), polling: AdaptivePoll::new(POLL_PAUSE) })
}

impl Incoming {
    /// The next frame, of at most `max` bytes, if it has already arrived. After an error, the connection must be closed.
    pub fn next_buffered(&mut self, max: usize) -> io::Result<Option<Frame>> {
        loop {
            let mut plain = self.open.plain();
            let before = plain.len();
            let found = self.frames.next(&mut plain, max)?;
            let used = before - plain.len();
            self.open.consume(used);
            if found.is_some() || !self.open.decrypt_next()? {
                return Ok(found);
            }
        }
    }

    /// Waits for the next frame of at most `max` bytes. After an error, the connection must be closed.
    pub async fn next(&mut self, max: usize) -> io::Result<Frame> {
        loop {
            match self.next_buffered(max)? {
                Some(f) => return Ok(f),
                None => self.receive().await?,
            }
        }
    }

    /// Waits for more bytes.
    pub async fn receive(&mut self) -> io::Result<()> {
        let space = self.open.free_space();
        let size = space.len();
        let mut read = pin!(self.stream.read(space));
        let n = match poll_briefly(&mut self.polling, read.as_mut()).await {
            Some(n) => n?,
            None => read.await?,
        };
        if n == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.open.received(n);
        if n == size {
            // much data is waiting: let the other connections go first
            yield_now().await;
        }
        Ok(())
    }
}

impl Conn {
    /// Sends a frame, or queues it if the socket is not ready.
    pub fn send(&self, f: &FrameRef<'_>) {
        if !self.is_closed() && !self.push(f) {
            self.close();
        }
    }

    /// False if the connection must be closed.
    fn push(&self, f: &FrameRef<'_>) -> bool {
        let mut out = self.out.lock();
        let Outbox { seal, plain, backlog, .. } = &mut *out;
        plain.clear();
        wire::frame_into(f, plain);
        let is_first = backlog.is_empty();
        if !seal.seal(plain, backlog) {
            return false;
        }
        if plain.capacity() > MAX_KEPT_BUFFER {
            *plain = Vec::new();
        }
        if out.held && out.backlog.len() < MAX_HELD {
            return true;
        }
        let may_send = is_first || out.held;
        out.held = false;
        self.flush(&mut out, may_send)
    }

    /// Sends the backlog, as far as the socket accepts it and if no other thread is sending. False if the connection must be closed.
    fn flush(&self, out: &mut Outbox, may_send: bool) -> bool {
        let Outbox { backlog, writing, .. } = out;
        if may_send && *writing == 0 {
            match rustix::net::send(self.stream.as_ref(), backlog, SendFlags::DONTWAIT | SendFlags::NOSIGNAL) {
                Ok(n) if n == backlog.len() => backlog.clear(),
                Ok(n) => drop(backlog.drain(..n)),
                Err(Errno::AGAIN | Errno::INTR) => {}
                Err(Errno::PIPE | Errno::CONNRESET) => return false,
                Err(_) => {
                    // a time-out, or no route: the peer's process may still run
                    self.given_up.store(true, Ordering::Release);
                    return false;
                }
            }
        }
        if backlog.len() + *writing > MAX_BACKLOG {
            self.given_up.store(true, Ordering::Release);
            return false;
        }
        if !backlog.is_empty() {
            self.more.notify_one();
        } else if backlog.capacity() > MAX_KEPT_BUFFER {
            *backlog = Vec::new();
        }
        true
    }

    /// From now on frames are held, to be sent together with fewer system calls. The network thread does so while it handles the frames that
    /// have arrived together. It must not wait before it calls [`Self::release`].
    pub fn hold(&self) {
        let mut out = self.out.lock();
        out.held = out.backlog.is_empty() && out.writing == 0;
    }

    /// Sends the held frames.
    pub fn release(&self) {
        let mut out = self.out.lock();
        if std::mem::take(&mut out.held) && !out.backlog.is_empty() && !self.flush(&mut out, true) {
            drop(out);
            self.close();
        }
    }

    /// Sends what [`Self::send`] has queued, until the connection ends.
    pub async fn write_backlog(&self) {
        let mut chunk = Vec::new();
        while self.take_backlog(&mut chunk) {
            if chunk.is_empty() {
                self.more.notified().await;
            } else if let Err(e) = self.write_all(&chunk).await {
                let ended = matches!(e.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset);
                return if ended { self.close() } else { self.give_up() };
            }
        }
    }

    /// Exchanges the backlog for `chunk`, whose bytes are sent. False: the connection has ended.
    fn take_backlog(&self, chunk: &mut Vec<u8>) -> bool {
        if chunk.capacity() > MAX_KEPT_BUFFER {
            *chunk = Vec::new();
        }
        chunk.clear();
        let mut out = self.out.lock();
        std::mem::swap(chunk, &mut out.backlog);
        out.writing = chunk.len();
        !self.is_closed()
    }

    async fn write_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            timeout(USER_TIMEOUT, self.stream.writable()).await??;
            match self.stream.try_write(bytes) {
                Ok(n) => bytes = &bytes[n..],
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }

    /// Closes the connection because the peer was silent for too long or sent invalid data.
    pub fn give_up(&self) {
        // also if it is closed: another thread may have seen its end first
        self.given_up.store(true, Ordering::Release);
        if !self.is_closed() {
            // tell the peer if it still receives: otherwise it would conclude that this process has ended
            self.send(&FrameRef::GivingUp);
        }
        self.close();
    }

    /// The peer reported that it gives the connection up. So its process still runs.
    pub fn was_given_up(&self) {
        self.given_up.store(true, Ordering::Release);
        self.close();
    }

    /// Whether the peer's side ended the connection, which suggests that its process has ended.
    pub fn was_reset(&self) -> bool {
        // a thread that is sending may have met a time-out, and notes it under this mutex
        drop(self.out.lock());
        !self.given_up.load(Ordering::Acquire)
    }

    /// For how long the other machine has acknowledged nothing, if this host has sent and repeated something. Its kernel answers even if the
    /// process there gets no processor time or is stopped. So the machine is off, or this network to it is cut.
    pub fn unanswered_ms(&self) -> Option<u32> {
        let info = nix::sys::socket::getsockopt(self.stream.as_ref(), TcpInfo).ok()?;
        let resends = info[0].to_ne_bytes()[2];
        let unacked = info[6];
        let last_ack_ms = info[14];
        (unacked > 0 && resends >= UNANSWERED_RESENDS).then_some(last_ack_ms)
    }

    /// Ends the connection. [`Incoming::next`] then returns an error.
    pub fn close(&self) {
        if !self.closed.swap(true, Ordering::AcqRel) {
            let _ = rustix::net::shutdown(self.stream.as_ref(), Shutdown::Both);
            self.more.notify_one();
        }
    }

    /// Whether it ended.
    pub fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }
}

impl Drop for Conn {
    fn drop(&mut self) {
        self.close();
    }
}
