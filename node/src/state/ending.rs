//! How a mount ends for the processes that use it: it is unmounted, or this host loses the volume first. `on_evict` depends on this.
//!
//! Invariant: only the first ending counts, and the listener hears it once. An eviction while the host is leaving is therefore no loss.

use parking_lot::Mutex;

/// How a mount has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ending {
    /// No process can use the mount any more, because it was unmounted.
    Unmounted,
    /// All I/O fails from now on, for this reason.
    Lost(String),
}

/// Must not block: the thread that withdraws calls it, and may hold locks.
type Listener = Box<dyn FnOnce(Ending) + Send>;

#[derive(Default)]
struct State {
    ending: Option<Ending>,
    listener: Option<Listener>,
}

/// Passes the first ending of a mount to its listener.
#[derive(Default)]
pub(crate) struct FirstEnding(Mutex<State>);

impl FirstEnding {
    pub(crate) fn set(&self, ending: Ending) {
        let mut state = self.0.lock();
        state.ending.get_or_insert_with(|| ending.clone());
        if let Some(listener) = state.listener.take() {
            listener(ending);
        }
    }

    /// Calls `listener` now if the mount has already ended.
    pub(crate) fn listen(&self, listener: Listener) {
        let mut state = self.0.lock();
        match state.ending.clone() {
            Some(ending) => listener(ending),
            None => state.listener = Some(listener),
        }
    }

    /// Whether a listener is waiting.
    pub(crate) fn is_awaited(&self) -> bool {
        self.0.lock().listener.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::channel;

    #[test]
    fn only_the_first_ending_is_heard() {
        let lost = Ending::Lost("evicted".into());
        for (first, second) in [(Ending::Unmounted, lost.clone()), (lost, Ending::Unmounted)] {
            for listens_first in [true, false] {
                let endings = FirstEnding::default();
                let (sender, heard) = channel();
                let mut listener: Option<Listener> = Some(Box::new(move |ending| sender.send(ending).expect("a receiver")));
                if let Some(listener) = listener.take_if(|_| listens_first) {
                    endings.listen(listener);
                }
                endings.set(first.clone());
                endings.set(second.clone());
                if let Some(listener) = listener {
                    endings.listen(listener);
                }
                assert_eq!(heard.iter().collect::<Vec<_>>(), std::slice::from_ref(&first));
            }
        }
    }
}
