//! Asynchronous access to an NBD server, for file data: many requests in flight, no threads of its own.
//!
//! The queue checks each request, splits a long one, and gives it to a [`Connection`]. The submitting threads also send and receive
//! ([`receiver`]).

use super::connection::NbdQueue;
use std::collections::VecDeque;
use std::os::fd::BorrowedFd;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use super::connection::{Connection, Inner};
use super::reconnect::Target;
use super::table::{Force, Pending};
use super::{receiver, split};
use crate::space::{Line, Refused, Resend, Shortage};
use crate::{DataQueue, Disk, Durability, ReadDone, Result, WriteDone};

/// Maximum number of connections.
const MAX_CONNECTIONS: usize = 8;

impl NbdQueue {
    /// Makes the connections. `patience`: writes wait while the server has no space. The disk tries whether it has some; it checks the lease.
    pub(crate) fn new(target: Arc<Target>, patience: Option<(Arc<dyn Disk>, Arc<Shortage>)>) -> Result<Self> {
        let wanted = match target.options.connections {
            0 => 1,
            n => n.min(MAX_CONNECTIONS),
        };
        let count = if target.geometry.multi_conn { wanted } else { 1 };
        let connections = (0..count).map(|_| Connection::new(target.connect()?)).collect::<Result<Vec<_>>>()?;
        let inner = |me: &Weak<Inner>| {
            let line = patience.map(|(disk, shortage)| Line::new(disk, me.clone() as Weak<dyn Resend>, shortage));
            Inner { target, connections, line }
        };
        Ok(Self { inner: Arc::new_cyclic(inner) })
    }
}

impl DataQueue for NbdQueue {
    fn read(&self, offset: u64, len: u32, done: ReadDone) {
        let inner = &self.inner;
        if let Err(error) = inner.admit(offset, u64::from(len), false) {
            return done(Err(error));
        }
        if len > inner.target.geometry.max_io_bytes {
            return split::read(self, offset, len, inner.target.geometry.max_io_bytes, done);
        }
        inner.connection().submit(Pending::Read { offset, len, done });
    }

    fn write(&self, offset: u64, data: &[u8], durability: Durability, done: WriteDone) {
        let inner = &self.inner;
        if let Err(error) = inner.admit(offset, data.len() as u64, true) {
            return done(Err(error));
        }
        let forced = durability == Durability::Fua;
        let force = if forced && inner.target.forces_at_once() { Force::Flush } else { Force::Nothing };
        let done: WriteDone = if forced && force == Force::Nothing {
            // flush after the write, and complete with the result of the flush
            let queue = Self { inner: Arc::clone(inner) };
            Box::new(move |result| match result {
                Ok(()) => DataQueue::flush(&queue, done),
                Err(error) => done(Err(error)),
            })
        } else {
            done
        };
        if data.len() > inner.target.geometry.max_io_bytes as usize {
            let durability = if force == Force::Flush { Durability::Fua } else { Durability::Plain };
            return split::write(self, offset, data, inner.target.geometry.max_io_bytes as usize, durability, done);
        }
        let conn = inner.connection();
        let mut payload = conn.table.lock().buffer(data.len());
        payload.extend_from_slice(data);
        let payload = Arc::new(payload);
        conn.submit(Pending::Write { offset, payload, force, done });
    }

    fn flush(&self, done: WriteDone) {
        let inner = &self.inner;
        if let Err(error) = inner.target.check() {
            return done(Err(error));
        }
        if !inner.target.geometry.can_flush {
            // only a LUN that is open read-only: there is nothing to flush
            return done(Ok(()));
        }
        let mark = inner.target.flush_mark();
        inner.connection().submit(Pending::Flush { mark, done });
    }

    fn poll_completions(&self, more: &dyn Fn() -> bool) {
        receiver::poll([&*self.inner], more);
    }

    fn poll_completions_until(&self, wake: BorrowedFd<'_>) -> bool {
        receiver::poll_until([&*self.inner], wake)
    }

    fn is_drained(&self) -> bool {
        let quiet = self.inner.connections.iter().all(|conn| conn.inflight.load(Ordering::SeqCst) == 0);
        quiet && !self.inner.target.has_late_requests()
    }

    fn recall(&self) {
        self.inner.line.iter().for_each(|line| line.recall());
    }

    fn give_back(&self) {
        self.inner.line.iter().for_each(|line| line.give_back());
    }

    fn nbd(&self) -> Option<&NbdQueue> {
        Some(self)
    }

    fn send_buffered(&self) {
        for conn in &self.inner.connections {
            conn.pump(&self.inner.target);
        }
    }
}

impl Resend for Inner {
    fn resend(self: Arc<Self>, writes: VecDeque<Refused>) {
        let queue = NbdQueue { inner: self };
        for Refused { offset, data, durability, done } in writes {
            queue.write(offset, &data, durability, done);
        }
        queue.poll_completions(&|| false);
    }
}
