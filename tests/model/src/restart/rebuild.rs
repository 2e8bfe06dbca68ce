//! The rebuild of the lock table after a change of members, as in `dlm/src/core/rebuild.rs`. A restart adds no rule to it.

use super::state::{Bits, History, LockManager, Phase, RESTARTING, Report, State, contains};
use super::{Action, Mutant, Restart};

impl Restart {
    pub(super) fn rebuild_steps(&self, s: &State, host: u8, out: &mut Vec<Action>) {
        let Some(locks) = s.host(host).locks else { return };
        for view in locks.view + 1..=s.newest_index() {
            let is_noticed = !self.is(Mutant::KeepsViewEpoch) || s.view(view).members != s.view(locks.view).members;
            if is_noticed && contains(s.view(view).members, host) {
                out.push(Action::Report { host, view });
            }
        }
        let view = s.view(locks.view);
        let has_all_reports = (0..self.hosts).all(|slot| !contains(view.members, slot) || view.reports[usize::from(slot)].is_some());
        if !locks.is_open && has_all_reports {
            out.push(Action::Open { host });
        }
        if !locks.is_settled && view.ready == view.members {
            out.push(Action::Settle { host });
        }
    }

    /// The host drops its lock table, and reports its own lock and what it knows about failed hosts.
    pub(super) fn report(&self, s: &mut State, host: u8, index: u8) {
        let view = s.view(index);
        let failed = view.failed & s.unrecovered();
        let before = *s.locks_mut(host);
        let earlier_holders = (before.earlier_holders | before.holders) & view.incarnations(view.members | failed);
        let recent_views = before.history.recent_views;
        let has_lost_master = |recent: u8| {
            let master = s.master_among(s.view(recent).members).map_or(0, |slot| 1 << slot);
            let is_restarted = s.view(recent).incarnations(master) != view.incarnations(master);
            master & view.members == 0 || is_restarted && !self.is(Mutant::TrustsRestartedMaster)
        };
        let has_hole = (0..index).any(|recent| contains(recent_views.unwrap_or(0), recent) && has_lost_master(recent));
        let holes = if has_hole { failed } else { before.history.holes & failed };
        let history = History { recent_views: recent_views.map(|views| views | 1 << index), holes };
        *s.locks_mut(host) = LockManager { view: index, holds: before.holds, earlier_holders, history, ..LockManager::default() };
        let holds = before.holds && (s.is_serving(host) || !self.is(Mutant::ReportsNoSavedLock));
        let report = Report { holds, failed_holders: earlier_holders & view.incarnations(failed), history };
        s.views[usize::from(index)].reports[usize::from(host)] = Some(report);
    }

    /// The host adopts the history of all members. The master also builds its lock table.
    pub(super) fn open(s: &mut State, host: u8) {
        let index = s.locks_mut(host).view;
        let view = s.view(index);
        let failed = view.failed & s.unrecovered();
        let reports = || view.reports.iter().flatten();
        let informed = || reports().map(|report| report.history).filter(|history| history.recent_views.is_some());
        let recent_views = informed().filter_map(|history| history.recent_views).reduce(|all, views| all | views);
        let holes = if recent_views.is_none() { failed } else { informed().fold(0, |all, history| all | history.holes) & failed };
        let live_holders: Bits =
            (0..).zip(view.reports).filter(|(_, r)| r.is_some_and(|r| r.holds)).map(|(slot, _): (u8, _)| 1 << slot).sum();
        // The record stores the last view of a failed host as slots, so a master that has restarted since seems to be the same one.
        let orphaned = s.slots_where(|other| s.master_among(other.last_members).is_some_and(|master| !contains(view.members, master)));
        let is_master = s.master_among(view.members) == Some(host);
        s.views[usize::from(index)].ready |= 1 << host;
        let locks = s.locks_mut(host);
        locks.is_open = true;
        locks.history = History { recent_views, holes };
        if is_master && live_holders != 0 {
            locks.holders = view.incarnations(live_holders);
        } else if is_master {
            locks.holders = reports().fold(0, |all, report| all | report.failed_holders);
            locks.unknown = holes | orphaned & failed;
        }
    }

    /// All masters are open, so the host forgets what it had kept for them.
    pub(super) fn settle(s: &mut State, host: u8) {
        let index = s.locks_mut(host).view;
        let view = s.view(index);
        let locks = s.locks_mut(host);
        locks.is_settled = true;
        locks.earlier_holders &= view.incarnations(view.failed);
        locks.history.recent_views = Some(1 << index);
        if host == RESTARTING && s.phase == Phase::Rebuilding {
            s.phase = Phase::Settled;
        }
    }
}
