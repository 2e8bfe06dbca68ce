//! One connection of `luna serve`: executes requests in order of arrival.
//!
//! One receive call takes all requests that have arrived. Their replies are collected and sent with one call. So a client with 32
//! requests in flight costs two socket calls per batch, not two per request. With `--delay`, a reply waits until it is due (see
//! `late.rs`), while the connection accepts more requests.
//!
//! Invariants:
//! * An invalid request (outside the export, too long) gets an error reply, and its payload is skipped. Only a wrong magic number ends the
//!   connection, because then the start of the next request is unknown.
//! * The `cut` flag of a fence is checked before each request. After a fence no request starts.
//! * Each flush and forced write goes through [`Shared::store`], which knows whether the disk has lost writes.
//! * A client that does not read its replies for [`CLIENT_TIMEOUT`] is disconnected.

use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rustix::io::Errno;

use crate::greet;
use crate::late::DelayedReplies;
use crate::shared::Shared;
use luna_lun::syscall::{flush_error, is_unsupported, punch, write_once, zero_range};
use luna_lun::wire::{MAX_REQUEST, REPLY_BYTES, REQUEST_BYTES, Reply, Request, cmd, error_of};
use luna_lun::{AlignedBuf, Durability, Stream, is_again};
use luna_sys::AdaptivePoll;

/// Maximum bytes per receive call, unless one request is longer.
const RECEIVE: usize = 256 << 10;
/// Initial size of the reply buffer. A full buffer is sent before all received requests are done.
const REPLIES: usize = 256 << 10;
/// Timeout for sending replies, and for the rest of a partly received request.
const CLIENT_TIMEOUT: Duration = Duration::from_mins(1);
/// Busy-poll time for the next request before sleeping. Longer than the time until a client at depth 1 sends its next request.
const SPIN: Duration = Duration::from_micros(80);

/// Serves a connection until it ends.
pub(crate) fn serve(shared: &Shared, stream: Stream) {
    let Ok(stream) = stream.tuned().map(Arc::new) else { return };
    let Ok(client) = shared.registry.register(None, &stream) else { return };
    match greet::greet(shared, &stream, &client) {
        Ok(true) => {}
        Ok(false) => return,
        Err(error) => {
            tracing::debug!(%error, "handshake failed");
            return;
        }
    }
    if stream.set_timeout(Some(CLIENT_TIMEOUT)).is_err() {
        return;
    }
    let mut connection = Connection {
        shared,
        cut: &client.cut,
        stream: &stream,
        input: AlignedBuf::new(RECEIVE),
        start: 0,
        end: 0,
        output: AlignedBuf::new(REPLIES),
        filled: 0,
        skip: None,
        polling: AdaptivePoll::new(64),
        delayed: DelayedReplies::new(shared.delay, shared.flush_delay),
    };
    while !client.cut.load(Ordering::SeqCst) {
        match connection.serve_batch() {
            Ok(true) => {}
            Ok(false) => break,
            Err(error) => {
                tracing::debug!(%error, "connection ended");
                break;
            }
        }
    }
    stream.shutdown();
}

struct Connection<'a> {
    shared: &'a Shared,
    /// Set when this connection must not start another request.
    cut: &'a AtomicBool,
    stream: &'a Stream,
    /// Received bytes are in `input[start..end]`.
    input: AlignedBuf,
    start: usize,
    end: usize,
    /// Unsent replies are in `output[..filled]`.
    output: AlignedBuf,
    filled: usize,
    /// Payload bytes of an invalid request that must still be skipped, and the reply for afterwards.
    skip: Option<(u64, Reply)>,
    polling: AdaptivePoll,
    delayed: DelayedReplies,
}

impl Connection<'_> {
    /// Executes all complete requests in the buffer, sends the replies, and receives more. False: the connection ends.
    fn serve_batch(&mut self) -> io::Result<bool> {
        let mut need = REQUEST_BYTES;
        loop {
            if let Some((left, reply)) = self.skip {
                let count = left.min((self.end - self.start) as u64);
                self.start += count as usize;
                if count < left {
                    self.skip = Some((left - count, reply));
                    break;
                }
                self.skip = None;
                self.reply(reply)?;
            }
            let have = self.end - self.start;
            if have < REQUEST_BYTES {
                break;
            }
            let mut head = [0; REQUEST_BYTES];
            head.copy_from_slice(&self.input.bytes()[self.start..self.start + REQUEST_BYTES]);
            let Some(request) = Request::decode(&head) else {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "malformed request"));
            };
            let payload = if request.command == cmd::WRITE { request.len } else { 0 };
            if payload > MAX_REQUEST {
                self.start += REQUEST_BYTES;
                self.skip = Some((u64::from(payload), Reply { error: 22, handle: request.handle }));
                continue;
            }
            need = REQUEST_BYTES + payload as usize;
            if have < need {
                break;
            }
            if request.command == cmd::DISC {
                self.send_replies()?;
                return Ok(false);
            }
            if self.cut.load(Ordering::SeqCst) {
                return Ok(false);
            }
            let from = self.start + REQUEST_BYTES;
            self.start += need;
            need = REQUEST_BYTES;
            self.perform(&request, from..from + payload as usize)?;
            if self.delayed.delays() {
                let flushes = request.command == cmd::FLUSH || request.flags & cmd::FLAG_FUA != 0;
                self.delayed.add(Instant::now(), flushes, &self.output.bytes()[..self.filled]);
                self.filled = 0;
            }
        }
        self.send_replies()?;
        if self.delayed.delays() && !self.wait_with_delayed()? {
            return Ok(true);
        }
        self.receive(need)
    }

    /// Sends the delayed replies that are due, and waits for requests until the next reply is due. False: the
    /// next reply is due, and nothing has arrived.
    fn wait_with_delayed(&mut self) -> io::Result<bool> {
        send_all(self.stream, &self.delayed.take_due(Instant::now()))?;
        let Some(due) = self.delayed.next_due() else { return Ok(true) };
        Stream::wait(&[(self.stream, self.delayed.has_room(), false)], due.saturating_duration_since(Instant::now()))
    }

    /// Receives what the client has sent; waits for at least one byte. `need`: length of the request at
    /// `start`. False: the client has closed the connection.
    fn receive(&mut self, need: usize) -> io::Result<bool> {
        if self.start == self.end {
            self.start = 0;
            self.end = 0;
        } else if self.start > 0 && self.start + need.max(RECEIVE / 2) > self.input.len() {
            self.input.bytes_mut().copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
        }
        self.input.grow(need);
        let missing = need.saturating_sub(self.end - self.start);
        let want = if missing >= RECEIVE / 4 { missing } else { RECEIVE };
        let room = self.end..(self.end + want).min(self.input.len());
        let idle = self.start == self.end;
        // The rest of a partial request is in flight: wait for it. Otherwise busy-poll first.
        loop {
            let into = &mut self.input.bytes_mut()[room.clone()];
            let got = if idle { self.stream.recv_polling(into, SPIN, &mut self.polling) } else { self.stream.recv(into, true) };
            match got {
                Ok(0) => return Ok(false),
                Ok(count) => {
                    self.end += count;
                    return Ok(true);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if is_again(&error) && idle => return Ok(true),
                Err(error) if is_again(&error) => {
                    return Err(io::Error::new(io::ErrorKind::TimedOut, "the client sent only a part of a request"));
                }
                Err(error) => return Err(error),
            }
        }
    }

    fn reply(&mut self, reply: Reply) -> io::Result<()> {
        if self.filled + REPLY_BYTES > self.output.len() {
            self.send_replies()?;
        }
        self.output.bytes_mut()[self.filled..self.filled + REPLY_BYTES].copy_from_slice(&reply.encode());
        self.filled += REPLY_BYTES;
        Ok(())
    }

    fn send_replies(&mut self) -> io::Result<()> {
        send_all(self.stream, &self.output.bytes()[..self.filled])?;
        self.filled = 0;
        Ok(())
    }

    fn perform(&mut self, request: &Request, payload: std::ops::Range<usize>) -> io::Result<()> {
        if let Err(errno) = self.check_request(request) {
            return self.reply(Reply { error: error_of(errno), handle: request.handle });
        }
        if request.command == cmd::READ {
            return self.read(request);
        }
        let result = if request.command == cmd::FLUSH || request.flags & cmd::FLAG_FUA != 0 {
            self.shared.store(self.cut, || self.execute(request, payload.clone()))?
        } else {
            self.shared.losses.note_plain_write();
            self.execute(request, payload)
        };
        let error = match result {
            Ok(()) => 0,
            Err(error) => {
                self.report(request, &error);
                error_of(error.raw_os_error().unwrap_or(libc::EIO))
            }
        };
        self.reply(Reply { error, handle: request.handle })
    }

    /// Logs a failed request. While the disk is full, clients repeat their writes all the time, and one message is enough.
    fn report(&self, request: &Request, error: &io::Error) {
        if !matches!(error.raw_os_error(), Some(libc::ENOSPC | libc::EDQUOT)) {
            tracing::warn!(%error, command = request.command, offset = request.offset, "request failed");
        } else if self.shared.shortage.note() {
            let text = "the disk of this server is full; hosts that need new space wait until it has some";
            tracing::error!(file = %self.shared.losses.path().display(), %error, "{text}");
        }
    }

    /// Executes any request but a read.
    fn execute(&self, request: &Request, payload: std::ops::Range<usize>) -> io::Result<()> {
        let forced = request.flags & cmd::FLAG_FUA != 0;
        match request.command {
            cmd::WRITE => return self.write(&self.input.bytes()[payload], request.offset, forced),
            cmd::FLUSH => return sync(self.shared),
            // a trim may do nothing, and with a volatile cache it does nothing
            cmd::TRIM if self.shared.volatile.is_some() => {}
            cmd::TRIM => ignore_unsupported(punch(&self.shared.file, request.offset, request.len.into()))?,
            _ => self.zero(request)?,
        }
        if forced { sync(self.shared) } else { Ok(()) }
    }

    /// Checks a request before it is executed. The error is an errno.
    fn check_request(&self, request: &Request) -> Result<(), i32> {
        let inside = request.offset.checked_add(request.len.into()).is_some_and(|end| end <= self.shared.size());
        let writes = match request.command {
            cmd::READ => false,
            cmd::FLUSH => return Ok(()),
            cmd::WRITE | cmd::TRIM | cmd::WRITE_ZEROES => true,
            _ => return Err(libc::EINVAL),
        };
        let allowed = match request.command {
            cmd::WRITE_ZEROES => cmd::FLAG_FUA | cmd::FLAG_NO_HOLE,
            _ => cmd::FLAG_FUA,
        };
        if writes && self.shared.read_only {
            return Err(libc::EPERM);
        }
        if request.flags & !allowed != 0 || (request.command == cmd::READ && request.len > MAX_REQUEST) {
            return Err(libc::EINVAL);
        }
        match request.command {
            _ if inside => Ok(()),
            cmd::WRITE | cmd::WRITE_ZEROES => Err(libc::ENOSPC),
            _ => Err(libc::EINVAL),
        }
    }

    fn read(&mut self, request: &Request) -> io::Result<()> {
        let len = request.len as usize;
        if self.filled + REPLY_BYTES + len > self.output.len() {
            self.send_replies()?;
            self.output.grow(REPLY_BYTES + len);
        }
        let data = self.filled + REPLY_BYTES;
        let mut got = 0;
        let mut error = 0;
        if let Some(volatile) = &self.shared.volatile {
            match volatile.read(&self.shared.file, &mut self.output.bytes_mut()[data..data + len], request.offset) {
                Ok(()) => got = len,
                Err(why) => error = error_of(why.raw_os_error().unwrap_or(libc::EIO)),
            }
        }
        while got < len && error == 0 {
            let room = &mut self.output.bytes_mut()[data + got..data + len];
            match rustix::io::pread(&self.shared.file, room, request.offset + got as u64) {
                Ok(0) => {
                    // The file has become shorter than the export. Return an I/O error.
                    error = 5;
                    break;
                }
                Ok(count) => got += count,
                Err(Errno::INTR) => {}
                Err(errno) => {
                    tracing::warn!(%errno, offset = request.offset, "read failed");
                    error = error_of(errno.raw_os_error());
                    break;
                }
            }
        }
        let reply = Reply { error, handle: request.handle };
        self.output.bytes_mut()[self.filled..data].copy_from_slice(&reply.encode());
        self.filled = if error == 0 { data + len } else { data };
        Ok(())
    }

    fn write(&self, mut data: &[u8], mut offset: u64, forced: bool) -> io::Result<()> {
        if let Some(volatile) = &self.shared.volatile {
            return volatile.write(&self.shared.file, data, offset, forced, self.shared.size());
        }
        let durability = if forced { Durability::Fua } else { Durability::Plain };
        while !data.is_empty() {
            let count = write_once(&self.shared.file, &[IoSlice::new(data)], offset, durability)?;
            data = &data[count..];
            offset += count as u64;
        }
        Ok(())
    }

    /// Makes a range read as zeroes: punches a hole, or keeps the space allocated if the client wants
    /// that. Writes zeroes if the file supports neither.
    fn zero(&self, request: &Request) -> io::Result<()> {
        let offset = request.offset;
        let len = u64::from(request.len);
        let file = &self.shared.file;
        let result = if self.shared.volatile.is_some() {
            Err(Errno::OPNOTSUPP)
        } else if request.flags & cmd::FLAG_NO_HOLE != 0 {
            zero_range(file, offset, len)
        } else {
            punch(file, offset, len).or_else(|error| if is_unsupported(error) { zero_range(file, offset, len) } else { Err(error) })
        };
        match result {
            Err(error) if is_unsupported(error) => {
                let zeroes = vec![0; (1 << 20).min(len as usize)];
                let mut done = 0;
                while done < len {
                    let count = (len - done).min(zeroes.len() as u64);
                    self.write(&zeroes[..count as usize], offset + done, false)?;
                    done += count;
                }
                Ok(())
            }
            other => Ok(other?),
        }
    }
}

fn send_all(stream: &Stream, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match stream.send(&[IoSlice::new(bytes)], true) {
            Ok(count) => bytes = &bytes[count..],
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

fn sync(shared: &Shared) -> io::Result<()> {
    if let Some(volatile) = &shared.volatile {
        return volatile.flush(&shared.file, shared.size());
    }
    loop {
        match rustix::fs::fdatasync(&shared.file) {
            Err(Errno::INTR) => {}
            other => return other.map_err(|error| flush_error(error.into())),
        }
    }
}

/// A trim is a hint, so it succeeds if the file does not support it.
fn ignore_unsupported(result: rustix::io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if is_unsupported(error) => Ok(()),
        other => Ok(other?),
    }
}
