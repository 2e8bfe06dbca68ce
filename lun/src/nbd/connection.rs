//! The connections of the data queue: each has many requests in flight, and no thread of its own.
//!
//! The submitting threads also send and receive (leader/follower pattern). A submitter adds its request to the send queue of a
//! connection. The first thread that calls `poll_completions` sends all queued requests with one system call, and becomes the receiver if
//! the connection has none. The receiver reads as many replies as possible per system call, and runs their completions with a slice of the
//! receive buffer. With one request in flight, a single thread does everything. With 32, one send and one receive serve many requests.
//!
//! **Locks**, always taken in this order. Only `receive` is held while a completion runs.
//! 1. `receive`: its holder is the receiver.
//! 2. `sending`: its holder is in the send call. Submitters only try to lock it, so they never wait for the system call of another
//!    thread. The holder checks the queue again after unlocking.
//! 3. `queued`: requests that wait to be sent.
//! 4. `table`: requests in flight.
//!
//! **Invariants.**
//! * A request is in `table` from submission to completion, with all data to send it again.
//! * If `inflight > 0`, some thread receives or is about to call `poll_completions`. Otherwise a request would never complete.
//! * The receiver finds unsent requests after at most [`NAP`].
//! * Sends do not block. Otherwise client and server could wait forever for each other to receive.
//! * A background thread replaces a broken connection ([`Redial`]), because the receiver may be a thread that reads `/dev/fuse`.
//! * A write for which the server has no space waits in a [`Line`], if there is one. It is not in flight then.

use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering, fence};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::ending::{Client, disconnect, let_server_end, shutting_down};
use super::reconnect::Target;
use super::redial::Redial;
use super::table::{Force, Pending, Table};
use super::wire::{self, REPLY_BYTES, Reply};
use crate::space::{Line, Refused};
use crate::stream::{Stream, is_again};
use crate::{AlignedBuf, Durability, LunError, Result, check_range};
use luna_sys::polling::AdaptivePoll;

/// With so many unsent requests, `poll_completions` sends even if more will follow.
pub(super) const BATCH: usize = 24;
/// Maximum parts of one send call. The system limit is 1024.
const PARTS: usize = 512;
/// Initial size of the receive buffer. It grows to the longest reply.
const RECEIVE_BYTES: usize = 2 << 20;
/// Maximum bytes per receive call (except for a long reply), so that the data stay in the processor cache.
const RECEIVE_CHUNK: usize = 256 << 10;
/// Longest sleep of a receiver before it checks for unsent requests.
pub(super) const NAP: Duration = Duration::from_millis(5);

/// A request to send.
struct Item {
    header: [u8; wire::REQUEST_BYTES],
    payload: Option<Arc<Vec<u8>>>,
}

/// The send side of a connection.
pub(super) struct Sending {
    pub(super) stream: Arc<Stream>,
    batch: Vec<Item>,
    /// Bytes of the item at `first` that are already sent.
    done: usize,
    /// Index of the first item in `batch` that is not sent completely.
    first: usize,
}

/// The receive side of a connection.
pub(super) struct Receiving {
    pub(super) stream: Arc<Stream>,
    buffer: AlignedBuf,
    /// Received bytes are in `buffer[start..end]`.
    start: usize,
    end: usize,
    /// Length of the reply at `start`, as far as it is known.
    need: usize,
    silent_since: Option<Instant>,
    /// When the first connection broke since the last reply.
    broke_at: Option<Instant>,
    /// Set while the connection is broken and a new one is being made.
    pub(super) redial: Option<Redial>,
    pub(super) polling: AdaptivePoll,
}

pub(super) struct Connection {
    pub(super) receive: Mutex<Receiving>,
    pub(super) sending: Mutex<Sending>,
    queued: Mutex<Vec<Item>>,
    pub(super) table: Mutex<Table>,
    pub(super) inflight: AtomicUsize,
    /// Requests not yet completely handed to the socket.
    pub(super) unsent: AtomicUsize,
    pub(super) broken: AtomicBool,
}

pub(super) enum Received {
    /// Bytes arrived, or a reconnect has ended.
    Progress,
    Nothing,
}

#[derive(PartialEq, Eq)]
pub(super) enum Sent {
    /// All requests are sent, or another thread is sending, or the connection is broken.
    Done,
    /// Requests are left: the send buffer of the socket is full, or the lease gate is closed.
    Blocked,
}

/// The data queue of a LUN at an NBD server.
pub struct NbdQueue {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub(super) target: Arc<Target>,
    pub(super) connections: Vec<Connection>,
    /// Writes that wait for space. `None`: they fail.
    pub(super) line: Option<Arc<Line>>,
}

impl Connection {
    /// Closes the connection if no request is in flight. The next one makes a new connection.
    fn close_if_idle(&self) {
        if self.inflight.load(Ordering::SeqCst) == 0
            && let Some(sending) = self.sending.try_lock()
        {
            sending.stream.shutdown();
        }
    }

    /// Completes requests with an error. They must be out of the table.
    fn fail(&self, failed: Vec<Pending>, why: &LunError) {
        for pending in failed {
            self.inflight.fetch_sub(1, Ordering::SeqCst);
            pending.fail(why.duplicate());
        }
    }

    pub(super) fn new(stream: Stream) -> Result<Self> {
        let stream = Arc::new(prepared(stream)?);
        let receiving = Receiving {
            stream: Arc::clone(&stream),
            buffer: AlignedBuf::new(RECEIVE_BYTES),
            start: 0,
            end: 0,
            need: REPLY_BYTES,
            silent_since: None,
            broke_at: None,
            redial: None,
            polling: AdaptivePoll::new(32),
        };
        Ok(Self {
            receive: Mutex::new(receiving),
            sending: Mutex::new(Sending { stream, batch: Vec::new(), done: 0, first: 0 }),
            queued: Mutex::new(Vec::new()),
            table: Mutex::new(Table::default()),
            inflight: AtomicUsize::new(0),
            unsent: AtomicUsize::new(0),
            broken: AtomicBool::new(false),
        })
    }

    /// Adds a request to the table and to the send queue.
    pub(super) fn submit(&self, pending: Pending) {
        let mut queued = self.queued.lock();
        let item = self.table.lock().insert(pending);
        self.inflight.fetch_add(1, Ordering::SeqCst);
        self.unsent.fetch_add(1, Ordering::SeqCst);
        queued.push(item.into());
    }

    /// Sends the queued requests, unless another thread is sending or the lease gate is closed. Never blocks.
    pub(super) fn pump(&self, target: &Target) -> Sent {
        while self.unsent.load(Ordering::SeqCst) > 0 {
            let Some(mut sending) = self.sending.try_lock() else { return Sent::Done };
            let sent = self.pump_locked(&mut sending, target);
            drop(sending);
            // Check again: a submitter that found the lock taken relies on this thread to send its request.
            fence(Ordering::SeqCst);
            if sent == Sent::Blocked || self.broken.load(Ordering::SeqCst) {
                return sent;
            }
        }
        Sent::Done
    }

    fn pump_locked(&self, sending: &mut Sending, target: &Target) -> Sent {
        loop {
            if self.broken.load(Ordering::SeqCst) {
                return Sent::Done;
            }
            // The last lease check before sending. With a closed gate, requests stay queued; `wait_for_replies` tries again.
            if !target.may_send() {
                return Sent::Blocked;
            }
            if sending.first == sending.batch.len() {
                sending.batch.clear();
                sending.first = 0;
                std::mem::swap(&mut sending.batch, &mut *self.queued.lock());
                if sending.batch.is_empty() {
                    return Sent::Done;
                }
            }
            match sending.send_some() {
                Ok(finished) => {
                    self.unsent.fetch_sub(finished, Ordering::SeqCst);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Sent::Blocked,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => {
                    // the receiver sees this flag and makes a new connection
                    self.broken.store(true, Ordering::SeqCst);
                    return Sent::Done;
                }
            }
        }
    }
}

/// Sets the timeout of a new connection, so that a blocking receive lasts at most [`NAP`].
fn prepared(stream: Stream) -> Result<Stream> {
    stream.set_timeout(Some(NAP)).map_err(|e| LunError::io("connect", 0, e))?;
    Ok(stream)
}

impl Sending {
    fn clear(&mut self) {
        self.batch.clear();
        self.first = 0;
        self.done = 0;
    }

    /// Makes one send call. Returns how many requests are now sent completely.
    fn send_some(&mut self) -> io::Result<usize> {
        let mut parts: Vec<IoSlice<'_>> = Vec::with_capacity(PARTS.min(2 * (self.batch.len() - self.first)));
        let mut skip = self.done;
        for item in &self.batch[self.first..] {
            if parts.len() + 2 > PARTS {
                break;
            }
            for bytes in [&item.header[..], item.payload.as_deref().map_or(&[], Vec::as_slice)] {
                let sent = skip.min(bytes.len());
                skip -= sent;
                if sent < bytes.len() {
                    parts.push(IoSlice::new(&bytes[sent..]));
                }
            }
        }
        let count = self.stream.send(&parts, false)?;
        let mut finished = 0;
        let mut left = self.done + count;
        while let Some(item) = self.batch.get_mut(self.first) {
            let size = item.header.len() + item.payload.as_ref().map_or(0, |payload| payload.len());
            if left < size {
                break;
            }
            left -= size;
            item.payload = None;
            self.first += 1;
            finished += 1;
        }
        self.done = left;
        Ok(finished)
    }
}

impl From<super::table::Inserted> for Item {
    fn from(inserted: super::table::Inserted) -> Self {
        Self { header: inserted.request.encode(), payload: inserted.payload }
    }
}

impl Inner {
    /// The connection for requests of this thread. It is always the same, so that one send call can take several of them.
    pub(super) fn connection(&self) -> &Connection {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        thread_local! {
            static THREAD_NUMBER: usize = NEXT.fetch_add(1, Ordering::Relaxed);
        }
        match self.connections.as_slice() {
            [only] => only,
            many => &many[THREAD_NUMBER.with(|number| *number) % many.len()],
        }
    }

    pub(super) fn admit(&self, offset: u64, len: u64, writes: bool) -> Result<()> {
        self.target.check()?;
        if writes && self.target.geometry.read_only {
            return Err(LunError::Refused(format!("{}: the LUN is open read-only", self.target.what)));
        }
        check_range(|| self.target.what.clone(), self.target.current_geometry().size_bytes, offset, len)
    }

    /// Reads once from the socket and completes all requests whose reply is complete. If the connection is broken, checks whether there
    /// is a new one. With `wait`, may sleep for up to [`NAP`].
    pub(super) fn receive_replies(&self, conn: &Connection, side: &mut Receiving, wait: bool) -> io::Result<Received> {
        if let Some(redial) = &side.redial {
            let Some((fresh, may_write)) = redial.try_finish(&self.target, || conn.table.lock().has_writes()) else {
                if wait {
                    std::thread::sleep(NAP);
                }
                return Ok(Received::Nothing);
            };
            side.redial = None;
            self.resume(conn, side, fresh, may_write);
            return Ok(Received::Progress);
        }
        if conn.broken.load(Ordering::SeqCst) {
            return Err(io::Error::new(io::ErrorKind::BrokenPipe, "sending failed"));
        }
        let room = side.make_room();
        let Receiving { stream, buffer, .. } = side;
        let count = match stream.recv(&mut buffer.bytes_mut()[room.clone()], wait) {
            Ok(0) => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the server closed the connection")),
            Ok(count) => count,
            Err(error) if is_again(&error) => return Ok(Received::Nothing),
            Err(error) => return Err(error),
        };
        side.end = room.start + count;
        side.silent_since = None;
        while side.end - side.start >= side.need {
            if !self.complete_one(conn, side)? {
                break;
            }
        }
        Ok(Received::Progress)
    }

    /// Completes the request of the reply at the start of the buffer. False: the reply is not complete yet.
    fn complete_one(&self, conn: &Connection, side: &mut Receiving) -> io::Result<bool> {
        let have = side.end - side.start;
        if have < REPLY_BYTES {
            side.need = REPLY_BYTES;
            return Ok(false);
        }
        let head = &side.buffer.bytes()[side.start..side.start + REPLY_BYTES];
        let reply = Reply::decode(head).ok_or_else(malformed_reply)?;
        if reply.error == wire::SHUTDOWN {
            return Err(shutting_down());
        }
        let pending = {
            let mut table = conn.table.lock();
            let data = table.reply_bytes(reply.handle, reply.error).ok_or_else(malformed_reply)?;
            side.need = REPLY_BYTES + data;
            if have < side.need {
                return Ok(false);
            }
            table.remove(reply.handle).ok_or_else(malformed_reply)?
        };
        side.broke_at = None;
        if conn.inflight.fetch_sub(1, Ordering::SeqCst) == 1 && self.target.is_ending() {
            conn.close_if_idle();
        }
        let data = side.start + REPLY_BYTES..side.start + side.need;
        side.start = data.end;
        side.need = REPLY_BYTES;
        let bytes = &side.buffer.bytes()[data];
        self.finish(pending, reply.error, bytes, conn, &side.stream);
        Ok(true)
    }

    /// Runs the completion of a request whose reply came over `stream`. `error` is the error number of the server, 0 for success.
    fn finish(&self, pending: Pending, error: u32, bytes: &[u8], conn: &Connection, stream: &Stream) {
        if error != 0 {
            let source = io::Error::from_raw_os_error(wire::errno_of(error));
            let error = LunError::io(pending.op(), pending.offset(), source);
            if matches!(pending, Pending::Flush { .. } | Pending::Write { force: Force::Flush, .. }) {
                self.target.note_refused(&error);
            }
            if error.is_write_protected() {
                return self.retry_later(pending, error);
            }
            return if error.is_no_space() { self.keep(pending, error, conn) } else { pending.fail(error) };
        }
        match pending {
            Pending::Read { done, .. } => done(Ok(bytes)),
            Pending::Write { done, payload, force, .. } => {
                if force != Force::Flush {
                    self.target.note_written(stream);
                }
                conn.table.lock().recycle(payload);
                done(if force == Force::Doubt { Err(self.target.note_full_cache()) } else { Ok(()) });
            }
            Pending::Flush { done, mark } => done(self.target.note_flushed(mark, stream)),
        }
    }

    /// The export is write-protected. A write waits until that ends, if it may.
    fn retry_later(&self, pending: Pending, error: LunError) {
        match (pending, &self.line) {
            (Pending::Write { offset, payload, force: force @ (Force::Nothing | Force::Flush), done }, Some(line)) => {
                let durability = if force == Force::Flush { Durability::Fua } else { Durability::Plain };
                line.retry(Refused { offset, data: Arc::unwrap_or_clone(payload), durability, done });
            }
            (other, _) => other.fail(error),
        }
    }

    /// The server has no space for a request. A write waits for it, if it may.
    fn keep(&self, pending: Pending, error: LunError, conn: &Connection) {
        self.target.note_full();
        let (offset, payload, force, done) = match pending {
            Pending::Write { offset, payload, force, done } => (offset, payload, force, done),
            other => return other.fail(error),
        };
        if force == Force::Flush && !self.target.has_token {
            return conn.submit(Pending::Write { offset, payload, force: Force::Doubt, done });
        }
        let Some(line) = &self.line else { return done(Err(error)) };
        let durability = if force == Force::Nothing { Durability::Plain } else { Durability::Fua };
        line.wait(Refused { offset, data: Arc::unwrap_or_clone(payload), durability, done });
    }

    /// The connection broke: starts to make a new one.
    pub(super) fn reconnect(&self, conn: &Connection, side: &mut Receiving, error: io::Error) {
        tracing::warn!(lun = %self.target.what, %error, inflight = conn.inflight.load(Ordering::SeqCst), "connection to the LUN broke");
        self.target.note_broken(&side.stream);
        conn.broken.store(true, Ordering::SeqCst);
        side.stream.shutdown();
        side.reset();
        let_server_end(&self.target.what, &error);
        side.redial = Some(Redial::start(&self.target, &mut side.broke_at, error));
    }

    /// Ends a reconnect. With a new connection, queues the requests in flight again; writes fail if `may_write` is false. Without one, all
    /// requests fail.
    fn resume(&self, conn: &Connection, side: &mut Receiving, fresh: Result<Stream>, may_write: bool) {
        let fresh = fresh.and_then(prepared);
        let mut sending = conn.sending.lock();
        let (failed, why) = {
            let mut queued = conn.queued.lock();
            let mut table = conn.table.lock();
            queued.clear();
            sending.clear();
            let answer = match fresh {
                Ok(stream) => {
                    let stream = Arc::new(stream);
                    sending.stream = Arc::clone(&stream);
                    side.stream = stream;
                    let failed = if may_write { Vec::new() } else { table.take_writes() };
                    queued.extend(table.resend_all().into_iter().map(Item::from));
                    conn.broken.store(false, Ordering::SeqCst);
                    (failed, self.target.resend_error())
                }
                Err(error) => (table.take_all(), error),
            };
            conn.unsent.store(queued.len(), Ordering::SeqCst);
            answer
        };
        drop(sending);
        side.reset();
        conn.fail(failed, &why);
    }

    /// The lease gate is closed permanently: closes the connection, and fails all its requests, unsent and in flight.
    pub(super) fn abandon(&self, conn: &Connection, side: &mut Receiving, why: &LunError) {
        self.target.note_broken(&side.stream);
        let mut sending = conn.sending.lock();
        sending.stream.shutdown();
        let failed = {
            let mut queued = conn.queued.lock();
            queued.clear();
            sending.clear();
            conn.unsent.store(0, Ordering::SeqCst);
            conn.table.lock().take_all()
        };
        drop(sending);
        side.redial = None;
        side.reset();
        conn.fail(failed, why);
    }
}

impl Receiving {
    /// Discards received bytes. After a break they belong to a reply that will never be complete.
    fn reset(&mut self) {
        self.start = 0;
        self.end = 0;
        self.need = REPLY_BYTES;
        self.silent_since = None;
    }

    /// Time since the last reply, or since the first call after it.
    pub(super) fn silent_for(&mut self) -> Duration {
        self.silent_since.get_or_insert_with(Instant::now).elapsed()
    }

    /// The part of the buffer for the next receive call. Moves a partial reply to the front if it would not fit.
    fn make_room(&mut self) -> std::ops::Range<usize> {
        if self.start == self.end {
            self.start = 0;
            self.end = 0;
        }
        if self.start > 0 && self.start + self.need.max(RECEIVE_CHUNK) > self.buffer.len() {
            self.buffer.bytes_mut().copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
        }
        self.buffer.grow(self.need);
        // Receive exactly the rest of a long reply. Then the next reply starts at the front again, and no bytes must be moved.
        let missing = self.need.saturating_sub(self.end - self.start);
        let want = if missing >= RECEIVE_CHUNK / 4 { missing } else { RECEIVE_CHUNK };
        self.end..(self.end + want).min(self.buffer.len())
    }
}

fn malformed_reply() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "malformed reply from the server")
}

impl Client for Inner {
    /// The next request finds that its connection has ended.
    fn server_ends(&self) {
        self.target.note_ending();
        self.close_old();
    }

    fn close_old(&self) {
        if self.target.is_ending() {
            self.connections.iter().for_each(Connection::close_if_idle);
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        for conn in &self.connections {
            let sending = conn.sending.lock();
            // otherwise the server would take this for the rest of a request
            if sending.done == 0 {
                disconnect(&sending.stream);
            }
        }
    }
}
