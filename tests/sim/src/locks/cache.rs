//! A small deterministic stand-in for the lock cache: one lock, as one host sees it.
//!
//! It decides like `luna_dlm::LockCache`, with the same states and the same order of checks, but has no threads: write-back takes
//! simulated time, and the caller performs each [`Step`]. It has no hooks, no value blocks and no eviction.

use luna_dlm::{Mode, ModeSet};
use std::collections::{BTreeMap, VecDeque};

/// A program that waits for a hold.
pub(crate) struct HoldRequest {
    pub(crate) id: u64,
    pub(crate) mode: Mode,
    pub(crate) noqueue: bool,
}

/// The next thing to do for a lock.
pub(crate) enum Step {
    Done,
    Granted { to: Mode },
    Downgrade { from: Mode, to: Mode },
    Request { mode: Mode, noqueue: bool },
    Busy { wanted: Mode },
}

/// The state of one lock on one host.
#[derive(Default)]
pub(crate) struct Entry {
    pub(crate) granted: Mode,
    open: Mode,
    requested: Option<(Mode, bool)>,
    wanted: ModeSet,
    polite: Option<Mode>,
    pub(crate) is_downgrading: bool,
    new_grant: Option<Mode>,
    fresh: bool,
    waiters: VecDeque<HoldRequest>,
    /// Current holds, by number.
    pub(crate) live: BTreeMap<u64, Mode>,
    /// A program of this host is writing the data. Programs of one host exclude each other.
    pub(crate) writing: bool,
    /// Number of writes that this host has submitted.
    pub(crate) writes: u64,
}

impl Entry {
    /// The lock manager granted `mode`. Earlier requests to downgrade are void.
    pub(crate) fn grant(&mut self, mode: Mode) {
        self.requested = None;
        self.wanted = ModeSet::EMPTY;
        self.new_grant = Some(mode);
    }

    /// The lock manager refused `mode`. Returns the program whose wait ends.
    pub(crate) fn deny(&mut self, mode: Mode) -> Option<u64> {
        self.requested.take_if(|(asked, noqueue)| *asked == mode && *noqueue)?;
        self.waiters.pop_front().map(|w| w.id)
    }

    /// Another host requests `mode`.
    pub(crate) fn bast(&mut self, mode: Mode, polite: bool) {
        if polite {
            self.polite = Some(self.polite.map_or(mode, |other| other.join(mode)));
        } else {
            self.wanted = self.wanted.union(ModeSet::only(mode));
        }
    }

    /// A new request. `true`: the hold starts at once.
    pub(crate) fn request_hold(&mut self, w: HoldRequest) -> bool {
        if self.open.covers(w.mode) {
            self.live.insert(w.id, w.mode);
            return true;
        }
        self.waiters.push_back(w);
        false
    }

    /// The write-back is done. `true`: the lock manager must be told. If a grant has arrived meanwhile, it replaces the old mode, and
    /// nothing is released.
    pub(crate) fn finish_downgrade(&mut self, to: Mode) -> bool {
        self.is_downgrading = false;
        self.granted = to;
        self.new_grant.is_none()
    }

    fn has_hold_above(&self, mode: Mode) -> bool {
        self.live.values().any(|m| !mode.covers(*m))
    }

    /// Returns the next step. Adds the holds that start to `begun`, and the refused requests to `refused`.
    pub(crate) fn plan(&mut self, begun: &mut Vec<(u64, Mode)>, refused: &mut Vec<u64>) -> Step {
        if self.is_downgrading {
            return Step::Done;
        }
        if let Some(to) = self.new_grant.take() {
            (self.granted, self.fresh) = (to, true);
            return Step::Granted { to };
        }
        self.serve(begun);
        if let Some(wanted) = self.polite.take() {
            let to = self.granted.strongest_compatible(ModeSet::only(wanted));
            if to != self.granted {
                self.open = to;
                if self.has_hold_above(to) {
                    return Step::Busy { wanted };
                }
                self.wanted = self.wanted.union(ModeSet::only(wanted));
            }
        }
        let to = self.granted.strongest_compatible(self.wanted);
        if to != self.granted {
            self.open = to;
            if self.has_hold_above(to) {
                return Step::Done;
            }
            self.is_downgrading = true;
            return Step::Downgrade { from: self.granted, to };
        }
        self.wanted = ModeSet::EMPTY;
        self.request_next(begun, refused)
    }

    fn serve(&mut self, begun: &mut Vec<(u64, Mode)>) {
        if !self.fresh && !self.wanted.is_empty() {
            return;
        }
        self.fresh = false;
        while let Some(w) = self.waiters.pop_front_if(|w| self.granted.covers(w.mode)) {
            self.live.insert(w.id, w.mode);
            begun.push((w.id, w.mode));
        }
    }

    fn request_next(&mut self, begun: &mut Vec<(u64, Mode)>, refused: &mut Vec<u64>) -> Step {
        loop {
            let Some((mode, noqueue)) = self.waiters.front().map(|w| (w.mode, w.noqueue)) else {
                self.open = self.granted;
                return Step::Done;
            };
            if self.granted.covers(mode) {
                self.serve(begun);
                continue;
            }
            self.open = Mode::Nl;
            if self.requested.is_some() {
                return Step::Done;
            }
            if !self.live.is_empty() {
                if noqueue {
                    refused.extend(self.waiters.pop_front().map(|w| w.id));
                    continue;
                }
                return Step::Done;
            }
            let mode = self.granted.join(mode);
            self.requested = Some((mode, noqueue));
            return Step::Request { mode, noqueue };
        }
    }
}
