//! Synchronous access to an NBD server, for metadata and journals. Each connection has one request in flight.
//!
//! The calling thread sends the request and reads the reply itself, so no other thread must be woken. Connections are made on demand, up to
//! [`POOL`] or the limit of the server; further callers wait for a free one. Unused ones are closed, because all hosts share the limit of
//! the server. There is only one if the server does not promise coherence between connections.
//!
//! Invariant: a connection returns to the pool only after its reply was read completely. Otherwise the next caller would
//! read the rest of it. A broken connection is replaced within the time limits of [`Target`], and the request is sent
//! again; a write only if [`Target::may_resend`] allows it.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::ending::{Client, disconnect, let_server_end};
use super::exchange::{Call, Conn, exchange};
use super::reconnect::{MAX_WAIT, Target};
use super::wire::{self, cmd, range_chunk};
use crate::stream::Stream;
use crate::{BLOCK_BYTES, Disk, Durability, Geometry, LunError, Result, check_range};

/// Maximum number of connections. The write-back of a host keeps as many requests in flight.
const POOL: usize = 16;
/// A connection that was unused for this long is closed.
const IDLE_TIME: Duration = Duration::from_secs(10);
/// After a failed attempt to add a connection, none is added for this many times the duration of the attempt, by the number of failures in
/// a row. So a hiccup is soon forgotten, and a server that lets surplus clients wait finally costs at most 1 % of the time.
const ADD_PAUSES: [u32; 3] = [2, 20, 100];
/// Bytes of zeroes per request if the server cannot zero a range.
const ZERO_CHUNK: usize = 1 << 20;

struct Pool {
    /// The last one was used last.
    idle: Vec<Conn>,
    /// Connections in use and idle.
    made: usize,
    /// Grows when a connection breaks. Connections that were idle then are probably broken too, and are dropped.
    breaks: u64,
    /// The server did not accept a further connection: use the present ones until this time.
    full_until: Option<Instant>,
    /// The attempts to add a connection that have failed since the last success.
    failed_additions: usize,
}

impl Pool {
    fn note_failed_addition(&mut self, attempt: Duration, now: Instant) {
        self.made -= 1;
        // Attempts that have overlapped count as one.
        if self.full_until.is_some_and(|until| now < until) {
            return;
        }
        self.full_until = Some(now + attempt * ADD_PAUSES[self.failed_additions.min(ADD_PAUSES.len() - 1)]);
        self.failed_additions += 1;
    }

    fn may_add(&self, limit: usize) -> bool {
        self.made == 0 || self.made < limit && self.full_until.is_none_or(|until| Instant::now() >= until)
    }
}

pub(crate) struct NbdDisk {
    target: Arc<Target>,
    pool: Mutex<Pool>,
    returned: Condvar,
    limit: usize,
}

const FLUSH: Call<'_> = Call { op: "flush", command: cmd::FLUSH, flags: 0, offset: 0, len: 0, payload: &[], then_flush: false };

impl NbdDisk {
    /// `first` becomes the first connection of the pool.
    pub(crate) fn new(target: Arc<Target>, first: Stream) -> Result<Self> {
        first.set_timeout(Some(target.options.request_timeout)).map_err(|e| LunError::io("connect", 0, e))?;
        let limit = if target.geometry.multi_conn { POOL } else { 1 };
        let pool = Pool { idle: vec![Conn::new(first)], made: 1, breaks: 0, full_until: None, failed_additions: 0 };
        Ok(Self { target, pool: Mutex::new(pool), returned: Condvar::new(), limit })
    }

    /// Takes a connection out of the pool, or adds one, or waits for one. The number is that of the breaks so far. `flushes`: for a flush,
    /// which needs a connection that can prove what it covers, if there is one.
    fn borrow(&self, flushes: bool) -> Result<(Conn, u64)> {
        loop {
            let seen = {
                let mut pool = self.pool.lock();
                loop {
                    let is_in_use = pool.made > pool.idle.len();
                    let fits = |conn: &Conn| !flushes || self.target.can_prove(&conn.stream);
                    let found = pool.idle.iter().rposition(fits).or(if is_in_use { None } else { pool.idle.len().checked_sub(1) });
                    if let Some(at) = found {
                        return Ok((pool.idle.remove(at), pool.breaks));
                    }
                    let needs_older = flushes && is_in_use && !self.target.can_flush_anywhere();
                    if !needs_older && pool.may_add(self.limit) {
                        pool.made += 1;
                        break pool.breaks;
                    }
                    self.returned.wait(&mut pool);
                }
            };
            let begun = Instant::now();
            let made = match self.target.connect() {
                Err(LunError::Io { .. }) if self.do_without(begun) => continue,
                // The server may be restarting: retry, as after a broken connection.
                Err(LunError::Io { .. }) => self.target.reconnect(self.target.deadline()).and_then(|stream| self.replaced(stream)),
                other => other.inspect(|_| self.pool.lock().failed_additions = 0).and_then(|stream| self.prepare(stream)),
            };
            if made.is_err() {
                self.return_connection(None);
            }
            return made.map(|conn| (conn, seen));
        }
    }

    /// An attempt to add a connection, which started at `begun`, has failed. Returns whether there are others to wait for.
    fn do_without(&self, begun: Instant) -> bool {
        let mut pool = self.pool.lock();
        if pool.made == 1 {
            return false;
        }
        pool.note_failed_addition(begun.elapsed(), Instant::now());
        tracing::debug!(lun = %self.target.what, connections = pool.made, "the server accepts no further connection");
        true
    }

    /// Returns a connection to the pool. `None`: it is broken, and another caller may make a new one.
    fn return_connection(&self, conn: Option<Conn>) {
        let mut unused = None;
        let mut pool = self.pool.lock();
        match conn {
            Some(conn) if self.target.is_ending() => {
                unused = Some(conn);
                pool.made -= 1;
            }
            Some(mut conn) => {
                conn.used = Instant::now();
                if pool.idle.first().is_some_and(|first| conn.used - first.used > IDLE_TIME) && self.target.can_prove(&conn.stream) {
                    unused = Some(pool.idle.remove(0));
                    pool.made -= 1;
                }
                pool.idle.push(conn);
            }
            None => pool.made -= 1,
        }
        if self.target.has_token {
            self.returned.notify_one();
        } else {
            // a flush may wait for another connection than this one
            self.returned.notify_all();
        }
        drop(pool);
        if let Some(conn) = unused {
            disconnect(&conn.stream);
        }
    }

    /// A connection broke. Drops the idle connections, unless another caller has done that since `seen`.
    fn drop_idle(&self, seen: u64) {
        let mut pool = self.pool.lock();
        if pool.breaks == seen {
            pool.breaks += 1;
            pool.made -= pool.idle.len();
            pool.idle.clear();
        }
    }

    /// Sends a request and reads its reply. If the connection breaks, tries again over a new one.
    fn call(&self, call: &Call<'_>, into: Option<&mut [u8]>) -> Result<()> {
        self.call_since(Instant::now(), call, into)
    }

    /// Like [`Self::call`], for a request that the caller wanted to send at the time `begun`.
    fn call_since(&self, begun: Instant, call: &Call<'_>, mut into: Option<&mut [u8]>) -> Result<()> {
        self.target.check()?;
        let mark = self.target.flush_mark();
        let (conn, mut seen) = self.borrow(call.command == cmd::FLUSH)?;
        let mut conn = Some(conn);
        let mut sent_before = false;
        // Only `luna serve` can end the session of a broken connection, which it does before it accepts the next one.
        let mut has_only_sessions = true;
        let mut broke_at = None;
        let mut last = io::Error::from(io::ErrorKind::NotConnected);
        let result = loop {
            let mut live = match conn.take() {
                Some(live) => live,
                None => match self.target.replace_connection(&mut broke_at, &last).and_then(|stream| self.replaced(stream)) {
                    Ok(live) => live,
                    Err(error) => break Err(error),
                },
            };
            has_only_sessions &= live.stream.session != 0;
            if sent_before && matches!(call.command, cmd::WRITE | cmd::TRIM | cmd::WRITE_ZEROES) && !self.target.may_resend() {
                conn = Some(live);
                let is_aborted = has_only_sessions && self.target.gate_error().is_none();
                break Err(if is_aborted { self.target.aborted_error() } else { self.target.resend_error() });
            }
            if let Err(error) = self.may_go(call, begun, sent_before) {
                conn = Some(live);
                break Err(error);
            }
            match self.perform(&mut live, call, into.as_deref_mut()) {
                Ok((_, 0)) => {
                    let done = self.note_done(call, mark, &live.stream);
                    conn = Some(live);
                    break done;
                }
                Ok((part, error)) => {
                    conn = Some(live);
                    let error = LunError::io(part.op, part.offset, io::Error::from_raw_os_error(wire::errno_of(error)));
                    if part.command == cmd::FLUSH || part.flags & cmd::FLAG_FUA != 0 {
                        self.target.note_refused(&error);
                    }
                    if error.is_no_space() {
                        self.target.note_full();
                    }
                    break Err(error);
                }
                Err(error) => {
                    tracing::warn!(lun = %self.target.what, %error, "connection to the LUN broke");
                    last = error;
                    sent_before = true;
                    self.target.note_broken(&live.stream);
                    self.drop_idle(seen);
                    let_server_end(&self.target.what, &last);
                    seen = self.pool.lock().breaks;
                }
            }
        };
        self.return_connection(conn);
        result
    }

    /// Sends a request, and the flush that belongs to it. Returns the last part and the error number of the server.
    fn perform<'a>(&self, live: &mut Conn, call: &'a Call<'a>, into: Option<&mut [u8]>) -> io::Result<(&'a Call<'a>, u32)> {
        let sent = Instant::now();
        let waits = || self.target.may_be_silent(sent);
        match exchange(live, call, into, &waits)? {
            0 if call.then_flush => Ok((&FLUSH, exchange(live, &FLUSH, None, &waits)?)),
            error => Ok((call, error)),
        }
    }

    /// The server has completed a request over `stream`. `mark`: see [`Target::flush_mark`].
    fn note_done(&self, call: &Call<'_>, mark: u64, stream: &Stream) -> Result<()> {
        match call.command {
            cmd::FLUSH => return self.target.note_flushed(mark, stream),
            _ if call.then_flush => return self.target.check_refused(),
            cmd::WRITE | cmd::TRIM | cmd::WRITE_ZEROES if call.flags & cmd::FLAG_FUA == 0 => self.target.note_written(stream),
            _ => {}
        }
        Ok(())
    }

    /// The last lease check before a request is sent. The request may have waited for a connection since the first check.
    fn may_go(&self, call: &Call<'_>, begun: Instant, sent_before: bool) -> Result<()> {
        if let Some(gate) = &self.target.options.gate {
            return gate.wait_until_open();
        }
        let is_late = call.command == cmd::WRITE && begun.elapsed() > MAX_WAIT;
        if is_late && self.target.options.resend_ok.as_ref().is_some_and(|hook| !hook()) {
            let text = format!("the write waited {} ms for a connection and is now too old to send", begun.elapsed().as_millis());
            if !sent_before {
                return Err(LunError::Unsent(text));
            }
            return Err(LunError::io(call.op, call.offset, io::Error::new(io::ErrorKind::TimedOut, text)));
        }
        Ok(())
    }

    fn prepare(&self, stream: Stream) -> Result<Conn> {
        stream.set_timeout(Some(self.target.options.request_timeout)).map_err(|e| LunError::io("connect", 0, e))?;
        Ok(Conn::new(stream))
    }

    /// The server was away. An attempt to add a connection may have failed only for this reason.
    fn replaced(&self, stream: Stream) -> Result<Conn> {
        self.pool.lock().full_until = None;
        self.prepare(stream)
    }

    fn check(&self, offset: u64, len: u64, writes: bool) -> Result<()> {
        if writes && self.target.geometry.read_only {
            return Err(LunError::Refused(format!("{}: the LUN is open read-only", self.target.what)));
        }
        check_range(|| self.describe(), self.target.current_geometry().size_bytes, offset, len)
    }

    /// Sends a request without payload (trim, write zeroes) for a range, in chunks.
    fn send_range(&self, op: &'static str, (command, flags): (u16, u16), offset: u64, len: u64) -> Result<()> {
        let end = offset + len;
        let mut at = offset;
        while at < end {
            let len = range_chunk(end - at);
            self.call(&Call { op, command, flags, offset: at, len, payload: &[], then_flush: false }, None)?;
            at += u64::from(len);
        }
        Ok(())
    }

    /// Makes a range read as zeroes. `flags`: whether it must keep its space.
    fn zero(&self, offset: u64, len: u64, flags: u16) -> Result<()> {
        self.check(offset, len, true)?;
        if self.target.geometry.can_write_zeroes {
            return self.send_range("write zeroes", (cmd::WRITE_ZEROES, flags), offset, len);
        }
        let zeroes = vec![0; ZERO_CHUNK.min(len as usize)];
        let end = offset + len;
        let mut at = offset;
        while at < end {
            let count = (end - at).min(ZERO_CHUNK as u64);
            self.write_at(&zeroes[..count as usize], at, Durability::Plain)?;
            at += count;
        }
        Ok(())
    }
}

impl Client for NbdDisk {
    fn server_ends(&self) {
        self.target.note_ending();
        self.close_old();
    }

    fn close_old(&self) {
        if self.target.is_ending() {
            let seen = self.pool.lock().breaks;
            self.drop_idle(seen);
        }
    }
}

impl Disk for NbdDisk {
    fn permanent_error(&self) -> Option<LunError> {
        self.target.check().err()
    }

    fn is_drained(&self) -> bool {
        let pool = self.pool.lock();
        pool.idle.len() == pool.made && !self.target.has_late_requests()
    }

    fn max_outage(&self) -> Option<std::time::Duration> {
        Some(self.target.max_outage())
    }

    fn cache_losses(&self) -> u64 {
        self.target.cache_losses()
    }

    fn geometry(&self) -> Geometry {
        self.target.current_geometry()
    }

    /// A server sends the size only in the handshake, so `rescan` makes a new connection.
    fn refresh_size(&self, rescan: bool, needed: u64) -> Result<u64> {
        self.target.set_needed(needed);
        if rescan {
            disconnect(&self.target.connect()?);
        }
        Ok(self.target.current_geometry().size_bytes)
    }

    fn describe(&self) -> String {
        self.target.what.clone()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<()> {
        self.check(offset, buf.len() as u64, false)?;
        let mut at = offset;
        for part in buf.chunks_mut(self.target.geometry.max_io_bytes as usize) {
            let call =
                Call { op: "read", command: cmd::READ, flags: 0, offset: at, len: part.len() as u32, payload: &[], then_flush: false };
            at += part.len() as u64;
            self.call(&call, Some(part))?;
        }
        Ok(())
    }

    fn write_at(&self, buf: &[u8], offset: u64, durability: Durability) -> Result<()> {
        self.write_vectored_at(&[buf], offset, durability)
    }

    fn write_vectored_at(&self, bufs: &[&[u8]], offset: u64, durability: Durability) -> Result<()> {
        let total: usize = bufs.iter().map(|part| part.len()).sum();
        self.check(offset, total as u64, true)?;
        let geometry = &self.target.geometry;
        let forced = durability == Durability::Fua;
        let fua = forced && self.target.forces_at_once();
        let flags = if fua { cmd::FLAG_FUA } else { 0 };
        let then_flush = forced && !fua;
        let send = |parts: &[&[u8]], at: u64| {
            let len = parts.iter().map(|part| part.len() as u32).sum();
            let begun = Instant::now();
            let write = |flags| {
                let call = Call { op: "write", command: cmd::WRITE, flags, offset: at, len, payload: parts, then_flush };
                self.call_since(begun, &call, None)
            };
            match write(flags) {
                // A forced write contains a flush. If that is what has failed, there is space for the write alone.
                Err(error) if fua && error.is_no_space() && !self.target.has_token => {
                    let alone = write(0);
                    if alone.as_ref().is_err_and(LunError::is_no_space) {
                        return alone;
                    }
                    // also if it is unknown, for example because it was too late to send the write again
                    let lost = self.target.note_full_cache();
                    alone.and(Err(lost))
                }
                result => result,
            }
        };
        let max = geometry.max_io_bytes as usize;
        if total == 0 {
            return Ok(());
        } else if total <= max {
            send(bufs, offset)?;
        } else {
            let mut at = offset;
            let mut parts = Vec::new();
            let mut filled = 0;
            for buf in bufs {
                let mut rest = *buf;
                while !rest.is_empty() {
                    let (now, later) = rest.split_at(rest.len().min(max - filled));
                    parts.push(now);
                    filled += now.len();
                    rest = later;
                    if filled == max {
                        send(&parts, at)?;
                        at += filled as u64;
                        parts.clear();
                        filled = 0;
                    }
                }
            }
            if filled > 0 {
                send(&parts, at)?;
            }
        }
        Ok(())
    }

    fn flush(&self) -> Result<()> {
        if !self.target.geometry.can_flush {
            // only a LUN that is open read-only: there is nothing to flush
            return Ok(());
        }
        self.call(&FLUSH, None)
    }

    fn discard(&self, offset: u64, len: u64) -> Result<()> {
        self.check(offset, len, true)?;
        if !self.target.geometry.can_trim {
            return Ok(());
        }
        self.send_range("discard", (cmd::TRIM, 0), offset, len)
    }

    fn write_zeroes(&self, offset: u64, len: u64) -> Result<()> {
        self.zero(offset, len, 0)
    }

    fn allocate(&self, offset: u64, len: u64) -> Result<()> {
        self.zero(offset, len, cmd::FLAG_NO_HOLE)
    }
}

const _: () = assert!((wire::MAX_REQUEST as u64).is_multiple_of(BLOCK_BYTES));

#[cfg(test)]
mod tests {
    use super::*;
    use crate::OpenOptions;
    use crate::nbd::tests::spec_of;
    use luna_serve::{Listen, ServeOptions, Server};

    /// Runs `work` with a server that accepts `max` connections and answers after 20 ms.
    fn with_server(max: usize, work: impl FnOnce(&Server, &NbdDisk)) {
        let scratch = tempfile::tempdir().expect("a temporary directory");
        let dir = scratch.path();
        let mut options = ServeOptions::new(dir.join("disk"), Listen::Unix(dir.join("nbd.sock")));
        (options.create_bytes, options.max_connections, options.delay) = (Some(1 << 20), max, Duration::from_millis(20));
        let server = luna_serve::start(options).unwrap();
        let (target, first) = Target::open(&spec_of(&server), &OpenOptions::default()).unwrap();
        work(&server, &NbdDisk::new(Arc::new(target), first).unwrap());
        drop(server);
    }

    /// Reads with 32 threads at the same time.
    fn read_at_once(disk: &NbdDisk) {
        std::thread::scope(|scope| {
            for n in 0..32 {
                scope.spawn(move || disk.read_at(&mut [0; 4096], n * 4096).unwrap());
            }
        });
    }

    #[test]
    fn connections_are_added_on_demand_and_closed_when_unused() {
        with_server(1024, |server, disk| {
            assert_eq!(server.connections(), 1);
            read_at_once(disk);
            assert_eq!(disk.pool.lock().made, POOL);
            for conn in &mut disk.pool.lock().idle {
                conn.used -= IDLE_TIME;
            }
            for left in (1..POOL).rev() {
                disk.read_at(&mut [0; 4096], 0).unwrap();
                assert_eq!(disk.pool.lock().made, left);
            }
            disk.read_at(&mut [0; 4096], 0).unwrap();
            assert_eq!(disk.pool.lock().made, 1, "the last one stays");
            assert!(disk.is_drained());
        });
    }

    /// All hosts share the limit of the server. A request must not fail because this host cannot have one more connection.
    #[test]
    fn a_server_that_accepts_few_connections_is_used_with_these() {
        with_server(3, |server, disk| {
            (0..3).for_each(|_| read_at_once(disk));
            assert!(server.connections() <= 3 && disk.pool.lock().made <= 3);
            assert!(disk.target.check().is_ok() && disk.is_drained());
        });
    }

    /// ENOSPC is only for what could succeed with more space: hosts wait for it.
    #[test]
    fn requests_behind_the_end_get_the_error_of_the_protocol() {
        with_server(1024, |_, disk| {
            let (mut conn, _) = disk.borrow(false).unwrap();
            let data = [0; 4096];
            let payload: &[&[u8]] = &[&data];
            for (command, payload, expected) in
                [(cmd::TRIM, &[][..], 22), (cmd::READ, &[], 22), (cmd::WRITE, payload, 28), (cmd::WRITE_ZEROES, &[], 28)]
            {
                let call = Call { op: "test", command, flags: 0, offset: 1 << 20, len: 4096, payload, then_flush: false };
                assert_eq!(exchange(&mut conn, &call, None, &|| false).unwrap(), expected, "command {command}");
            }
            disk.return_connection(Some(conn));
        });
    }

    /// A server without a token restarts while a request waits for a reply of the old one. A flush must not go over a new connection, where
    /// it would succeed.
    #[test]
    #[ignore = "needs nbdkit: make test-unit"]
    fn a_flush_needs_a_connection_that_is_older_than_the_writes() {
        let scratch = tempfile::tempdir().expect("a temporary directory");
        let dir = scratch.path();
        let socket = dir.join("nbd.sock");
        let spec = crate::LunSpec::NbdUnix { socket: socket.clone(), export: String::new() };
        let start = || std::process::Command::new("nbdkit").args(["-f", "-U"]).arg(&socket).args(["memory", "1M"]).spawn();
        let Ok(mut server) = start() else { return luna_prerequisite::missing("nbdkit", luna_prerequisite::RUN_SETUP) };
        let (target, first) = loop {
            if let Ok(opened) = Target::open(&spec, &OpenOptions::default()) {
                break opened;
            }
            std::thread::sleep(Duration::from_millis(10));
        };
        let disk = NbdDisk::new(Arc::new(target), first).unwrap();
        disk.write_at(&[1; 4096], 0, Durability::Plain).unwrap();
        let (waiting, _) = disk.borrow(false).unwrap();
        server.kill().and_then(|()| server.wait()).unwrap();
        let _ = std::fs::remove_file(&socket);
        let mut server = start().unwrap();
        while Stream::connect(&spec, Duration::from_secs(1)).is_err() {
            std::thread::sleep(Duration::from_millis(10));
        }
        std::thread::scope(|scope| {
            let flush = scope.spawn(|| disk.flush());
            std::thread::sleep(Duration::from_millis(100));
            disk.return_connection(Some(waiting));
            assert!(flush.join().unwrap().is_err(), "a flush confirms lost data");
        });
        server.kill().and_then(|()| server.wait()).unwrap();
    }

    #[test]
    fn only_repeated_failures_keep_the_pool_small_for_minutes() {
        let mut pool = Pool { idle: Vec::new(), made: 16, breaks: 0, full_until: None, failed_additions: 0 };
        let pauses_s = [(); 4].map(|()| {
            let now = pool.full_until.unwrap_or_else(Instant::now);
            (0..3).for_each(|_| pool.note_failed_addition(Duration::from_secs(5), now));
            pool.full_until.map(|until| (until - now).as_secs())
        });
        assert_eq!(pauses_s, [10, 100, 500, 500].map(Some));
    }
}
