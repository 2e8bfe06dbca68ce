//! Passes a registration from a daemon to its successor (`luna restart`).
//!
//! Invariant: the successor sends no command to take it over. So it cannot undo a fence, and nothing that would refuse a new mount stops it.

use super::known_paths::KnownPaths;
use super::paths::{DevicePaths, Paths};
use super::{NoAbort, Reservation};
use crate::Claim;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::sync::Arc;

/// What a host has learned about its registration and the target.
#[derive(Clone, Deserialize, Serialize)]
pub struct SavedReservation {
    key: u64,
    past: Vec<u64>,
    no_abort: Option<NoAbort>,
    loses_keys: bool,
    was_kept: bool,
    known_paths: KnownPaths,
}

impl Reservation {
    /// The state for [`SavedReservation::restore`].
    pub fn save(&self) -> SavedReservation {
        SavedReservation {
            key: self.key,
            past: self.past.clone(),
            no_abort: self.no_abort,
            loses_keys: self.loses_keys,
            was_kept: self.was_kept,
            known_paths: self.known_paths.lock().clone(),
        }
    }
}

impl SavedReservation {
    /// The predecessor may have just registered again. So the caller must have found this host in the membership log after reaping it.
    /// `preempt_abort` is [`super::Policy::preempt_abort`].
    pub fn restore(self, device: &Path, claim: Arc<Claim>, preempt_abort: Option<bool>) -> Arc<Reservation> {
        self.restore_over(device, Arc::new(DevicePaths(claim)), preempt_abort)
    }

    pub(super) fn restore_over(self, device: &Path, paths: Arc<dyn Paths>, preempt_abort: Option<bool>) -> Arc<Reservation> {
        let mut reservation = Reservation::unregistered(device, paths, self.key, self.past);
        reservation.no_abort = self.no_abort;
        reservation.loses_keys = self.loses_keys;
        if self.no_abort.is_none() {
            // The LUN accepts the command, but the state may come from a release that sent it to more targets than this one does.
            reservation.choose_abort(preempt_abort, || true);
        }
        reservation.was_kept = self.was_kept;
        reservation.known_paths = self.known_paths.into();
        reservation.has_registered = true.into();
        Arc::new(reservation)
    }
}
