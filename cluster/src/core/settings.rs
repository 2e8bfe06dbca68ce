//! The decisions that change no member: settings of the volume, its maps, and events for the administrator.

use super::{Core, Phase};
use crate::types::*;
use luna_format::cluster::*;
use luna_format::{Incarnation, Slot};

/// The record of an event of the given host.
fn event_record(event: &Event, (slot, incarnation): (Slot, Incarnation)) -> Decision {
    let name = text(&event.subject);
    let text = text(event.line);
    Decision { method: event.kind, argument: event.value, name, text, ..Decision::new(DECIDE_NOTHING, slot, incarnation, slot) }
}

impl Core {
    /// How long deleted images are retained; 0 if they are not.
    pub fn retention_seconds(&self) -> u32 {
        self.membership.record.setting(RETENTION_KEY).unwrap_or(MAX_RETENTION_SECONDS)
    }

    /// See [`Record::resumable_since`].
    pub fn resumable_since(&self) -> u64 {
        self.membership.record.resumable_since
    }

    /// The epoch that writers must store in inodes, if any. A host never gets the one that its own eviction has begun, because it would then
    /// take the marks of its rivals for its own.
    pub fn writer_epoch(&self) -> Option<u32> {
        let (slot, incarnation) = self.me?;
        (self.resumable_since() != 0 && self.membership.is_owner(slot, incarnation)).then_some(self.membership.record.writer_epoch)
    }

    /// Whether an event of this host is not in the log yet.
    pub fn has_queued_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// The setting that this host wants to change.
    pub(super) fn setting_decision(&mut self) -> Option<Decision> {
        if let (Some((key, value)), Some((s, i))) = (self.wanted_setting, self.me) {
            let d =
                Decision { name: text(key), argument: u64::from(value), method: TELLS_GROWTH, ..Decision::new(DECIDE_SETTING, s, i, s) };
            if self.membership.record.setting(key) != Some(value) && self.membership.fits(&self.cfg.layout, &d) {
                return Some(d);
            }
            self.wanted_setting = None;
        }
        None
    }

    /// The map that this host wants to make valid, when all members use the current one.
    pub(super) fn map_decision(&mut self) -> Option<Decision> {
        if let Some(d) = self.wanted_map {
            let known = self.membership.record.map;
            if d.map_version() <= known.version || known.last_evict > d.incarnation {
                self.wanted_map = None;
            } else if let Some((s, _)) = self.me.filter(|_| self.members_with_old_map().is_empty()) {
                return Some(Decision { slot: s, by: s, ..d });
            }
        }
        None
    }

    /// The oldest event that is not in the log yet.
    pub(super) fn event_decision(&mut self) -> Option<Decision> {
        while self.events.front().is_some_and(|event| self.summary.is_known(event)) {
            self.events.pop_front();
        }
        if let (Some(event), Some(me)) = (self.events.front().filter(|_| self.now >= self.events_from), self.me) {
            return Some(event_record(event, me));
        }
        None
    }

    /// A failure that this host records again. A summary that lags behind the log may lack a repetition that is already there.
    pub(super) fn past_failure_decision(&self) -> Option<Decision> {
        let failure = self.summary.failures.due(self.summary.newest, self.cfg.layout.log_blocks)?;
        let (slot, incarnation) = self.me?;
        let may_propose = self.phase == Phase::Member && self.summary.newest == self.membership.epoch() && self.is_acting();
        may_propose.then(|| failure.encode(slot, incarnation))
    }
}
