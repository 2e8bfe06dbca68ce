//! Keeps writes to the same blocks of a chunk with two places in order.
//!
//! Two writes to one block that are under way at the same time could arrive in a different order at each place. Then the content would
//! change when hosts begin to read the other place.

use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::channel;

use parking_lot::Mutex;

use super::luns::Receives;

/// Returns when its argument does.
pub type Wait = fn(&dyn Fn() -> bool);

type Run = Box<dyn FnOnce(Turn) + Send>;

struct Busy {
    id: u64,
    range: Range<u64>,
    /// Writes that overlap this one and came later.
    waiting: Vec<(Range<u64>, Run)>,
}

/// The writes under way.
#[derive(Default)]
pub(super) struct Line(Mutex<(u64, Vec<Busy>)>);

/// The right to write a range; it ends when this is dropped.
pub(super) struct Turn {
    line: Arc<Line>,
    id: u64,
}

impl Line {
    /// Runs `run` when no other write to the range is under way: now, or in the thread that ends the other one.
    pub(super) fn enter(self: &Arc<Self>, range: Range<u64>, run: Run) {
        let mut state = self.0.lock();
        let (ids, busy) = &mut *state;
        // behind the newest one, so that no write overtakes another
        if let Some(other) = busy.iter_mut().rev().find(|b| b.range.start < range.end && range.start < b.range.end) {
            return other.waiting.push((range, run));
        }
        *ids += 1;
        let id = *ids;
        busy.push(Busy { id, range, waiting: Vec::new() });
        drop(state);
        run(Turn { line: Arc::clone(self), id });
    }

    /// Waits until no other write to the range is under way.
    pub(super) fn wait(self: &Arc<Self>, range: Range<u64>, by: Option<&Wait>) -> Option<Turn> {
        if let Some(wait) = by {
            let turn = Arc::<Mutex<Option<Turn>>>::default();
            let mine = Arc::clone(&turn);
            self.enter(range, Box::new(move |turn| *mine.lock() = Some(turn)));
            wait(&|| turn.lock().is_some());
            return turn.lock().take();
        }
        let (sender, turn) = channel();
        self.enter(range, Box::new(move |turn| drop(sender.send(turn))));
        turn.recv().ok()
    }
}

impl std::fmt::Debug for Line {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.0.lock().1.iter().map(|b| (&b.range, b.waiting.len()))).finish()
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut state = self.line.0.lock();
        let Some(at) = state.1.iter().position(|b| b.id == self.id) else { return };
        let waiting = state.1.remove(at).waiting;
        drop(state);
        // this thread may not receive at all
        let _receives = Receives::at_least_other();
        for (range, run) in waiting {
            self.line.enter(range, run);
        }
    }
}
