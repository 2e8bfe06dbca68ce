//! A sweep that this host has left to a host that has the image open, as a pure state machine.
//!
//! This host *checks* the sweep by reading the version's inode. A check is *idle* if it finds the same deadlist as the check before it.
//!
//! | state | event | what follows |
//! |---|---|---|
//! | `Waiting` | a tick finds that the check is due | `Checking` |
//! | `Checking` | the version still needs its sweep | `Waiting`; after [`MAX_IDLE_CHECKS`], the delegation becomes a job |
//! | `Checking` | the version needs no sweep, or cannot be read | the delegation is removed |
//!
//! Invariant: such a sweep stays listed until it has finished, or this host has taken it back. The other host may never do it: its mount may
//! be read-only, or of a release that starts a sweep only with the guest's next I/O.

use super::progress::unfreed_blocks;
use crate::metadata::list_state::ListState;
use luna_format::Ino;
use luna_format::inode::Inode;
use std::collections::BTreeSet;
use std::time::Duration;

/// Each check makes the other host write back the image's metadata, so they are rare.
const CHECK_INTERVAL: Duration = Duration::from_secs(4);
/// After this many checks in a row without progress, this host does the sweep itself.
const MAX_IDLE_CHECKS: u32 = 2;

#[derive(Clone, Copy)]
enum State {
    /// The next check is due at the time `until`.
    Waiting { until: Duration },
    /// A thread is reading the version, and may be waiting for the other host.
    Checking,
}

/// What the last check has found.
#[derive(Clone, Copy)]
struct Finding {
    fields: Inode,
    /// The number of idle checks in a row, up to and including this check.
    idle_checks: u32,
}

/// What a check concludes about a sweep that is unfinished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The other host may be sweeping.
    KeepWaiting,
    /// The other host neglects the sweep.
    TakeBack,
}

pub(super) struct Delegation {
    /// The markers to remove when the sweep has finished.
    pub(super) markers: BTreeSet<Ino>,
    state: State,
    last_finding: Option<Finding>,
}

impl Default for Delegation {
    /// The first check is due immediately.
    fn default() -> Self {
        Self { markers: BTreeSet::new(), state: State::Waiting { until: Duration::ZERO }, last_finding: None }
    }
}

impl Delegation {
    pub(super) fn is_check_due(&self, now: Duration) -> bool {
        match self.state {
            State::Waiting { until } => now >= until,
            State::Checking => false,
        }
    }

    /// The caller must read the version, and pass it to [`Self::end_check`] or remove the delegation.
    pub(super) fn begin_check(&mut self) {
        self.state = State::Checking;
    }

    pub(super) fn end_check(&mut self, fields: Inode, now: Duration) -> Verdict {
        let idle_checks = match &self.last_finding {
            Some(last) if is_unchanged(&last.fields, &fields) => last.idle_checks + 1,
            _ => 0,
        };
        self.last_finding = Some(Finding { fields, idle_checks });
        self.state = State::Waiting { until: now + CHECK_INTERVAL };
        if idle_checks >= MAX_IDLE_CHECKS { Verdict::TakeBack } else { Verdict::KeepWaiting }
    }

    pub(super) fn remaining_blocks(&self) -> u64 {
        self.last_finding.as_ref().map_or(0, |finding| unfreed_blocks(&finding.fields))
    }
}

fn is_unchanged(before: &Inode, after: &Inode) -> bool {
    ListState::of(before) == ListState::of(after) && before.inherited == after.inherited
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delegation_is_taken_back_after_two_idle_checks_in_a_row() {
        let first = Inode { inherited: -9, ..Inode::empty() };
        let partly_freed = Inode { inherited: -5, ..first };
        let handed_over = Inode { own_from: first.own_from + 1, ..partly_freed };
        let checks = [
            (first, Verdict::KeepWaiting),
            (first, Verdict::KeepWaiting),
            (partly_freed, Verdict::KeepWaiting),
            (partly_freed, Verdict::KeepWaiting),
            (handed_over, Verdict::KeepWaiting),
            (handed_over, Verdict::KeepWaiting),
            (handed_over, Verdict::TakeBack),
        ];
        let mut delegation = Delegation::default();
        let mut now = Duration::ZERO;
        for (fields, verdict) in checks {
            assert!(delegation.is_check_due(now));
            delegation.begin_check();
            assert!(!delegation.is_check_due(Duration::MAX));
            assert_eq!(delegation.end_check(fields, now), verdict, "at {now:?}");
            assert_eq!(delegation.remaining_blocks(), fields.inherited.unsigned_abs());
            assert!(!delegation.is_check_due(now + Duration::from_millis(3_999)));
            now += Duration::from_secs(4);
        }
    }
}
