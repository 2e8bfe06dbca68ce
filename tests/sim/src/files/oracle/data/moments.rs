//! The contents that a copy may have: one for each moment of its source while the command ran.

use super::cell::{CELLS, File};

/// The possible values of all cells, and of the size behind them.
pub(super) type Moment = Vec<Vec<u64>>;

/// Where the size is in a [`Moment`].
pub(super) const SIZE: usize = CELLS;

#[derive(Clone, Debug)]
pub(super) struct Copied {
    pub(super) from: File,
    moments: Vec<Moment>,
    /// The values of all moments, sorted.
    all: Moment,
    pub(super) makes_snapshot: bool,
}

impl Copied {
    pub(super) fn new(from: File, makes_snapshot: bool) -> Self {
        Self { from, moments: Vec::new(), all: vec![Vec::new(); SIZE + 1], makes_snapshot }
    }

    /// The values that a register may have after the copy.
    pub(super) fn values(&self, at: usize) -> &[u64] {
        &self.all[at]
    }

    pub(super) fn add(&mut self, now: Moment) {
        if self.moments.contains(&now) {
            return;
        }
        for (all, values) in self.all.iter_mut().zip(&now) {
            for v in values {
                if let Err(at) = all.binary_search(v) {
                    all.insert(at, *v);
                }
            }
        }
        self.moments.push(now);
    }

    pub(super) fn retain(&mut self, fits: impl Fn(&Moment) -> bool) {
        let moments = std::mem::take(&mut self.moments);
        self.all.iter_mut().for_each(Vec::clear);
        moments.into_iter().filter(fits).for_each(|m| self.add(m));
    }
}
