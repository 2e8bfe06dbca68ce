//! The state of one NBD server that all connections of a LUN share, and the rules for reconnecting.
//!
//! **Invariants.**
//! * A server that has another LUN, or comes back read-only, counts as away. One that comes back too small or with fewer capabilities is refused.
//! * Attempts to reconnect have a time limit. After it, all requests fail at once with the same error, until the LUN is opened again.
//! * Suppose a connection broke while completed writes were not flushed. If the server cannot prove that it kept its cache (`luna serve`
//!   can), all later flushes fail, because the writes may be lost.
//! * The proof of `luna serve` is its instance token. It ends all connections before it changes the token. So a reply over an older
//!   connection, which may have waited in the socket, says nothing about the present instance.
//! * The proof of other servers is a connection that has existed since before the writes: it would have broken. Only a flush over such a
//!   connection counts.
//! * Before a write is sent again, [`Target::may_resend`] or [`Target::may_resend_now`] must allow it.
//! * A server that says that it is shutting down counts as away, as after a broken connection.
//!
//! **The server may still read a broken connection.** It then executes the requests in its receive buffer later, perhaps after the same
//! request was sent again and a newer one has followed. Old data would replace new data. So the client tells `luna serve` to end the
//! broken connections (`end`), and the server replies when none of their requests runs any more. Other servers cannot do this. There a
//! write is sent again only after D of the lease arithmetic (`docs/internals/recovery.md`): by then the first copy has taken effect or never will.
//! A server that holds a request for longer breaks this assumption.

use std::hash::{BuildHasher, Hasher, RandomState};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use luna_format::map::{LABEL_BLOCK, is_lun};
use parking_lot::Mutex;

use super::ending::{clients_of, disconnect};
use super::exchange::read_first;
use super::handshake::{Handshake, NO_EXPORT, Offer};
use crate::refused::{Refused, refused_flushes};
use crate::space::Shortage;
use crate::stream::{Stream, USER_TIMEOUT};
use crate::{BLOCK_BYTES, Geometry, LunError, LunSpec, OpenOptions, Result};

/// A write that may not be sent twice is not sent at all if it has waited longer than this: half of P of the lease arithmetic.
pub(super) const MAX_WAIT: Duration = Duration::from_secs(1);
/// First delay between two attempts. It doubles up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// An NBD server and its state.
pub(crate) struct Target {
    pub(crate) spec: LunSpec,
    /// The LUN string, for messages.
    pub(crate) what: String,
    pub(crate) options: OpenOptions,
    /// As found at open. `size_bytes` below replaces the size in it.
    pub(crate) geometry: Geometry,
    size_bytes: AtomicU64,
    /// Size of the volume, see `Disk::refresh_size`.
    needed: AtomicU64,
    /// The newest instance token of `luna serve`. `None`: another server.
    token: Mutex<Option<String>>,
    pub(crate) has_token: bool,
    /// How often the token has changed.
    instance: AtomicU64,
    /// For a server without a token: how often a connection was replaced. Each time, the server may have restarted.
    replaced: AtomicU64,
    gone: AtomicBool,
    gone_why: Mutex<Option<LunError>>,
    /// Completed plain writes.
    completed: AtomicU64,
    /// How many of them a flush has covered.
    flushed: AtomicU64,
    /// When a connection last broke with requests in flight, as [`crate::boottime_ms`].
    broke_ms: AtomicU64,
    /// Sessions of connections that broke with requests in flight, until the server has ended them.
    broken_sessions: Mutex<Vec<u64>>,
    /// For servers that cannot end sessions: until when requests of broken connections may take effect.
    late_until_ms: AtomicU64,
    /// Completed writes may be lost, so flushes must fail.
    lost: AtomicBool,
    /// The server has refused a flush. It may have dropped what it could not store, and the next flush would confirm it.
    has_refused: AtomicBool,
    /// Refused flushes of all openings in this process, and how many there were when this one began.
    refused: (Arc<Refused>, u64),
    /// The server had no space for a write.
    shortage: Shortage,
    /// At the last attempt, the server had another LUN.
    is_other: AtomicBool,
    /// The server has said that it is shutting down, and no connection was made since.
    ends: AtomicBool,
}

impl Target {
    /// Makes the first connection. Fails if the export does not meet `options`.
    pub(crate) fn open(spec: &LunSpec, options: &OpenOptions) -> Result<(Self, Stream)> {
        let what = spec.to_string();
        let (stream, offer) = dial(spec, &what, options, &[]).map_err(|error| match refuse_no_export(error) {
            LunError::Io { source, .. } => {
                let text = format!("{what}: the server cannot be reached: {source}; check the address, and that the server is running");
                LunError::io("connect", 0, std::io::Error::new(source.kind(), text))
            }
            other => other,
        })?;
        let mut geometry = offer.geometry;
        check_export(&what, options, &geometry).inspect_err(|_| disconnect(&stream))?;
        if geometry.read_only && !options.read_only {
            tracing::warn!(lun = %what, "the export is read-only");
        }
        geometry.read_only |= options.read_only;
        let refused = refused_flushes(Path::new(&what));
        refused.instance.lock().clone_from(&offer.instance);
        let target = Self {
            refused: (Arc::clone(&refused), refused.count.load(Ordering::SeqCst)),
            spec: spec.clone(),
            what,
            options: options.clone(),
            geometry,
            size_bytes: AtomicU64::new(geometry.size_bytes),
            needed: AtomicU64::new(geometry.size_bytes),
            has_token: offer.instance.is_some(),
            token: Mutex::new(offer.instance),
            instance: AtomicU64::new(0),
            replaced: AtomicU64::new(0),
            gone: AtomicBool::new(false),
            gone_why: Mutex::new(None),
            completed: AtomicU64::new(0),
            flushed: AtomicU64::new(0),
            lost: AtomicBool::new(false),
            has_refused: AtomicBool::new(false),
            shortage: Shortage::default(),
            is_other: AtomicBool::new(false),
            ends: AtomicBool::new(false),
            broke_ms: AtomicU64::new(0),
            broken_sessions: Mutex::default(),
            late_until_ms: AtomicU64::new(0),
        };
        let stream = target.check_identity(stream)?;
        Ok((target, stream))
    }

    /// The geometry with the current size.
    pub(crate) fn current_geometry(&self) -> Geometry {
        Geometry { size_bytes: self.size_bytes.load(Ordering::Acquire), ..self.geometry }
    }

    /// Sets the size of the volume; 0 keeps the last value. A smaller export is refused.
    pub(crate) fn set_needed(&self, bytes: u64) {
        if bytes > 0 {
            self.needed.store(bytes, Ordering::Release);
        }
    }

    /// Makes another connection. Fails if the export is worse than at open.
    pub(crate) fn connect(&self) -> Result<Stream> {
        self.check()?;
        let instance = self.instance.load(Ordering::SeqCst);
        let written = self.completed.load(Ordering::SeqCst);
        let broken = self.broken_sessions.lock().clone();
        let no_export = |error| if self.options.has_own_export { refuse_no_export(error) } else { error };
        let (stream, offer) = dial(&self.spec, &self.what, &self.options, &broken).map_err(no_export)?;
        // first: another server cannot end the sessions of this one
        let mut stream = self.check_identity(stream)?;
        self.broken_sessions.lock().retain(|session| !broken.contains(session));
        self.check_geometry(&offer.geometry).inspect_err(|_| disconnect(&stream))?;
        self.size_bytes.store(offer.geometry.size_bytes, Ordering::Release);
        stream.instance = self.follow_token(offer.instance, instance)?;
        stream.written_before = written;
        self.ends.store(false, Ordering::SeqCst);
        Ok(stream)
    }

    /// The server is shutting down.
    pub(crate) fn note_ending(&self) {
        self.ends.store(true, Ordering::SeqCst);
    }

    /// Whether a connection that is not used any more may keep the server from ending.
    pub(crate) fn is_ending(&self) -> bool {
        self.ends.load(Ordering::SeqCst)
    }

    /// Fails if the export is worse than at open.
    fn check_geometry(&self, now: &Geometry) -> Result<()> {
        let then = self.current_geometry();
        let needed = self.needed.load(Ordering::Acquire);
        if now.size_bytes < needed {
            return Err(LunError::Refused(format!(
                "{}: the LUN came back with {} bytes; at least {needed} are needed; check the export",
                self.what, now.size_bytes
            )));
        }
        if !then.read_only {
            self.refused.0.is_read_only.store(now.read_only, Ordering::Relaxed);
            if now.read_only {
                // This connection would stay read-only even after the export has become writable again.
                return Err(LunError::io("connect", 0, std::io::Error::from_raw_os_error(libc::EROFS)));
            }
        }
        let worse = (then.can_flush && !now.can_flush)
            || (then.multi_conn && !now.multi_conn)
            || now.max_io_bytes < then.max_io_bytes
            || (then.can_fua && !now.can_fua);
        if worse {
            return Err(LunError::Refused(format!(
                "{}: the LUN came back with fewer capabilities; check the options of the server",
                self.what
            )));
        }
        Ok(())
    }

    /// Compares the instance token of a new connection with that of the earlier ones, and returns the number of the instance. `before`: this
    /// number when the connection was begun.
    fn follow_token(&self, offered: Option<String>, before: u64) -> Result<u64> {
        let mut token = self.token.lock();
        if self.has_token && *token != offered {
            if self.instance.load(Ordering::SeqCst) != before {
                // a newer connection may already have seen a newer token
                return Err(LunError::io("connect", 0, std::io::Error::from(std::io::ErrorKind::ConnectionAborted)));
            }
            self.refused.0.instance.lock().clone_from(&offered);
            // another server has no token, and never proves anything
            *token = offered.or(token.take());
            self.instance.fetch_add(1, Ordering::SeqCst);
            self.lost.fetch_or(self.has_unflushed(), Ordering::SeqCst);
        }
        Ok(self.instance.load(Ordering::SeqCst))
    }

    /// Whether completed writes may still be in the cache of the server.
    fn has_unflushed(&self) -> bool {
        self.completed.load(Ordering::SeqCst) > self.flushed.load(Ordering::SeqCst)
    }

    /// Fails if the server has another LUN than before: its address was given to another export, or two were exchanged. All writes would
    /// go there.
    fn check_identity(&self, stream: Stream) -> Result<Stream> {
        let Some((volume, id)) = self.options.identity.as_ref().and_then(|known| known.get()) else { return Ok(stream) };
        stream.set_timeout(Some(self.options.request_timeout)).map_err(|source| LunError::io("connect", 0, source))?;
        let read = |stream, block| read_first(stream, block).map_err(|source| LunError::io("connect", block * BLOCK_BYTES, source));
        let (stream, first) = read(stream, 0)?;
        let (stream, label) = read(stream, LABEL_BLOCK)?;
        let is_same = is_lun(first.as_ref(), label.as_ref(), *volume, *id);
        if self.is_other.swap(!is_same, Ordering::Relaxed) == is_same {
            let found =
                if is_same { "the right LUN is back" } else { "the server has another LUN at this address; waiting for the right one" };
            tracing::warn!(lun = %self.what, "{found}");
        }
        let text = format!("{}: the server has another LUN at this address", self.what);
        let error = || std::io::Error::new(std::io::ErrorKind::InvalidData, text);
        if is_same {
            return Ok(stream);
        }
        disconnect(&stream);
        Err(LunError::io("connect", 0, error()))
    }

    /// Connects again, with retries until `deadline`. Errors other than I/O errors are permanent: they end the attempts at once.
    pub(crate) fn reconnect(&self, deadline: Instant) -> Result<Stream> {
        let mut pause = PAUSE_MIN;
        loop {
            let error = match self.connect() {
                Ok(stream) => {
                    self.note_reconnected();
                    return Ok(stream);
                }
                Err(error @ LunError::Io { .. }) => error,
                Err(error) => return Err(self.give_up(error)),
            };
            if self.is_ending() {
                // Requests that were in flight have ended since, and left more idle connections. Clients that have a new one keep theirs: it may
                // be the only proof that the server has kept their writes.
                clients_of(&self.what).iter().for_each(|client| client.close_old());
            }
            if let Some(Err(error)) = self.options.gate.as_ref().filter(|gate| gate.is_closed_forever()).map(|gate| gate.wait_until_open())
            {
                return Err(self.give_up(error));
            }
            if Instant::now() + pause >= deadline {
                let seconds = self.options.reconnect.as_secs();
                return Err(self.give_up(LunError::Gone(format!(
                    "{}: the LUN became unreachable and did not come back within {seconds} s ({error}); check the server, then mount again",
                    self.what
                ))));
            }
            std::thread::sleep(pause);
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    /// Replaces a connection that broke with `error`. `broke_at`: when the first connection broke since the last reply. It limits how
    /// long and how often this host connects to a server that accepts connections but sends no replies.
    pub(crate) fn replace_connection(&self, broke_at: &mut Option<Instant>, error: &std::io::Error) -> Result<Stream> {
        let first = match *broke_at {
            None => *broke_at.insert(Instant::now()),
            Some(first) => {
                let limit = self.options.reconnect + self.options.request_timeout;
                if first.elapsed() >= limit {
                    return Err(self.give_up(LunError::Gone(format!(
                        "{}: the server accepts connections but has answered nothing for {} s ({error}); check it, then mount again",
                        self.what,
                        first.elapsed().as_secs()
                    ))));
                }
                std::thread::sleep(PAUSE_MIN.max(first.elapsed() / 4).min(PAUSE_MAX));
                first
            }
        };
        self.reconnect(self.deadline().max(first + self.options.reconnect))
    }

    /// A new connection has replaced a broken one.
    fn note_reconnected(&self) {
        tracing::warn!(lun = %self.what, "reconnected to the LUN");
        if !self.has_token {
            self.replaced.fetch_add(1, Ordering::SeqCst);
            self.lost.fetch_or(self.has_unflushed(), Ordering::SeqCst);
        }
    }

    /// See [`crate::Disk::max_outage`]. Without a token, the connection itself must survive, and TCP doubles its pause after each attempt.
    pub(crate) fn max_outage(&self) -> Duration {
        if self.has_token || !matches!(self.spec, LunSpec::Nbd { .. }) { self.options.reconnect } else { USER_TIMEOUT / 2 }
    }

    /// See [`crate::Disk::cache_losses`].
    pub(crate) fn cache_losses(&self) -> u64 {
        self.instance.load(Ordering::SeqCst) + self.replaced.load(Ordering::SeqCst)
    }

    /// How long the server may be silent while requests are in flight. With the connection, a server without a token would lose the unflushed writes
    /// of this host. The kernel notices if its machine is gone, so a silent one is only slow, and may be so for as long as it may be away.
    pub(crate) fn silence_limit(&self) -> Duration {
        if self.has_token { self.options.request_timeout } else { patience(&self.options) }
    }

    /// Whether to go on waiting for the reply to a request that was sent at this time.
    pub(crate) fn may_be_silent(&self, since: Instant) -> bool {
        since.elapsed() < self.silence_limit() && self.gate_error().is_none()
    }

    /// The time limit for reconnecting, if a connection breaks now.
    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.options.reconnect
    }

    /// Makes all further requests fail, with the first error passed here. Returns that error.
    pub(crate) fn give_up(&self, error: LunError) -> LunError {
        let mut why = self.gone_why.lock();
        let first = why.get_or_insert_with(|| error.duplicate());
        self.gone.store(true, Ordering::SeqCst);
        first.duplicate()
    }

    /// Fails after [`Target::give_up`].
    pub(crate) fn check(&self) -> Result<()> {
        if !self.gone.load(Ordering::Relaxed) {
            return Ok(());
        }
        match &*self.gone_why.lock() {
            Some(error) => Err(error.duplicate()),
            None => Err(LunError::Gone(format!("{}: the LUN is gone", self.what))),
        }
    }

    /// Whether a write may be sent again over a new connection. Waits until this is known.
    pub(crate) fn may_resend(&self) -> bool {
        let is_allowed = || self.options.resend_ok.as_ref().is_none_or(|hook| hook());
        if !is_allowed() {
            return false;
        }
        // the first copy of the write may still take effect, and must not replace the next write
        let late = self.late_until_ms.load(Ordering::SeqCst).saturating_sub(crate::gate::boottime_ms());
        std::thread::sleep(Duration::from_millis(late));
        // if the lease expired while the server was away, wait until it is renewed or this host is evicted
        self.options.gate.as_ref().is_none_or(|gate| gate.wait_until_open().is_ok()) && is_allowed()
    }

    /// Like [`Target::may_resend`], without waiting. `None`: not known yet.
    pub(crate) fn may_resend_now(&self) -> Option<bool> {
        let is_allowed = || self.options.resend_ok.as_ref().is_none_or(|hook| hook());
        match &self.options.gate {
            _ if !is_allowed() => Some(false),
            Some(gate) if gate.is_closed_forever() => Some(false),
            _ if crate::gate::boottime_ms() < self.late_until_ms.load(Ordering::SeqCst) || !self.may_send() => None,
            _ => Some(true),
        }
    }

    /// `stream` broke with requests in flight. They may still take effect until the server ends its session, or D is over.
    pub(crate) fn note_broken(&self, stream: &Stream) {
        let now = crate::gate::boottime_ms();
        self.broke_ms.store(now, Ordering::SeqCst);
        stream.discard_unsent();
        match stream.session {
            0 => drop(self.late_until_ms.fetch_max(now + USER_TIMEOUT.as_millis() as u64, Ordering::SeqCst)),
            session => self.broken_sessions.lock().push(session),
        }
    }

    /// Whether a request of a broken connection may still take effect: the server has not ended the session, or the timeout is not over.
    pub(crate) fn has_late_requests(&self) -> bool {
        let broke = self.broke_ms.load(Ordering::SeqCst);
        !self.broken_sessions.lock().is_empty()
            || broke > 0 && crate::gate::boottime_ms() - broke <= self.options.request_timeout.as_millis() as u64
    }

    /// The error if the lease gate is closed permanently.
    pub(crate) fn gate_error(&self) -> Option<LunError> {
        self.options.gate.as_ref().filter(|gate| gate.is_closed_forever()).and_then(|gate| gate.wait_until_open().err())
    }

    /// Whether requests may be sent now: the lease gate is open.
    pub(crate) fn may_send(&self) -> bool {
        self.options.gate.as_ref().is_none_or(|gate| gate.is_open())
    }

    /// The error for a write that may not be sent again.
    pub(crate) fn resend_error(&self) -> LunError {
        LunError::Gone(format!("{}: the connection broke with a write in flight, and this host may not send it again", self.what))
    }

    /// The error for a write that may not be sent again, and whose session the server has ended.
    pub(crate) fn aborted_error(&self) -> LunError {
        LunError::Aborted(format!("{}: the connection broke with a write in flight, and the server has ended that write", self.what))
    }

    /// A plain write has completed over `stream`.
    pub(crate) fn note_written(&self, stream: &Stream) {
        // in this order: either this thread sees the new instance, or `follow_token` sees the write
        self.completed.fetch_add(1, Ordering::SeqCst);
        if stream.instance != self.instance.load(Ordering::SeqCst) {
            self.lost.store(true, Ordering::SeqCst);
        }
    }

    /// Whether a successful flush over `stream` shows that the server has kept all completed writes until then.
    pub(crate) fn can_prove(&self, stream: &Stream) -> bool {
        self.can_flush_anywhere() || stream.written_before <= self.flushed.load(Ordering::SeqCst)
    }

    /// Whether all connections are equally good for a flush: the server has a token, or a flush must fail anyway.
    pub(crate) fn can_flush_anywhere(&self) -> bool {
        self.has_token || self.lost.load(Ordering::SeqCst)
    }

    /// Number of completed writes that a flush covers if it starts now.
    pub(crate) fn flush_mark(&self) -> u64 {
        self.completed.load(Ordering::SeqCst)
    }

    /// The server has answered a flush or a forced write with this error.
    pub(crate) fn note_refused(&self, error: &LunError) {
        // A forced write contains a flush, whose error may be about other data. `luna serve` tells all clients if data is lost.
        if matches!(error, LunError::Io { op: "flush", .. }) || !self.has_token && error.errno() == libc::EIO {
            self.has_refused.fetch_or(matches!(error, LunError::Io { op: "flush", .. }), Ordering::SeqCst);
            self.refused.0.count.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// The server had no space for a write.
    pub(crate) fn note_full(&self) {
        self.shortage.note();
    }

    /// Whether a forced write is one request. While a server without a token is full, it is a write and then a flush: space can come back at any
    /// time, and then [`Self::note_full_cache`] would be wrong. The blocks of the cluster, which need no lease, have their space.
    pub(crate) fn forces_at_once(&self) -> bool {
        self.geometry.can_fua && (self.has_token || self.options.gate.is_none() || !self.shortage.is_now())
    }

    /// The server had no space for a forced write, but had it for the same data without the flush. So this flush has failed, which may have lost
    /// other data. Only for a server without a token: `luna serve` tells all clients if data is lost.
    pub(crate) fn note_full_cache(&self) -> LunError {
        let error = LunError::io("flush", 0, std::io::Error::from_raw_os_error(libc::ENOSPC));
        self.note_refused(&error);
        error
    }

    /// Fails if the server has refused a flush. The next one may confirm what is lost.
    pub(crate) fn check_refused(&self) -> Result<()> {
        // The blocks of the cluster, which need no lease, are not concerned: each of them is written together with its flush.
        let others_refused = self.options.gate.is_some() && self.refused.0.count.load(Ordering::SeqCst) != self.refused.1;
        if self.has_refused.load(Ordering::SeqCst) || others_refused {
            return Err(LunError::Gone(format!("{}: the server could not store all completed writes; mount again", self.what)));
        }
        Ok(())
    }

    /// The server has completed the flush that started at `mark` over `stream`. Fails if writes that it covers may have been lost before.
    pub(crate) fn note_flushed(&self, mark: u64, stream: &Stream) -> Result<()> {
        self.lost.fetch_or(!self.can_prove(stream), Ordering::SeqCst);
        self.check_refused()?;
        if self.lost.load(Ordering::SeqCst) {
            return Err(LunError::Gone(format!(
                "{}: the connection broke with unflushed writes, and the server cannot prove that it kept them; mount again",
                self.what
            )));
        }
        self.flushed.fetch_max(mark, Ordering::SeqCst);
        Ok(())
    }
}

/// Fails if the export lacks something that its users rely on.
fn check_export(what: &str, options: &OpenOptions, geometry: &Geometry) -> Result<()> {
    let refused = |why: &str| Err(LunError::Refused(format!("{what}: {why}")));
    if options.need_multi_conn && !geometry.multi_conn {
        return refused(
            "the server does not promise that several connections see the same data (CAN_MULTI_CONN), so several hosts cannot share it; \
             switch to 'luna serve', nbdkit, or qemu-nbd with --persistent --shared=0",
        );
    }
    if options.need_multi_conn && geometry.read_only {
        return refused("the export is read-only; a shared mount must write to it (for qemu-storage-daemon: writable=on)");
    }
    if !geometry.can_flush && !geometry.read_only && !options.read_only {
        return refused(
            "the server does not support cache flushes (SEND_FLUSH), so it could lose synced data in a power failure; \
             for nbd-server, set 'flush = true' for this export",
        );
    }
    Ok(())
}

/// Makes the error of a server that does not know the export permanent.
fn refuse_no_export(error: LunError) -> LunError {
    match error {
        // the kernel has an error of this kind too
        LunError::Io { source, .. } if source.kind() == NO_EXPORT && source.raw_os_error().is_none() => {
            LunError::Refused(source.to_string())
        }
        other => other,
    }
}

/// Connects, sends the name of this host, makes the server end the `broken` sessions, and selects the export.
fn dial(spec: &LunSpec, what: &str, options: &OpenOptions, broken: &[u64]) -> Result<(Stream, Offer)> {
    let export = match spec {
        LunSpec::Nbd { export, .. } | LunSpec::NbdUnix { export, .. } => export,
        LunSpec::Path(_) => return Err(LunError::Usage(format!("{what} is not an NBD LUN"))),
    };
    let mut stream = dial_raw(spec, options.connect_timeout)?;
    let mut session = 0;
    let offer = {
        let mut handshake = Handshake::start(&stream, what)?;
        let hello = match &options.client_name {
            Some(name) => format!("hello {name}"),
            None => "hello".to_owned(),
        };
        let instance = handshake.luna(&hello)?;
        if instance.is_some() {
            // random, so that it is unique among all clients, also across restarts of the server
            let name = RandomState::new().build_hasher().finish() | 1;
            if handshake.luna(&format!("session {name}"))?.is_some() {
                session = name;
            }
            for old in broken {
                handshake.luna(&format!("end {old}"))?;
            }
        }
        Offer { geometry: handshake.go(export)?, instance }
    };
    stream.session = session;
    if offer.instance.is_none() {
        // `luna serve` can prove that nothing is lost if the connection breaks
        let patience = if options.resend_ok.is_some() { MAX_WAIT } else { patience(options) };
        stream.keep_window_open(options.gate.clone(), patience);
    }
    Ok((stream, offer))
}

/// See [`Target::silence_limit`].
fn patience(options: &OpenOptions) -> Duration {
    options.request_timeout.max(options.reconnect)
}

/// Connects and sets the timeout of the handshake.
pub(crate) fn dial_raw(spec: &LunSpec, timeout: Duration) -> Result<Stream> {
    let stream = Stream::connect(spec, timeout).map_err(|source| LunError::io("connect", 0, source))?;
    stream.set_timeout(Some(timeout)).map_err(|source| LunError::io("connect", 0, source))?;
    Ok(stream)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nbd::tests::spec_of;
    use luna_serve::{Listen, ServeOptions, start};

    /// The server has completed a write and then lost it. The reply is still in the socket when another connection of this host learns that
    /// the instance has changed, and finds nothing unflushed.
    #[test]
    fn a_reply_that_is_read_after_the_loss_counts_as_lost() {
        let scratch = tempfile::tempdir().expect("a temporary directory");
        let dir = scratch.path();
        let mut options = ServeOptions::new(dir.join("disk"), Listen::Unix(dir.join("nbd.sock")));
        (options.create_bytes, options.power_cut_cache) = (Some(1 << 20), Some(1));
        let server = start(options).unwrap();
        let (target, old) = Target::open(&spec_of(&server), &OpenOptions::default()).unwrap();
        for is_late in [false, true] {
            server.power_cut(1).unwrap();
            let new = target.connect().unwrap();
            target.note_written(if is_late { &old } else { &new });
            assert_eq!(target.note_flushed(target.flush_mark(), &new).is_err(), is_late);
        }
        drop(server);
    }

    /// `nbd-server` is like this by default. Nothing that is written there could ever be made durable.
    #[test]
    fn a_server_without_flush_can_only_be_read() {
        let (writer, reader) = (OpenOptions::default(), OpenOptions { read_only: true, ..OpenOptions::default() });
        let shared = OpenOptions { need_multi_conn: true, ..OpenOptions::default() };
        let full = Geometry::able(1 << 20);
        let no_flush = Geometry { can_flush: false, ..full };
        for (options, geometry, accepted) in [
            (&shared, no_flush, false),
            (&writer, no_flush, false),
            (&writer, Geometry { can_fua: false, ..no_flush }, false),
            (&reader, no_flush, true),
            (&writer, Geometry { read_only: true, ..no_flush }, true),
            // each forced write is followed by a flush
            (&shared, Geometry { can_fua: false, ..full }, true),
        ] {
            assert_eq!(check_export("nbd://a/b", options, &geometry).is_ok(), accepted, "{options:?} {geometry:?}");
        }
    }
}
