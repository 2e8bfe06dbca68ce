//! The open LUNs of a volume, and which thread receives the replies of their NBD servers.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::Lun;
use crate::nbd::connection::Inner;
use crate::nbd::receiver;
use luna_sys::Workers;

/// The open LUNs.
pub(super) struct Luns {
    pub(super) by_number: Vec<Option<Lun>>,
    helper: Workers,
    /// A job of the helper waits to begin.
    is_called: AtomicBool,
}

thread_local! {
    /// The [`Luns`] that this thread receives from. [`NONE`]: none, and [`OTHER`]: none, but it runs a completion.
    static RECEIVES: Cell<usize> = const { Cell::new(NONE) };
}

const NONE: usize = 0;
const OTHER: usize = 1;

/// Sets [`RECEIVES`] until it is dropped.
pub(super) struct Receives(usize);

impl Receives {
    pub(super) fn from(luns: usize) -> Self {
        Self(RECEIVES.replace(luns))
    }

    /// In a completion.
    pub(super) fn at_least_other() -> Self {
        Self::from(RECEIVES.get().max(OTHER))
    }
}

impl Drop for Receives {
    fn drop(&mut self) {
        RECEIVES.set(self.0);
    }
}

impl Luns {
    pub(super) fn new(by_number: Vec<Option<Lun>>) -> Arc<Self> {
        Arc::new(Self { by_number, helper: Workers::new("luna-receive", 1), is_called: AtomicBool::new(false) })
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Lun> {
        self.by_number.iter().flatten()
    }

    pub(super) fn servers(&self) -> impl Iterator<Item = &Inner> {
        self.all().filter_map(|lun| lun.queue.nbd()).map(|queue| &*queue.inner)
    }

    pub(super) fn id(&self) -> usize {
        std::ptr::from_ref(self).addr()
    }

    /// Makes another thread receive, until nothing is in flight.
    pub(super) fn call_helper(self: &Arc<Self>) {
        if self.servers().next().is_some() && !self.is_called.swap(true, Ordering::SeqCst) {
            let me = Arc::clone(self);
            let work = move || {
                me.is_called.store(false, Ordering::SeqCst);
                let _receives = Receives::from(me.id());
                receiver::poll(me.servers(), &|| false);
            };
            self.helper.spawn(Box::new(work));
        }
    }

    /// Makes sure that a thread receives the reply to a request that this thread has submitted to `lun`.
    pub(super) fn attend(self: &Arc<Self>, lun: &Lun) {
        let receives = RECEIVES.get();
        if receives != NONE && receives != self.id() && lun.queue.nbd().is_some() {
            lun.queue.send_buffered();
            self.call_helper();
        }
    }
}
