//! Evicts, fences and recovers failed hosts: decides what this host proposes and requests for them, and when.
//!
//! The membership records enforce the order EVICT, fence, FENCED, replay, RECOVERED: a decision out of order does not
//! fit (`membership.rs`).
//!
//! The acting member (`decisions.rs`) recovers all failed hosts. If two hosts act, the FENCED record names the single
//! recoverer. The caller performs each [`Takeover`] request (`node/src/takeover.rs`).

use super::{Core, Phase};
use crate::types::*;
use luna_format::cluster::*;
use luna_format::{Epoch, Incarnation, Slot};

/// The time within which a fence command powers off a host.
const MAX_FENCE_COMMAND_MS: Ms = 150_000;

impl Core {
    pub(super) fn decision_for_failed(&self) -> Option<Decision> {
        let by = self.register()?;
        let layout = &self.cfg.layout;
        // RECOVERED has to wait while a host that failed meanwhile is not fenced.
        let recovered = |((s, i), journal_end)| Decision {
            argument: journal_end,
            name: text(&self.name_of(s, i)),
            ..Decision::new(DECIDE_RECOVERED, s, i, by).resuming_until(self.resumes_until_ms(s))
        };
        if let Some(d) = self.recovery.replayed().map(recovered).find(|d| self.membership.fits(layout, d)) {
            return Some(d);
        }
        self.evict_decision(by).or_else(|| self.fenced_decision(by)).or_else(|| {
            let orphan = |(s, _): &(Slot, Incarnation)| self.is_recovery_abandoned(*s) && self.is_acting() && !self.is_recoverer(*s);
            let (s, i) = self.membership.in_state(layout, SLOT_FENCED).find(orphan).filter(|_| self.membership.all_fenced(layout))?;
            Some(Decision::new(DECIDE_TAKEOVER, s, i, by))
        })
    }

    /// Evicts all hosts that must go, in one decision. Each EVICT is a new view, and no lock is granted while a view
    /// starts.
    fn evict_decision(&self, by: Slot) -> Option<Decision> {
        let t = &self.cfg.timing;
        let acts = self.is_acting();
        let mut all: Option<Decision> = None;
        for (s, i) in self.membership.owners(&self.cfg.layout).filter(|x| Some(*x) != self.me) {
            let is_requested = self.is_requested_eviction_due(s, i);
            if !acts && !is_requested && !self.monitor.is_overdue(s, t) {
                continue;
            }
            let claimed = self.has_claimed(s).then_some("its slot was claimed after its heartbeats stopped");
            // Possible if two hosts claimed at the same time, or if a host was suspended while the others were upgraded.
            let wire = || self.monitor.beat_of(s, i).is_some_and(|b| !WireVersions::of(b).meets(self.cfg.wire));
            let suspicion = || self.monitor.suspicion(s, t).or_else(|| wire().then_some("incompatible wire version"));
            let requested = || is_requested.then_some("it cannot reach the LUN, and has on_evict set");
            let rebooted = || self.is_mounting_again(s).then_some("no heartbeat, and it is mounting again");
            if let Some(why) = claimed.or_else(suspicion).or_else(requested).or_else(rebooted) {
                all.get_or_insert_with(|| Decision { text: text(why), ..Decision::new(DECIDE_EVICT, s, i, by) }).add_slot(s);
            }
        }
        all
    }

    /// Whether the member has asked to be evicted when it is cut off from the LUN.
    pub(super) fn requests_eviction(&self, s: Slot, i: Incarnation) -> bool {
        self.monitor.beat_of(s, i).is_some_and(|beat| beat.state == BEAT_MEMBER && beat.flags & EVICT_WHEN_CUT_OFF != 0)
    }

    /// Whether such a member has been silent for the path failover timeout, during all of which this host had its lease. An outage that
    /// hits this host too restarts the timeout, because the paths of different hosts do not return at the same moment.
    ///
    /// Only a host that could take over the VMs evicts. The acting member may be read-only, so the others follow a few heartbeats later.
    fn is_requested_eviction_due(&self, s: Slot, i: Incarnation) -> bool {
        let t = &self.cfg.timing;
        let timeout_ms = || self.monitor.bounds(s, t).away_ms + if self.is_acting() { 0 } else { 5 * t.beat_ms };
        !self.monitor.is_read_only
            && self.requests_eviction(s, i)
            && self.monitor.is_cut_off(s, t)
            && self.monitor.owner_silent_ms(s) >= timeout_ms()
            && self.lease_since().is_some_and(|since| self.monitor.read_ms() >= since + timeout_ms())
    }

    /// FENCED for all evicted hosts that this host has fenced with the same method.
    fn fenced_decision(&self, by: Slot) -> Option<Decision> {
        let mut all: Option<Decision> = None;
        for (s, i) in self.membership.in_state(&self.cfg.layout, SLOT_EVICTED) {
            if let Some(method) = self.recovery.fenced_by((s, i))
                && all.is_none_or(|d| d.method == method as u16)
                && self.is_fence_effective(s, i, method)
            {
                let first =
                    || Decision { method: method as u16, text: text(&format!("{method:?}")), ..Decision::new(DECIDE_FENCED, s, i, by) };
                all.get_or_insert_with(first).add_slot(s);
            }
        }
        all
    }

    /// W for the owner of the slot: after this silence it writes no more.
    pub(super) fn wait_ms(&self, s: Slot) -> Ms {
        self.monitor.bounds(s, &self.cfg.timing).wait_ms()
    }

    pub(super) fn is_recoverer(&self, s: Slot) -> bool {
        self.register().is_some_and(|me| self.membership.slot(s).recoverer == u32::from(me) + 1)
    }

    /// Whether this host has a claim on the slot. Then the owner was silent for W before, and the heartbeats there are
    /// ours.
    fn has_claimed(&self, slot: Slot) -> bool {
        matches!(self.phase, Phase::Claimed(s, _) if s == slot)
    }

    /// Whether the recoverer of the fenced slot is neither a member nor has a live claim. A claim counts for W, even if
    /// its host was admitted in another slot meanwhile: a replay that it started by its claim may still be running.
    fn is_recovery_abandoned(&self, s: Slot) -> bool {
        let by = self.membership.slot(s).recoverer.checked_sub(1).map(|r| r as Slot);
        self.membership.has_lost_recoverer(s) && by.is_none_or(|by| by >= self.cfg.layout.slots || !self.has_live_claim(by))
    }

    /// Whether a finished fence is effective. Only the method `Lease` depends on time: the silence must be confirmed by
    /// a read of the heartbeats that was issued after EVICT was on the LUN. So a host that woke up is either seen, or
    /// sees EVICT.
    fn is_fence_effective(&self, s: Slot, i: Incarnation, method: FenceMethod) -> bool {
        let w = self.wait_ms(s);
        let Some(evicted) = self.recovery.evicted_ms((s, i)) else { return method != FenceMethod::Lease };
        let silent = self.monitor.read_ms() >= evicted && self.monitor.owner_silent_ms(s) >= w;
        // Our claim hides the heartbeats of the owner. It may have woken up just before EVICT, and then acts until its
        // lease ends. So wait W from EVICT.
        let over = self.has_claimed(s) && self.now >= evicted + w;
        method != FenceMethod::Lease || over || silent && !self.has_claimed(s)
    }

    /// Whether this incarnation has reported that all its requests have completed, and that it will send no more.
    pub fn has_withdrawn(&self, s: Slot, i: Incarnation) -> bool {
        self.monitor.beat_of(s, i).is_some_and(|b| b.state == BEAT_WITHDRAWN)
    }

    /// Starts fencing and replays.
    pub(super) fn run_recovery(&mut self, out: &mut Vec<Output>) {
        if self.phase == Phase::Member && !self.announced {
            return;
        }
        let layout = self.cfg.layout;
        let acts = self.is_acting();
        for (slot, incarnation) in self.membership.in_state(&layout, SLOT_EVICTED) {
            if !acts && !self.is_fence_late((slot, incarnation)) {
                continue;
            }
            if self.has_withdrawn(slot, incarnation) {
                self.recovery.confirm_stopped((slot, incarnation));
            }
            if self.fence(slot, incarnation, out) {
                self.next_beats_read = self.now;
            }
        }
        if !self.membership.all_fenced(&layout) {
            return;
        }
        // One replay at a time, in the order of failure. If the journals of two failed hosts contain one torn block,
        // the newer image must win, but a torn block has no version to compare. In this order, the replay for a later
        // failure never starts beside a running one.
        if let Some((slot, incarnation)) =
            self.membership.in_state(&layout, SLOT_FENCED).min_by_key(|(s, _)| self.membership.slot(*s).died_epoch)
            && self.is_recoverer(slot)
            && self.recovery.request_replay((slot, incarnation), self.now)
        {
            let step = TakeoverStep::Replay { fenced_epoch: self.fenced_epoch(slot) };
            out.push(Output::Takeover(Takeover { slot, incarnation, step }));
        }
    }

    /// Whether fencing is so overdue that every member must attempt it. The acting member may have a broken socket, fence command or path
    /// to the target.
    fn is_fence_late(&self, host @ (slot, incarnation): (Slot, Incarnation)) -> bool {
        let has_storage_fencing = self.monitor.named_at_target(slot, incarnation, self.membership.slot(slot).nonce);
        let limit = if has_storage_fencing { 2 * self.cfg.timing.lease_ms } else { MAX_FENCE_COMMAND_MS };
        self.recovery.evicted_ms(host).is_some_and(|at| self.now >= at + limit)
    }

    /// Asks the caller to fence this incarnation, unless that is done or in progress. Returns whether a request was issued.
    pub(super) fn fence(&mut self, slot: Slot, incarnation: Incarnation, out: &mut Vec<Output>) -> bool {
        let is_new = self.recovery.request_fence((slot, incarnation), self.now);
        if is_new {
            let step = TakeoverStep::Fence { at_target: self.monitor.named_at_target(slot, incarnation, self.membership.slot(slot).nonce) };
            out.push(Output::Takeover(Takeover { slot, incarnation, step }));
        }
        is_new
    }

    /// An epoch at which FENCED of this slot was certainly chosen: the current one contains it.
    fn fenced_epoch(&self, s: Slot) -> Epoch {
        debug_assert_eq!(self.membership.slot(s).state, SLOT_FENCED);
        self.membership.epoch()
    }

    pub(super) fn fence_done(&mut self, s: Slot, i: Incarnation, result: Result<FenceMethod, String>, out: &mut Vec<Output>) {
        if result != Ok(FenceMethod::Command) {
            self.turns.give_up((s, i));
        }
        // The target may also report a request that is still running, for example from a broken connection.
        let result = result.map_err(|e| {
            if !self.membership.is_owner(s, i) {
                out.push(Output::Log(format!("fencing slot {s} incarnation {i} failed, trying again: {e}")));
            }
            self.now + 5 * self.cfg.timing.beat_ms
        });
        self.recovery.fence_done((s, i), result);
    }

    pub(super) fn replay_done(&mut self, s: Slot, i: Incarnation, result: Result<u64, String>, out: &mut Vec<Output>) {
        self.recovery.replay_errors.remove(&(s, i));
        let result = result.map_err(|e| {
            out.push(Output::Log(format!("replay of slot {s} incarnation {i} failed, trying again: {e}")));
            self.recovery.replay_errors.insert((s, i), e);
            self.now + self.cfg.timing.beat_ms
        });
        self.recovery.replay_done((s, i), result);
    }
}
