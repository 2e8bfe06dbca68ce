//! Passes the signals that the supervisor gets on to the daemon that serves. A signal waits while there is none.
//!
//! Invariant: a daemon that exits before it can act on a stop signal does not undo it. The next daemon gets SIGTERM, but no later one.

use luna_client::signals::{STOP, on_signal};
use parking_lot::{Condvar, Mutex};
use rustix::process::{Pid, Signal, kill_process};
use std::io;
use std::sync::Arc;

/// How far a request to stop the mount has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stop {
    #[default]
    NotRequested,
    /// A stop signal has arrived. It waits for a daemon, or it has been repeated to one.
    Requested,
    /// A daemon has got the signal. If that daemon has a successor nevertheless, the signal must be repeated.
    Forwarded,
}

#[derive(Clone, Copy, Debug)]
enum Event {
    SignalArrived,
    SignalForwarded,
    DaemonServes,
}

impl Stop {
    fn step(self, event: Event) -> Self {
        match (self, event) {
            (Self::NotRequested, Event::SignalArrived) | (Self::Forwarded, Event::DaemonServes) => Self::Requested,
            (_, Event::SignalForwarded) => Self::Forwarded,
            (_, Event::SignalArrived | Event::DaemonServes) => self,
        }
    }
}

#[derive(Default)]
struct State {
    /// The daemon that gets the signals.
    daemon: Option<Pid>,
    stop: Stop,
}

/// What the main thread shares with the thread that handles signals.
#[derive(Default)]
pub(super) struct Relay {
    state: Mutex<State>,
    has_daemon: Condvar,
}

impl Relay {
    /// Installs the handlers of SIGHUP and the stop signals.
    pub(super) fn start() -> io::Result<Arc<Self>> {
        let relay = Arc::new(Self::default());
        let shared = Arc::clone(&relay);
        on_signal(STOP.into_iter().chain([libc::SIGHUP]), move |signal| shared.forward(signal))?;
        Ok(relay)
    }

    /// Sends all further signals to this daemon.
    pub(super) fn connect(&self, daemon: Pid) {
        let mut state = self.state.lock();
        if state.stop == Stop::Forwarded {
            let _ = kill_process(daemon, Signal::TERM);
        }
        state.stop = state.stop.step(Event::DaemonServes);
        state.daemon = Some(daemon);
        self.has_daemon.notify_all();
    }

    /// Makes signals wait. Call it before the daemon is reaped, because another process may then get its pid.
    pub(super) fn disconnect(&self) {
        self.state.lock().daemon = None;
    }

    /// Whether a stop signal has ever arrived.
    pub(super) fn is_stop_requested(&self) -> bool {
        self.state.lock().stop != Stop::NotRequested
    }

    fn forward(&self, signal: i32) {
        let is_stop = signal != libc::SIGHUP;
        let mut state = self.state.lock();
        if is_stop {
            state.stop = state.stop.step(Event::SignalArrived);
        }
        self.has_daemon.wait_while(&mut state, |state| state.daemon.is_none());
        if is_stop {
            state.stop = state.stop.step(Event::SignalForwarded);
        }
        if let (Some(daemon), Some(signal)) = (state.daemon, Signal::from_named_raw(signal)) {
            let _ = kill_process(daemon, signal);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Event::{DaemonServes, SignalArrived, SignalForwarded};
    use super::Stop::{Forwarded, NotRequested, Requested};

    #[test]
    fn every_transition_of_a_stop() {
        let table = [
            (NotRequested, SignalArrived, Requested),
            (NotRequested, DaemonServes, NotRequested),
            (Requested, SignalArrived, Requested),
            (Requested, SignalForwarded, Forwarded),
            (Requested, DaemonServes, Requested),
            (Forwarded, SignalArrived, Forwarded),
            (Forwarded, SignalForwarded, Forwarded),
            (Forwarded, DaemonServes, Requested),
        ];
        for (stop, event, expected) in table {
            assert_eq!(stop.step(event), expected, "{stop:?} after {event:?}");
        }
    }
}
