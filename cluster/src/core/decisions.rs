//! Which decision this host proposes next, and whether it acts for the cluster.
//!
//! In this order: its own JOIN, ENTER or LEAVE (`admission.rs`); failed hosts (`takeover.rs`); settings, maps and events
//! (`settings.rs`); new hosts (`admission.rs`); old failures that must stay in the log (`failures.rs`).
//!
//! The raft leader of the view acts for the cluster. If there is no leader (two members and one failed, or all others
//! failed), the lowest member that is not suspect acts, and the next ones a little later. If two hosts act, Disk Paxos
//! chooses one decision.

use super::{Core, Phase};
use luna_format::Slot;
use luna_format::cluster::*;

impl Core {
    /// The next decision that this host proposes, if any. It always fits the current state.
    pub(super) fn next_decision(&mut self) -> Option<Decision> {
        let itself = self.decision_for_self();
        // A host that joined but is in no view yet decides nothing for other hosts.
        let only_itself = self.phase == Phase::Member && !self.announced;
        let d = if only_itself { itself } else { itself.or_else(|| self.decision_for_failed()).or_else(|| self.decision_for_others()) }?;
        self.membership.fits(&self.cfg.layout, &d).then_some(d)
    }

    fn decision_for_others(&mut self) -> Option<Decision> {
        self.setting_decision()
            .or_else(|| self.map_decision())
            .or_else(|| self.event_decision())
            .or_else(|| self.admission_decision())
            .or_else(|| self.past_failure_decision())
    }

    /// Whether this host acts for the cluster: it is the raft leader, or there is no live leader and it is next in
    /// order.
    pub(super) fn is_acting(&self) -> bool {
        let Some((me, _)) = self.me.filter(|_| self.phase == Phase::Member) else {
            // A host with only a claim acts while the slot itself must be recovered. Then no member is alive.
            return matches!(self.phase, Phase::Claimed(s, _) if self.membership.slot(s).state != SLOT_FREE);
        };
        let t = &self.cfg.timing;
        let leader = self.election.leader();
        match leader {
            Some(l) if l == me => return true,
            Some(l) if !self.monitor.is_silent(l, t) => return false,
            _ => {}
        }
        let alive = |s: &Slot| *s == me || !self.monitor.is_silent(*s, t);
        let live_members: Vec<Slot> = self.membership.in_state(&self.cfg.layout, SLOT_MEMBER).map(|(slot, _)| slot).filter(alive).collect();
        let rank = live_members.iter().position(|s| *s == me).unwrap_or(live_members.len()) as u64;
        let alone = live_members.len() == 1;
        // Without a leader, the lowest member acts soon, so that a mount does not wait for an election. The others act
        // only if it does not.
        alone || leader.is_some() && rank == 0 || self.election.leaderless_ms(self.now) >= 2 * t.raft_tick_ms + rank * t.beat_ms / 2
    }
}
