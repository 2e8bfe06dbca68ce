//! Passes each input and message to the part of the core that handles it.

use super::{Core, Op, Phase};
use crate::types::*;
use luna_format::cluster::*;
use luna_format::{Incarnation, Slot};

impl Core {
    /// After the end, only two inputs matter: completions of earlier I/O, and `Drained`, which sends the last
    /// heartbeat.
    pub(super) fn handle_input_after_end(&mut self, input: Input, out: &mut Vec<Output>) {
        if let Input::ReadDone { token, .. } | Input::WriteDone { token, .. } | Input::WriteWithheld { token } = input {
            self.requests.finish(token);
        } else if let (Input::Drained, Some((slot, incarnation))) = (input, self.me)
            && self.is_quiet()
            && !self.suppresses_last_beat
            && self.membership.slot(slot).incarnation == incarnation
            && self.membership.slot(slot).state == SLOT_EVICTED
        {
            self.write_beat(slot, BEAT_WITHDRAWN, false, Op::FreeBeat, out);
        }
    }

    /// Processes one input.
    pub(super) fn handle_input(&mut self, input: Input, out: &mut Vec<Output>) {
        match input {
            Input::Start if self.phase == Phase::Idle => {
                self.phase = Phase::Joining(None);
                self.scan_log(out);
                self.read_beats(out);
            }
            Input::Resume if self.phase == Phase::Idle => self.resume(out),
            Input::AnnounceRestart(is_restarting) => self.announce_restart(is_restarting),
            Input::Start | Input::Resume | Input::Tick | Input::Drained => {}
            Input::ReadDone { token, result } => self.read_done(token, result, out),
            Input::WriteDone { token, result } => self.write_done(token, result, out),
            Input::WriteWithheld { token } => self.register_write_withheld(token, out),
            Input::Message { from, msg } => self.message(from, msg, out),
            Input::PeerLink { slot, now } if slot < self.cfg.layout.slots => {
                self.monitor.update_link(slot, now, self.now);
                if now == LinkState::Reset {
                    self.monitor.excuse_late_reset(slot, self.now, self.cfg.timing.beat_ms);
                }
                if matches!(now, LinkState::Reset | LinkState::Refused | LinkState::Mute) && self.has_suspect() {
                    self.read_beats_soon(self.cfg.timing.beat_ms / 8);
                }
            }
            Input::PeerLink { .. } => {}
            Input::Nudge => self.next_log_read = self.now,
            Input::Withdraw { reason } => self.stop_core(StopCause::Other, reason, out),
            Input::UnknownHost => {
                self.next_log_read = self.now;
                self.next_beats_read = self.now;
            }
            Input::FenceDone { slot, incarnation, result } => self.fence_done(slot, incarnation, result, out),
            Input::ReplayDone { slot, incarnation, result } => self.replay_done(slot, incarnation, result, out),
            Input::SwitchOff { slot, incarnation } => self.request_power_off((slot, incarnation)),
            Input::NamedAtTarget => {
                // The next heartbeat announces it. That heartbeat itself already carries the incarnation.
                self.fence_flags |= FENCED_AT_TARGET;
                self.beat_flags &= !FENCING_UNTESTED;
                self.next_beat = self.now;
                self.monitor.enable_storage_fencing();
            }
            Input::FencingUntested(true) => self.beat_flags |= FENCING_UNTESTED,
            Input::FencingUntested(false) => {
                self.beat_flags &= !FENCING_UNTESTED;
                self.next_beat = self.now;
            }
            Input::WatchdogRuns => self.fence_flags |= FENCED_BY_WATCHDOG,
            Input::EvictWhenCutOff => self.beat_flags |= EVICT_WHEN_CUT_OFF,
            Input::QuickEvict => self.beat_flags |= QUICK_EVICT,
            Input::ResumesWithin(seconds) => {
                let bits = self.beat_flags & ((1 << RESUME_SECONDS_SHIFT) - 1);
                self.beat_flags = bits | u64::from(seconds) << RESUME_SECONDS_SHIFT;
            }
            Input::ReadOnly => self.monitor.is_read_only = true,
            Input::Addresses(addresses) => self.cfg.addresses = addresses,
            Input::Doubts(doubts) => self.doubts = doubts,
            Input::LeaveRequested => {
                self.leave_requested = true;
                if matches!(self.phase, Phase::Joining(_) | Phase::Claiming(_) | Phase::Claimed(..)) {
                    self.phase = Phase::Ended;
                    out.push(Output::Left);
                }
            }
            Input::Waits(waiter) => self.monitor.note_wait(waiter, self.now),
            // This one is repeated until it succeeds, and must not displace that of an administrator.
            Input::Set { key: luna_format::cluster::RESUME_KEY, .. } if self.wanted_setting.is_some() => {}
            Input::Set { key, value } => self.wanted_setting = Some((key, value)),
            Input::Event(event) => self.add_event(event),
            Input::TimeOfDay(ms) => self.day_offset_ms = ms.saturating_sub(self.now),
            Input::KnownSize(known_size) => {
                if (known_size.map, known_size.luns) != (self.known_size.map, self.known_size.luns) {
                    // The host that changes the map waits for this.
                    self.next_beat = self.now;
                }
                self.known_size = known_size;
            }
            Input::SetMap { version, copied_at, digest, moves_front } => {
                self.changes_map = version > 0;
                let method = u16::from(moves_front);
                self.wanted_map =
                    Some(Decision { argument: version, host_id: digest, method, ..Decision::new(DECIDE_MAP, 0, copied_at, 0) });
            }
            Input::JournalClean => self.journal_clean = self.leave_requested,
        }
    }

    fn message(&mut self, from: Option<(Slot, Incarnation)>, msg: Msg, out: &mut Vec<Output>) {
        match msg {
            Msg::Nudge { index, record } if index > self.membership.epoch() => {
                if from.is_some() {
                    self.receive_record(index, &record, out);
                }
                self.next_log_read = self.now;
                self.poll(out);
            }
            Msg::Nudge { .. } => {}
            // Any host that can read the LUN can send this message. It costs one read now and then; only the heartbeat
            // counts.
            Msg::JoinRequest if self.is_acting() => self.read_beats_soon(self.cfg.timing.beat_ms / 4),
            Msg::JoinRequest => {}
            Msg::Raft { view, bytes } => {
                let Some(from) = from.filter(|(s, _)| *s < self.cfg.layout.slots) else { return };
                if self.election.receive(view, from, bytes, &self.membership) {
                    self.next_log_read = self.now;
                }
            }
            Msg::Digest { news, silent } => self.receive_digest(from, news, &silent),
            Msg::AskHeartbeat { slot } => self.send_heartbeat(from, slot, out),
            Msg::Heartbeat { slot, block } => self.receive_heartbeat(from, slot, &block, out),
        }
    }
}
