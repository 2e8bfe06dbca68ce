//! Receives replies from one or several NBD servers in the thread that submits the requests.
//!
//! A volume can lie on several LUNs. If each had a receiving thread of its own, a request would wait until that thread is awake.

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};
use std::time::{Duration, Instant};

use parking_lot::MutexGuard;
use smallvec::SmallVec;

use super::connection::{BATCH, Connection, Inner, NAP, Received, Receiving, Sent};
use crate::stream::Stream;
use luna_sys::polling::{busy_poll, is_readable};

/// How long to wait for replies after the lease gate is closed permanently. Also, a connection that is silent for this long is checked even
/// while others answer.
const LAST_REPLIES: Duration = Duration::from_secs(2);
/// Busy-poll time of a receiver before it sleeps. Used only while polling recently succeeded.
const SPIN: Duration = Duration::from_micros(40);
/// Busy-poll only with at most this many requests in flight. With more, replies come in batches, and the server needs the processor.
const SPIN_DEPTH: usize = 2;
/// After this time, a thread that only receives lets another one do it.
const TERM: Duration = Duration::from_millis(10);

/// A connection that this thread may receive from.
struct Seat<'a> {
    server: &'a Inner,
    conn: &'a Connection,
    /// Set while this thread is the receiver.
    side: Option<MutexGuard<'a, Receiving>>,
}

struct Seats<'a>(SmallVec<Seat<'a>, 4>);

/// [`crate::DataQueue::poll_completions`] for several queues.
pub(crate) fn poll<'a>(queues: impl IntoIterator<Item = &'a Inner>, more: &dyn Fn() -> bool) {
    let mut seats = Seats::of(queues);
    let mut blocked = None;
    for Seat { server, conn, .. } in &seats.0 {
        let unsent = conn.unsent.load(Ordering::SeqCst);
        if unsent > 0 && (unsent >= BATCH || !more()) && conn.pump(&server.target) == Sent::Blocked {
            blocked = Some((*server, *conn));
        }
    }
    let mut since = Instant::now();
    while seats.become_receiver() {
        blocked = None;
        seats.receive_or_wait(None);
        if since.elapsed() > TERM {
            // requests of other threads could keep this one here for ever; those threads receive better themselves
            seats.release();
            std::thread::sleep(Duration::from_millis(1));
            since = Instant::now();
        }
    }
    // Another thread is the receiver. It may sleep and not know about the unsent requests, so this thread sends them.
    if let Some((server, conn)) = blocked {
        while conn.unsent.load(Ordering::SeqCst) > 0 && !conn.broken.load(Ordering::SeqCst) {
            let Some(stream) = conn.sending.try_lock().map(|sending| Arc::clone(&sending.stream)) else { break };
            if server.target.may_send() {
                let _ = Stream::wait(&[(&stream, false, true)], NAP);
            } else {
                std::thread::sleep(NAP);
            }
            conn.pump(&server.target);
        }
    }
}

/// [`crate::DataQueue::poll_completions_until`] for several queues.
pub(crate) fn poll_until<'a>(queues: impl IntoIterator<Item = &'a Inner>, wake: BorrowedFd<'_>) -> bool {
    let mut seats = Seats::of(queues);
    if seats.0.is_empty() {
        return false;
    }
    let unsent: usize = seats.0.iter().map(|seat| seat.conn.unsent.load(Ordering::SeqCst)).sum();
    if unsent < BATCH && is_readable(wake) {
        return true;
    }
    seats.pump();
    while seats.become_receiver() {
        seats.receive_or_wait(Some(wake));
        // Release the receiver role before the check of `inflight`. A thread that found the role taken now sleeps at `wake`, and relies
        // on this check for its requests.
        seats.release();
        // With nothing in flight, return without polling `wake`. That saves a system call for each request at depth 1.
        if seats.in_flight() == 0 {
            return false;
        }
        if is_readable(wake) {
            return true;
        }
    }
    false
}

impl<'a> Seats<'a> {
    fn of(queues: impl IntoIterator<Item = &'a Inner>) -> Self {
        let all = queues.into_iter().flat_map(|queue| queue.connections.iter().zip(std::iter::repeat(queue)));
        Self(all.map(|(conn, server)| Seat { server, conn, side: None }).collect())
    }

    fn in_flight(&self) -> usize {
        self.0.iter().map(|seat| seat.conn.inflight.load(Ordering::SeqCst)).sum()
    }

    fn is_receiver(&self) -> bool {
        self.0.iter().any(|seat| seat.side.is_some())
    }

    fn release(&mut self) {
        self.0.iter_mut().for_each(|seat| seat.side = None);
        fence(Ordering::SeqCst);
    }

    fn pump(&self) {
        for seat in &self.0 {
            seat.conn.pump(&seat.server.target);
        }
    }

    /// Becomes the receiver of each connection that has requests in flight and no receiver. True: this thread is the receiver of at least
    /// one.
    fn become_receiver(&mut self) -> bool {
        fence(Ordering::SeqCst);
        for seat in &mut self.0 {
            if seat.side.is_none() && seat.conn.inflight.load(Ordering::SeqCst) > 0 {
                seat.side = seat.conn.receive.try_lock();
            }
        }
        self.is_receiver()
    }

    fn receive_or_wait(&mut self, wake: Option<BorrowedFd<'_>>) {
        if self.receive(false) {
            // completions may have submitted requests
            self.pump();
        } else if self.is_receiver() {
            self.wait_for_replies(wake);
        }
    }

    /// Receives once from each connection of which this thread is the receiver. True: at least one made progress. Releases the connections
    /// with nothing in flight.
    fn receive(&mut self, wait: bool) -> bool {
        let mut progress = false;
        let mut is_late = false;
        for Seat { server, conn, side: held } in &mut self.0 {
            let Some(side) = held else { continue };
            match server.receive_replies(conn, side, wait) {
                Ok(Received::Progress) => progress = true,
                // also while other servers answer
                Ok(Received::Nothing) => is_late |= server.target.may_send() && side.silent_for() > LAST_REPLIES,
                Err(error) => {
                    server.reconnect(conn, side, error);
                    progress = true;
                }
            }
            if conn.inflight.load(Ordering::SeqCst) == 0 {
                *held = None;
                fence(Ordering::SeqCst);
            }
        }
        if is_late {
            self.check_timeouts();
        }
        progress
    }

    /// No reply is there. Sends requests that other threads left, busy-polls if that pays, then sleeps for at most [`NAP`].
    fn wait_for_replies(&mut self, wake: Option<BorrowedFd<'_>>) {
        self.pump();
        if self.in_flight() <= SPIN_DEPTH && self.busy_poll() {
            return;
        }
        if let ([Seat { conn, side: Some(_), .. }], None) = (self.0.as_slice(), wake)
            && conn.unsent.load(Ordering::SeqCst) == 0
        {
            if !self.receive(true) {
                self.check_timeouts();
            }
            return;
        }
        let streams: SmallVec<(Arc<Stream>, bool), 4> = (self.0.iter())
            .filter_map(|Seat { server, conn, side }| {
                let side = side.as_ref().filter(|side| side.redial.is_none())?;
                Some((Arc::clone(&side.stream), conn.unsent.load(Ordering::SeqCst) > 0 && server.target.may_send()))
            })
            .collect();
        let watch: SmallVec<(&Stream, bool, bool), 4> = streams.iter().map(|(stream, output)| (&**stream, true, *output)).collect();
        let ready = match wake {
            Some(wake) => Stream::wait_with(&watch, wake, NAP),
            None => Stream::wait(&watch, NAP),
        };
        if !matches!(ready, Ok(true)) {
            self.check_timeouts();
        }
    }

    /// Polls for up to [`SPIN`], if at least one connection allows it. True: something arrived.
    fn busy_poll(&mut self) -> bool {
        if !self.0.iter_mut().filter_map(|seat| seat.side.as_mut()).any(|side| side.polling.should_poll()) {
            return false;
        }
        let arrived = busy_poll(SPIN, || self.receive(false).then_some(())).is_some();
        for side in self.0.iter_mut().filter_map(|seat| seat.side.as_mut()) {
            if arrived { side.polling.note_success() } else { side.polling.note_failure() }
        }
        arrived
    }

    /// Called after a sleep without a reply. Reconnects if a server is silent for too long. Gives up if the lease gate is closed permanently.
    fn check_timeouts(&mut self) {
        for Seat { server, conn, side: held } in &mut self.0 {
            let Some(side) = held else { continue };
            // the server may hang; the unmount of this host must not wait for it
            if let Some(why) = server.target.gate_error()
                && (conn.unsent.load(Ordering::SeqCst) > 0 || side.silent_for() > LAST_REPLIES)
            {
                server.abandon(conn, side, &why);
                *held = None;
                continue;
            }
            // paused: requests may be unsent, so silence does not mean that the server hangs
            if !server.target.may_send() || side.redial.is_some() {
                continue;
            }
            if side.silent_for() > server.target.silence_limit() {
                server.reconnect(conn, side, io::Error::new(io::ErrorKind::TimedOut, "the server sent no reply in time"));
            }
        }
    }
}
