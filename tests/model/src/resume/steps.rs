//! The steps of the resume model: when each is possible, and what it does.

use super::state::{Array, BLOCKS, Block, Operation, Phase, State, Write};
use super::{Action, Mutant, Resume, Step};

impl Resume {
    pub(super) fn enabled_steps(&self, state: &State, number: usize) -> Vec<Step> {
        let host = &state.hosts[number];
        let has_inode = state.inode_lock == Some(number);
        let can_lock_inode = has_inode || state.inode_lock.is_none();
        let mut steps = Vec::new();
        match host.phase {
            Phase::Failed => return steps,
            Phase::Recovered if self.is(Mutant::LocksBeforeCheck) => steps.push(Step::Reclaim),
            Phase::Checked => steps.push(Step::Reclaim),
            _ if !can_lock_inode => {}
            Phase::Serving if host.request.is_some() => {
                steps.extend((!host.is_recorded).then_some(Step::Record));
                steps.extend((host.is_recorded || self.is(Mutant::RepliesBeforeRecording)).then_some(Step::Reply));
            }
            Phase::Serving => self.add_idle_steps(state, number, &mut steps),
            Phase::Recovered | Phase::Reclaimed => steps.push(Step::Check),
            Phase::Redoing(count) => {
                let next = host.ring.get(count);
                steps.push(if next.is_some() { Step::Redo } else { Step::Serve });
                steps.extend(next.filter(|write| state.blocks[write.block].is_shared).map(|_| Step::RedoFails));
                steps.extend((has_inode && self.is(Mutant::ReleasesDuringRedo)).then_some(Step::Release));
            }
        }
        let is_durable = |block: usize| state.blocks[block].unjournaled.is_none();
        steps.extend((0..BLOCKS).filter(|block| has_inode && !is_durable(*block)).map(Step::Journal));
        if host.phase == Phase::Serving {
            let candidates = host.ring.iter().enumerate().filter(|(index, _)| *index == 0 || self.is(Mutant::TrimsOutOfOrder));
            let trimmable = candidates.filter(|(_, write)| is_durable(write.block) || self.is(Mutant::TrimsEarly));
            steps.extend(trimmable.map(|(index, _)| Step::Trim(index)));
        }
        steps.extend((state.crashes < self.crashes).then_some(Step::Crash));
        steps
    }

    /// A daemon that runs would notice the revert, or be as blind to it as without the option.
    pub(super) fn enabled_array_step(&self, state: &State) -> Option<Step> {
        let has_no_daemon = state.hosts.iter().all(|host| matches!(host.phase, Phase::Recovered | Phase::Failed));
        match state.array {
            Array::Idle => self.may_revert.then_some(Step::SnapshotLun),
            Array::HasSnapshot { .. } => has_no_daemon.then_some(Step::RevertLun),
            Array::HasReverted => None,
        }
    }

    fn add_idle_steps(&self, state: &State, number: usize, steps: &mut Vec<Step>) {
        steps.extend((state.inode_lock == Some(number)).then_some([Step::Flush, Step::Release]).into_iter().flatten());
        steps.extend(state.hosts[number].believes_locked.then_some(Step::Unlock));
        if state.requests < self.requests {
            let writes = (0..BLOCKS).map(|block| Operation::Write(Write { block, value: state.last_value + 1 }));
            let lock = state.file_lock.is_none().then_some(Operation::Lock);
            steps.extend(writes.chain(lock).chain([Operation::Append]).map(Step::Execute));
        }
        if state.maintenance < self.maintenance {
            steps.extend((0..BLOCKS).map(Step::Relocate).chain([Step::Snapshot, Step::RollBack]));
            // An open file keeps its inode, but a recovered host no longer has it open.
            steps.extend(matches!(state.hosts[1 - number].phase, Phase::Recovered | Phase::Reclaimed).then_some(Step::Replace));
        }
    }

    pub(super) fn apply(&self, state: &mut State, Action { host: number, step }: Action) {
        let durable_before = state.durable_content();
        let host = &mut state.hosts[number];
        match step {
            Step::SnapshotLun => return snapshot_lun(state),
            Step::RevertLun => return revert_lun(state),
            Step::Execute(operation) => {
                state.requests += 1;
                self.execute(state, number, operation);
            }
            Step::Record => self.record(state, number),
            Step::Reply => match host.request.take() {
                Some(Operation::Write(write)) => {
                    host.acknowledged[write.block] = write.value;
                    state.blocks[write.block].acknowledged = write.value;
                }
                Some(Operation::Lock) => host.believes_locked = true,
                Some(Operation::Append) | None => {}
            },
            Step::Unlock => {
                host.believes_locked = false;
                host.has_mirrored_lock = false;
                state.file_lock.take_if(|holder| *holder == number);
            }
            Step::Flush => {
                state.journal_all();
                state.blocks.iter_mut().for_each(|block| block.flushed = block.durable.min(block.acknowledged));
            }
            Step::Journal(block) => state.blocks[block].journal(),
            Step::Trim(index) => _ = host.ring.remove(index),
            Step::Release => {
                host.ring.retain(|_| host.phase != Phase::Serving || self.is(Mutant::KeepsRingAtRelease));
                state.release_inode_lock(number);
            }
            Step::Relocate(_) | Step::Snapshot | Step::RollBack | Step::Replace => self.maintain(state, number, step),
            Step::Crash => self.crash(state, number),
            Step::Reclaim => self.reclaim(state, number),
            Step::Check => self.check(state, number),
            Step::Redo | Step::RedoFails => self.redo(state, number, step == Step::Redo),
            Step::Serve => self.serve(state, number),
        }
        if let Array::HasSnapshot { evictions, .. } = state.array {
            state.hosts[number].has_newer_change |= state.durable_content() != durable_before;
            for host in state.hosts.iter_mut().filter(|host| host.phase == Phase::Serving) {
                host.has_newer_record |= state.evictions > evictions;
            }
        }
    }

    /// Stores the writer epoch before a use of the file, unless that is the mutant `omission`.
    fn mark(&self, state: &mut State, number: usize, omission: Mutant) {
        state.inode_lock = Some(number);
        state.disturb_other_than(number);
        if !self.is(omission) {
            state.writer_epoch = state.evictions.saturating_sub(u8::from(self.is(Mutant::MarksWithOldEpoch)));
        }
        if !self.is(Mutant::MarksWithoutJournal) {
            state.durable_writer_epoch = state.writer_epoch;
        }
    }

    fn execute(&self, state: &mut State, number: usize, operation: Operation) {
        self.mark(state, number, if operation == Operation::Lock { Mutant::LocksUnmarked } else { Mutant::WritesUnmarked });
        match operation {
            Operation::Write(Write { block, value }) => {
                state.blocks[block].write(value);
                state.last_value = state.last_value.max(value);
            }
            Operation::Append => state.journal_all(),
            Operation::Lock => state.file_lock = Some(number),
        }
        state.hosts[number].request = Some(operation);
        state.hosts[number].is_recorded = false;
    }

    fn record(&self, state: &mut State, number: usize) {
        let host = &mut state.hosts[number];
        host.is_recorded = true;
        host.has_mirrored_lock |= host.request == Some(Operation::Lock);
        let Some(Operation::Write(write)) = host.request else { return };
        let has_unjournaled_change = if self.is(Mutant::RecordsOnlyAllocations) {
            state.blocks[write.block].is_shared
        } else {
            state.blocks.iter().any(|block| block.unjournaled.is_some())
        };
        if has_unjournaled_change || !host.ring.is_empty() && !self.is(Mutant::IgnoresEarlierEntries) {
            host.ring.push(write);
        }
    }

    fn maintain(&self, state: &mut State, number: usize, step: Step) {
        state.maintenance += 1;
        state.inode_lock = Some(number);
        if let Step::Relocate(block) = step {
            state.blocks[block].unjournaled = Some(state.blocks[block].current());
            return;
        }
        state.journal_all();
        state.blocks.iter_mut().for_each(|block| block.is_shared = true);
        if step == Step::RollBack {
            self.mark(state, number, Mutant::RollsBackUnmarked);
            state.hosts[number].ring.retain(|_| self.is(Mutant::KeepsRingAtRollback));
            state.last_value += 1;
            let value = state.last_value;
            state.blocks.fill(Block { durable: value, unjournaled: None, is_shared: true, acknowledged: value, flushed: value });
        } else if step == Step::Replace {
            state.disturb_other_than(number);
            state.has_new_generation = true;
            state.writer_epoch = 0;
            state.fail_handle(number);
        }
    }

    fn crash(&self, state: &mut State, number: usize) {
        state.crashes += 1;
        state.evictions += 1;
        if state.inode_lock.take_if(|holder| *holder == number).is_some() {
            state.blocks.iter_mut().for_each(|block| block.unjournaled = None);
            state.writer_epoch = state.durable_writer_epoch;
        }
        state.file_lock.take_if(|holder| *holder == number);
        let host = &mut state.hosts[number];
        host.phase = Phase::Recovered;
        host.lost_in = host.lost_in.filter(|_| !self.is(Mutant::ForgetsFirstEviction)).or(Some(state.evictions));
    }

    fn reclaim(&self, state: &mut State, number: usize) {
        state.hosts[number].phase = if self.is(Mutant::LocksBeforeCheck) { Phase::Reclaimed } else { Phase::Redoing(0) };
        if !state.hosts[number].has_mirrored_lock || self.is(Mutant::RetakesNoLock) {
            return;
        }
        if state.file_lock.is_none() {
            state.file_lock = Some(number);
        } else {
            refuse(state, number);
        }
    }

    fn check(&self, state: &mut State, number: usize) {
        let host = &state.hosts[number];
        let lacks_record = host.has_newer_record && !self.is(Mutant::TrustsLog);
        let lacks_change = host.has_newer_change && !self.is(Mutant::TrustsJournal);
        if state.array == Array::HasReverted && (lacks_record || lacks_change) {
            return state.fail_handle(number);
        }
        state.inode_lock = Some(number);
        let is_same_file = !state.has_new_generation || self.is(Mutant::IgnoresGeneration);
        if is_same_file && Some(state.writer_epoch) < state.hosts[number].lost_in {
            state.hosts[number].phase = if self.is(Mutant::LocksBeforeCheck) { Phase::Redoing(0) } else { Phase::Checked };
        } else {
            refuse(state, number);
        }
    }

    fn redo(&self, state: &mut State, number: usize, has_space: bool) {
        state.inode_lock = Some(number);
        let host = &mut state.hosts[number];
        let Phase::Redoing(count) = host.phase else { return };
        let write = host.ring[count];
        let is_overwritten = host.ring[count + 1..].iter().any(|later| later.block == write.block);
        if self.is(Mutant::ConsumesRing) {
            host.ring.remove(count);
        } else {
            host.phase = Phase::Redoing(count + 1);
        }
        if is_overwritten && !self.is(Mutant::RedoesOverwrittenData) {
            return;
        }
        if has_space {
            state.has_ignored_rival |= host.is_disturbed;
            state.blocks[write.block].write(write.value);
        } else if !self.is(Mutant::IgnoresFailedRedo) {
            state.fail_handle(number);
        }
    }

    fn serve(&self, state: &mut State, number: usize) {
        let host = &mut state.hosts[number];
        state.has_ignored_rival |= host.is_disturbed;
        host.phase = Phase::Serving;
        host.lost_in = None;
        match host.request.take() {
            Some(Operation::Append) => state.has_repeated_append |= self.is(Mutant::RepeatsAppends),
            Some(Operation::Lock) if state.file_lock.is_some_and(|holder| holder != number) => {}
            Some(operation) => self.execute(state, number, operation),
            None => {}
        }
    }
}

fn snapshot_lun(state: &mut State) {
    let blocks = state.blocks.map(|block| Block { unjournaled: None, ..block });
    state.array = Array::HasSnapshot { blocks, evictions: state.evictions, writer_epoch: state.durable_writer_epoch };
}

fn revert_lun(state: &mut State) {
    let Array::HasSnapshot { blocks, evictions, writer_epoch } = state.array else { return };
    state.array = Array::HasReverted;
    state.blocks = blocks;
    state.writer_epoch = writer_epoch;
    state.durable_writer_epoch = writer_epoch;
    // One record evicts all the members of the old log.
    state.evictions = state.evictions.min(evictions + 1);
    // A use that the revert has undone disturbs nobody.
    for host in &mut state.hosts {
        host.is_disturbed &= host.lost_in <= Some(writer_epoch);
    }
}

fn refuse(state: &mut State, number: usize) {
    state.has_failed_needlessly |= !state.hosts[number].is_disturbed;
    state.fail_handle(number);
}
