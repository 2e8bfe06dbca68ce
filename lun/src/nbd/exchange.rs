//! One request and its reply, over a connection that has no other request in flight.

use std::io::{self, IoSlice, Read};
use std::time::{Duration, Instant};

use luna_format::{Block, BlockNo};

use super::ending::shutting_down;
use super::wire::{self, REPLY_BYTES, Reply, Request, cmd};
use crate::BLOCK_BYTES;
use crate::stream::Stream;
use luna_sys::polling::AdaptivePoll;

/// Busy-poll time for a reply before sleeping. A server with a memory cache replies within it; a disk that really flushes does not.
const SPIN: Duration = Duration::from_micros(40);
/// Waits without polling after too many failures.
const PAUSE: i32 = 32;

pub(super) struct Conn {
    pub(super) stream: Stream,
    /// Handle of the last request.
    handle: u64,
    polling: AdaptivePoll,
    /// When the last request completed.
    pub(super) used: Instant,
}

impl Conn {
    pub(super) fn new(stream: Stream) -> Self {
        Self { stream, handle: 0, polling: AdaptivePoll::new(PAUSE), used: Instant::now() }
    }
}

/// A request.
pub(super) struct Call<'a> {
    pub(super) op: &'static str,
    pub(super) command: u16,
    pub(super) flags: u16,
    pub(super) offset: u64,
    pub(super) len: u32,
    pub(super) payload: &'a [&'a [u8]],
    /// A flush follows over the same connection. If that breaks, both are repeated, or both fail.
    pub(super) then_flush: bool,
}

/// Reads a block over a connection that nothing else uses yet. `None`: the server cannot read it.
pub(super) fn read_first(stream: Stream, block: BlockNo) -> io::Result<(Stream, Option<Block>)> {
    let mut conn = Conn::new(stream);
    let mut content = Block::zeroed();
    let call = Call {
        op: "read",
        command: cmd::READ,
        flags: 0,
        offset: block * BLOCK_BYTES,
        len: BLOCK_BYTES as u32,
        payload: &[],
        then_flush: false,
    };
    let error = exchange(&mut conn, &call, Some(&mut content.0), &|| false)?;
    Ok((conn.stream, (error == 0).then_some(content)))
}

/// Asked after the time limit of the socket: whether to go on waiting.
pub(super) type Waits<'a> = &'a dyn Fn() -> bool;

/// Sends one request and reads its reply. `Ok`: the error number of the server, 0 for success. `Err`: the connection is broken.
pub(super) fn exchange(conn: &mut Conn, call: &Call<'_>, into: Option<&mut [u8]>, waits: Waits<'_>) -> io::Result<u32> {
    conn.handle += 1;
    let request = Request { flags: call.flags, command: call.command, handle: conn.handle, offset: call.offset, len: call.len };
    let head = request.encode();
    let mut parts = Vec::with_capacity(1 + call.payload.len());
    parts.push(IoSlice::new(&head));
    parts.extend(call.payload.iter().map(|part| IoSlice::new(part)));
    send_all(&conn.stream, &mut parts)?;

    let mut head = [0; REPLY_BYTES];
    let mut got = match &into {
        Some(buf) if buf.len() <= 64 << 10 => return small_read(conn, into, waits),
        _ => check_received(conn.stream.recv_polling(&mut head, SPIN, &mut conn.polling), waits)?,
    };
    let mut stream = &conn.stream;
    while got < REPLY_BYTES {
        got += check_received(stream.read(&mut head[got..]), waits)?;
    }
    let error = check_reply(&head, conn.handle)?;
    if let (0, Some(buf)) = (error, into) {
        let mut got = 0;
        while got < buf.len() {
            got += check_received(stream.read(&mut buf[got..]), waits)?;
        }
    }
    Ok(error)
}

/// Reads header and payload with one receive. This is safe because no other reply can follow: only one request is in flight.
fn small_read(conn: &mut Conn, into: Option<&mut [u8]>, waits: Waits<'_>) -> io::Result<u32> {
    let Some(buf) = into else { return Ok(0) };
    let mut both = [0; REPLY_BYTES + (64 << 10)];
    let mut got = 0;
    let mut want = REPLY_BYTES + buf.len();
    let mut error = 0;
    while got < want {
        let before = got;
        got += check_received(conn.stream.recv_polling(&mut both[got..want], SPIN, &mut conn.polling), waits)?;
        if before < REPLY_BYTES && got >= REPLY_BYTES {
            error = check_reply(&both, conn.handle)?;
            if error != 0 {
                want = REPLY_BYTES;
            }
        }
    }
    if error == 0 {
        buf.copy_from_slice(&both[REPLY_BYTES..want]);
    }
    Ok(error)
}

fn check_reply(head: &[u8], handle: u64) -> io::Result<u32> {
    match Reply::decode(head) {
        Some(reply) if reply.handle == handle && reply.error == wire::SHUTDOWN => Err(shutting_down()),
        Some(reply) if reply.handle == handle => Ok(reply.error),
        _ => Err(io::Error::new(io::ErrorKind::InvalidData, "malformed reply from the server")),
    }
}

/// Turns a closed connection or a timeout into an error that breaks the connection.
fn check_received(result: io::Result<usize>, waits: Waits<'_>) -> io::Result<usize> {
    match result {
        Ok(0) => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the server closed the connection")),
        Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(0),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock && waits() => Ok(0),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            Err(io::Error::new(io::ErrorKind::TimedOut, "the server sent no reply in time"))
        }
        other => other,
    }
}

fn send_all(stream: &Stream, mut parts: &mut [IoSlice<'_>]) -> io::Result<()> {
    while !parts.is_empty() {
        // a system call accepts at most 1024 parts
        let window = parts.len().min(512);
        match stream.send(&parts[..window], true) {
            Ok(count) => IoSlice::advance_slices(&mut parts, count),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "the server accepts no more data"));
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
