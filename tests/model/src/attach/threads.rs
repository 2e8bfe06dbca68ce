//! The steps of the builder, of the taker, and of those that want an attached disk for themselves.
//!
//! Invariant: only the builder swaps W and changes the flag, one job at a time.

use super::requests::write_alone;
use super::state::{BLOCKS, FOREIGN, Flushes, Job, Other, Ownership, Request, Shortcut, State, Step, Take, Which};
use super::{Attach, Mutant};
use Step::{ApplyNoticed, ClearFlag, Create, ReadMap, Register, Remove, SetFlag, SwapW, SyncFile, SyncMap};

impl Job {
    fn flushes(self) -> Flushes {
        match self {
            Self::Build(flushes) | Self::Redirect(flushes) => flushes,
            Self::Leave => Flushes::Luna,
        }
    }
}

impl Attach {
    /// The order of the builder's steps. Each job skips those that it does not need.
    fn steps(&self) -> &'static [Step] {
        match self.mutant {
            Mutant::MapFirst => &[ReadMap, Register, SyncMap, Create, ApplyNoticed, SetFlag, SyncFile, SwapW, ClearFlag, Remove],
            Mutant::FlagClearedEarly => &[Register, ReadMap, SyncMap, Create, ApplyNoticed, SetFlag, SyncFile, ClearFlag, SwapW, Remove],
            _ => &[Register, ReadMap, SyncMap, Create, ApplyNoticed, SetFlag, SyncFile, SwapW, ClearFlag, Remove],
        }
    }

    fn is_needed(&self, s: &State, job: Job, step: Step) -> bool {
        let is_build = matches!(job, Job::Build(_));
        let turns_to_lun = job.flushes() == Flushes::Lun && s.flushes == Flushes::Luna;
        match step {
            Register | ReadMap | Create => is_build,
            SyncMap => is_build && self.has_cache() && self.mutant != Mutant::MapNotDurable,
            ApplyNoticed => s.shortcut(Which::Spare).is_some_and(|c| c.is_noticed) && self.mutant != Mutant::ForgetNoticed,
            SetFlag => turns_to_lun,
            SyncFile => turns_to_lun && self.mutant != Mutant::FlagWithoutSync,
            SwapW => true,
            ClearFlag => job.flushes() == Flushes::Luna && s.has_flag,
            Remove => s.shortcut(Which::Spare).is_some(),
        }
    }

    /// Moves the builder to the first step from `from` on that the job needs.
    fn go_to(&self, s: &mut State, job: Job, from: u8) {
        let next = (0..).zip(self.steps()).skip(usize::from(from)).find(|(_, step)| self.is_needed(s, job, **step));
        s.builder = next.map(|(at, _)| (job, at));
    }

    pub(super) fn next_step(&self, s: &State) -> Option<Step> {
        s.builder.map(|(_, at)| self.steps()[usize::from(at)])
    }

    pub(super) fn is_swap_ahead(&self, s: &State) -> bool {
        s.builder.is_some_and(|(_, at)| self.steps()[usize::from(at)..].contains(&SwapW))
    }

    pub(super) fn begin(&self, s: &mut State, job: Job) {
        if let Job::Build(_) = job {
            s.shortcuts[Which::Spare as usize] = Some(Shortcut { has_access: true, take: Take::Suspend, ..Shortcut::default() });
        }
        self.go_to(s, job, 0);
    }

    pub(super) fn may_build(&self, s: &State, step: Step) -> bool {
        match step {
            Register => self.mutant == Mutant::RegisterAtOnce || !s.in_flight().any(Request::is_between_notice_and_commit),
            SwapW => s.is_w_empty(),
            Remove => s.shortcut(Which::Spare).is_some_and(|c| c.take == Take::Done),
            _ => true,
        }
    }

    pub(super) fn build(&self, s: &mut State, step: Step) -> Option<()> {
        let (job, at) = s.builder?;
        let [used, spare] = &mut s.shortcuts;
        match step {
            Register => spare.as_mut()?.is_watching = true,
            ReadMap => spare.as_mut()?.map = s.now.map,
            SyncMap => s.sync_map(),
            Create => spare.as_mut()?.has_devices = true,
            ApplyNoticed => {
                let new = spare.as_mut()?;
                new.is_turned |= std::mem::take(&mut new.is_noticed);
            }
            SetFlag | ClearFlag => s.has_flag = step == SetFlag,
            SyncFile => s.sync(),
            SwapW => {
                if !matches!(job, Job::Redirect(_)) {
                    std::mem::swap(used, spare);
                }
                s.flushes = job.flushes();
            }
            Remove => *spare = None,
        }
        self.go_to(s, job, at + 1);
        Some(())
    }

    /// The step in taking this shortcut back that is possible now.
    pub(super) fn next_take(&self, s: &State, which: Which) -> Option<Take> {
        let c = s.shortcut(which)?;
        let may = match c.take {
            Take::Suspend if which == Which::Spare && self.next_step(s) == Some(Remove) => true,
            Take::Suspend => {
                let is_taker_busy = s.shortcuts.iter().flatten().any(|c| matches!(c.take, Take::Swap | Take::Drop));
                let is_left_out = match self.mutant {
                    Mutant::OneThread => s.builder.is_some(),
                    Mutant::TakeUsedOnly => which == Which::Spare,
                    _ => false,
                };
                s.is_wanted() && c.has_devices && !is_taker_busy && !is_left_out
            }
            Take::Swap if which == Which::Spare => true,
            Take::Swap if self.mutant == Mutant::TakeBackW => s.is_w_empty(),
            Take::Swap => !s.in_flight().any(Request::is_in_d),
            Take::Drop => true,
            Take::Done => false,
        };
        may.then_some(c.take)
    }

    pub(super) fn take_back(&self, s: &mut State, which: Which) -> Option<()> {
        let c = s.shortcuts[which as usize].as_mut()?;
        match c.take {
            Take::Suspend => (c.take, c.has_access) = (Take::Swap, self.mutant != Mutant::DropFirst),
            Take::Swap => c.take = Take::Drop,
            Take::Drop | Take::Done => {
                *c = Shortcut::default();
                s.is_unflushed |= self.mutant != Mutant::EndNotNoted;
            }
        }
        Some(())
    }
}

/// `other` has exclusive access, and does its work.
pub(super) fn run(s: &mut State, other: Other) {
    let change = |s: &mut State, from, to| s.now.map.iter_mut().filter(|e| e.ownership == from).for_each(|e| e.ownership = to);
    match other {
        Other::Snapshot => change(s, Ownership::Own, Ownership::Inherited),
        Other::Delete => {
            change(s, Ownership::Inherited, Ownership::Own);
            s.free = s.now.map.map(|entry| entry.place);
        }
        Other::Host => {
            // each host makes its changes durable before it releases the lock
            let value = write_alone(s, 0);
            s.sync();
            s.acknowledge(0, value);
        }
    }
    (s.other, s.is_other_waiting) = (s.other + 1, false);
}

/// Whether the second host can share the lock of the file, and needs no more than that.
pub(super) fn may_overwrite(s: &State) -> bool {
    s.now.map[0].ownership == Ownership::Own && s.is_map_durable() && !s.in_flight().any(Request::has_shared_lock)
}

/// The second host overwrites the first block, and makes only this write durable.
pub(super) fn overwrite(s: &mut State) {
    let place = s.now.map[0].place;
    let value = s.land(0, place);
    s.durable.places[0][usize::from(place)] = value;
    s.acknowledge(0, value);
    s.other += 1;
}

pub(super) fn reuse(s: &mut State) {
    let free = std::mem::take(&mut s.free);
    for image in [&mut s.now, &mut s.durable] {
        (0..BLOCKS).for_each(|b| image.places[b][..usize::from(free[b])].fill(FOREIGN));
    }
}
