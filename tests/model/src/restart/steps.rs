//! The steps of the restart model apart from the rebuild: the use of the lock, host failures, and the restart itself.

use super::state::{Change, LockManager, Phase, RESTARTING, State, Status, View, contains};
use super::{Action, Mutant, Restart};

impl Restart {
    pub(super) fn lock_steps(&self, s: &State, host: u8, out: &mut Vec<Action>) {
        let change = s.host(host).change;
        if change == Change::InFlight {
            out.push(Action::HomeLands { host });
        }
        let Some(locks) = s.host(host).locks else { return };
        let is_serving = s.is_serving(host);
        match change {
            Change::WrittenBack if locks.holds => {
                out.extend(is_serving.then_some(Action::Change { host }));
                out.extend((is_serving || self.is(Mutant::ReleasesBeforeResume)).then_some(Action::Release { host }));
            }
            Change::InJournal if locks.holds && is_serving => out.push(Action::SendHome { host }),
            _ => {}
        }
        let view = s.view(locks.view);
        let Some(by) = s.master_among(view.members) else { return };
        let Some(master) = s.host(by).locks.filter(|master| master.view == locks.view && master.is_open) else { return };
        let recovered = s.slots_where(|other| other.status == Status::Recovered) & view.failed;
        let is_free = master.holders & !view.incarnations(recovered) == 0 && master.unknown & !recovered == 0;
        if locks.is_releasing {
            out.push(Action::ReleaseArrives { host, by });
        } else if is_free && is_serving && !locks.holds {
            out.push(Action::Grant { host, by });
        }
    }

    pub(super) fn failure_steps(&self, s: &State, host: u8, out: &mut Vec<Action>) {
        let view = s.newest_view();
        let may_evict = view.failed.count_ones() < u32::from(self.evictions) && view.members.count_ones() > 1;
        match s.host(host).status {
            Status::Member if may_evict => out.push(Action::Evict { host }),
            Status::Evicted => out.push(Action::Fence { host }),
            Status::Fenced => out.push(Action::Recover { host }),
            Status::Member | Status::Recovered => {}
        }
    }

    pub(super) fn restart_steps(&self, s: &State, out: &mut Vec<Action>) {
        let host = s.host(RESTARTING);
        let has_successor = s.newest_view().incarnation < self.successors;
        let is_member = host.status == Status::Member || host.status == Status::Recovered && self.is(Mutant::RestartsAfterEviction);
        match (s.phase, host.locks) {
            (Phase::Serving, Some(locks)) if has_successor && self.may_exit(host.change) => {
                out.push(Action::Exit { saves_lock: false });
                out.extend(locks.holds.then_some(Action::Exit { saves_lock: true }));
            }
            (Phase::Exited, _) if is_member && (!self.waits_for_recovery || s.unrecovered() == 0) => out.push(Action::Restart),
            (Phase::Rebuilding | Phase::Settled, Some(_)) => {
                out.extend(has_successor.then_some(Action::SuccessorDies));
                out.extend((s.phase == Phase::Settled || self.is(Mutant::ResumesBeforeSettled)).then_some(Action::Resume));
            }
            _ => {}
        }
    }

    /// The masters forget the locks that the successor does not report, so nothing may depend on them.
    fn may_exit(&self, change: Change) -> bool {
        match change {
            Change::WrittenBack => true,
            Change::InJournal => self.is(Mutant::ExitsWithDirtyJournal),
            Change::InFlight => self.is(Mutant::ExitsWithWriteInFlight),
        }
    }

    pub(super) fn apply(&self, s: &mut State, action: Action) {
        match action {
            Action::Grant { host, by } => Self::grant(s, host, by),
            Action::Change { host } => s.host_mut(host).change = Change::InJournal,
            Action::SendHome { host } => s.host_mut(host).change = Change::InFlight,
            Action::HomeLands { host } => s.host_mut(host).change = Change::WrittenBack,
            Action::Release { host } => {
                s.locks_mut(host).holds = false;
                s.locks_mut(host).is_releasing = true;
            }
            Action::ReleaseArrives { host, by } => {
                let index = s.locks_mut(host).view;
                let holder = s.view(index).incarnations(1 << host);
                s.locks_mut(host).is_releasing = false;
                s.locks_mut(by).holders &= !holder;
            }
            Action::Report { host, view } => self.report(s, host, view),
            Action::Open { host } => Self::open(s, host),
            Action::Settle { host } => Self::settle(s, host),
            Action::Evict { host } => Self::evict(s, host),
            Action::Fence { host } => {
                let host = s.host_mut(host);
                host.status = Status::Fenced;
                host.locks = None;
                // The fence aborts a write in flight. The journal still has the change.
                host.change = if host.change == Change::WrittenBack { Change::WrittenBack } else { Change::InJournal };
            }
            Action::Recover { host } => {
                s.host_mut(host).status = Status::Recovered;
                s.host_mut(host).change = Change::WrittenBack;
            }
            Action::Exit { saves_lock } => {
                s.has_saved_lock = saves_lock;
                Self::end_process(s);
            }
            Action::SuccessorDies => Self::end_process(s),
            Action::Restart => self.restart(s),
            Action::Resume => {
                s.phase = Phase::Serving;
                s.has_saved_lock = false;
            }
        }
    }

    fn grant(s: &mut State, host: u8, by: u8) {
        s.has_lost_change |= s.slots_where(|other| other.change != Change::WrittenBack) & !(1 << host) != 0;
        let index = s.locks_mut(host).view;
        let holder = s.view(index).incarnations(1 << host);
        s.locks_mut(host).holds = true;
        s.locks_mut(by).holders = holder;
    }

    fn evict(s: &mut State, host: u8) {
        let View { members, failed, incarnation, .. } = s.newest_view();
        s.host_mut(host).status = Status::Evicted;
        s.host_mut(host).last_members = members;
        s.views.push(View { members: members & !(1 << host), failed: failed | 1 << host, incarnation, ..View::default() });
    }

    fn end_process(s: &mut State) {
        s.phase = Phase::Exited;
        s.host_mut(RESTARTING).locks = None;
    }

    /// The successor starts its lock manager with nothing but the saved lock.
    fn restart(&self, s: &mut State) {
        let View { members, failed, incarnation, .. } = s.newest_view();
        let slot = 1 << RESTARTING;
        if self.is(Mutant::LeavesAndJoins) && contains(members, RESTARTING) {
            s.views.push(View { members: members & !slot, failed, incarnation, ..View::default() });
        }
        s.views.push(View { members: members | slot, failed: failed & !slot, incarnation: incarnation + 1, ..View::default() });
        s.phase = Phase::Rebuilding;
        let locks = LockManager { holds: s.has_saved_lock, ..LockManager::default() };
        s.host_mut(RESTARTING).status = Status::Member;
        s.host_mut(RESTARTING).locks = Some(locks);
        let view = s.newest_index();
        self.report(s, RESTARTING, view);
    }
}
