//! The invariants, checked at the moment when they can be violated: when a write reaches the disk, when a change is
//! acknowledged, and when the next holder reads.
//!
//! Invariant: apart from the effect of the checked step, a check changes only [`super::state::Broken`].

use super::state::{Content, State, Status};
use super::{Action, Takeover};

impl State {
    /// I2: a fenced host does not write.
    pub(super) fn check_author(&mut self, h: u8) {
        self.broken.late_write |= self.is_fenced(h);
    }

    /// A write of `h` reaches the home block (I2, I6).
    pub(super) fn home_write_lands(&mut self, h: u8, block: u8, content: Content) {
        self.check_author(h);
        let home = &mut self.disk[usize::from(block)];
        self.broken.fell |= content.version() < home.version();
        *home = content;
    }

    /// A clean header written by `h` reaches the disk: the journal of `of` is empty (I2).
    pub(super) fn header_lands(&mut self, h: u8, of: u8) {
        self.check_author(h);
        self.host_mut(of).journal.clear();
    }

    /// A host acknowledges a change. I5: if two acknowledged histories differ, one of them is lost.
    pub(super) fn acknowledge(&mut self, content: Content) {
        if content.holds(self.acked) {
            self.acked = content;
        } else {
            self.broken.lost_change |= !self.acked.holds(content);
        }
    }

    /// `h` gets the lock and reads the blocks (I3, I5).
    pub(super) fn check_grant(&mut self, m: &Takeover, h: u8) {
        let dead = |x: &super::state::Host| x.holds && matches!(x.status, Status::Evicted | Status::Fenced);
        self.broken.granted_early |= self.hosts.iter().enumerate().any(|(i, x)| i != usize::from(h) && dead(x));
        let read = &self.disk[..usize::from(m.blocks)];
        let is_complete = read.iter().all(|b| *b == self.disk[0] && b.holds(self.acked));
        self.broken.lost_change |= !is_complete;
    }
}

impl Takeover {
    /// I7: while a member is running, the recovery of failed hosts has a next step, or waits for something that happens by itself.
    pub(super) fn makes_progress(&self, s: &State) -> bool {
        let dead = s.hosts.iter().any(|h| matches!(h.status, Status::Evicted | Status::Fenced));
        if !dead || self.running_members(s).next().is_none() {
            return true;
        }
        let mut enabled = Vec::new();
        (0..self.hosts).for_each(|of| self.steps_of_recovery(s, of, &mut enabled));
        if !enabled.is_empty() {
            return true;
        }
        (0..self.hosts).for_each(|h| self.steps_of_host(s, h, &mut enabled));
        enabled.iter().any(|a| match a {
            Action::LeaseEnds { .. } | Action::LeaseIsBack { .. } => true,
            Action::Evict { host } => !s.host(*host).up,
            _ => false,
        })
    }
}
