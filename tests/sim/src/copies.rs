//! The array copies the LUN while the usual faults happen, and another host tries to mount the copy or the original. Neither has an identity.
//!
//! The visitor asks the members as a mount does (`luna_cluster::origin`). If that shows nothing, it runs a production membership core on the
//! copy, with a program that powers failed hosts off. Meanwhile, hosts lose their paths, are out of its reach, or do not tell their last heartbeat.
//!
//! Invariants: the program is never run on a copy, and the original is never taken for a copy.

use crate::world::World;
use crate::world::event::{Fallible, WorldEvent};
use crate::{Broken, Setup, Violation};
use luna_cluster::origin::{Answer, Inquiry, Verdict};
use luna_cluster::{ClusterLayout, Config, Core, Doubts, FenceMethod, Input, Output, Spared, SwitchOff, Takeover, TakeoverStep};
use luna_format::cluster::{BEAT_LEAVING, BEAT_MEMBER, Beat, FEATURE_LEVEL, SLOT_EVICTED, SLOT_JOINED, SLOT_MEMBER, read_beat};
use luna_format::{Block, BlockNo, Incarnation, Slot};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

const VISITS: usize = 6;
/// Rounds of questions after which the visitor gives up, as a mount does when its patience ends.
const MAX_ROUNDS: usize = 6;
const TICK_MS: u64 = 10;

type Blocks = BTreeMap<BlockNo, Arc<Block>>;

/// How the visits of one run have ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Visits {
    /// Copies that a member has proved to be copies.
    pub proved: u32,
    /// Copies that were refused without proof.
    pub suspected: u32,
    /// Members of copies that were mounted, and that the visitor has recovered without the program.
    pub spared: u32,
    /// Visits of the original in which members answered, but none wrote.
    pub without_paths: u32,
}

/// What the visitor gets from a host.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reach {
    Answers,
    DoesNotTell,
    Unreachable,
}

/// Runs one seed, without the rule `broken`.
///
/// # Errors
/// The first violation.
pub fn run(seed: u64, broken: Option<Broken>) -> Result<Visits, Violation> {
    let mut world = World::new(&Setup { broken, ..Setup::of(seed) });
    crate::run::guarded(&mut world, World::receive_visits)
}

fn read(blocks: &Blocks, start: BlockNo, count: u64) -> Vec<Block> {
    (start..start + count).map(|address| blocks.get(&address).map_or_else(Block::zeroed, |block| Block::clone(block))).collect()
}

fn heartbeats(blocks: &Blocks, layout: &ClusterLayout) -> Vec<Option<Beat>> {
    let parse = |(slot, block): (Slot, Block)| read_beat(&block, layout.volume, layout.beat(slot), slot).ok().flatten();
    (0..).zip(read(blocks, layout.beat_start, layout.slots.into())).map(parse).collect()
}

/// The members on a LUN that are not fenced.
fn listed(blocks: &Blocks, layout: &ClusterLayout) -> Vec<Spared> {
    let record = luna_cluster::newest_record(layout, &read(blocks, layout.log_start, layout.log_blocks));
    let slots = (0..).zip(record.iter().flat_map(|record| &record.slots).zip(heartbeats(blocks, layout)));
    let unfenced = slots.filter(|(_, (owner, _))| matches!(owner.state, SLOT_MEMBER | SLOT_JOINED | SLOT_EVICTED));
    unfenced.map(|(slot, (owner, beat))| Spared { slot, incarnation: owner.incarnation, counter: beat.map(|beat| beat.counter) }).collect()
}

impl World {
    fn receive_visits(&mut self) -> Result<Visits, String> {
        self.start_all(&(0..self.hosts.len()).collect::<Vec<_>>());
        self.faults_enabled = true;
        self.at(2000, WorldEvent::Fault);
        let mut visits = Visits::default();
        for _ in 0..VISITS {
            self.pass_time(500..2000)?;
            let copy = self.lun.medium.lock().content();
            self.log_event("the array copies the LUN".to_owned());
            self.pass_time(0..1500)?;
            if self.rng.bool() {
                self.log_event("all hosts lose their paths".to_owned());
                let until = self.now + self.rng.u64(100..1500);
                self.hosts.iter_mut().for_each(|host| host.away_until = until);
            }
            match self.inquire(None)? {
                Some(Verdict::Copy) => return Err("copies: the original was taken for a copy".to_owned()),
                verdict => visits.without_paths += u32::from(verdict.is_some() && self.hosts.iter().any(|host| host.identity().is_some())),
            }
            match self.inquire(Some(&copy))? {
                Some(Verdict::Copy) => visits.proved += 1,
                Some(Verdict::Unclear) => visits.suspected += 1,
                Some(Verdict::NoEvidence) | None => visits.spared += self.mount_copy(copy)?,
            }
        }
        Ok(visits)
    }

    fn pass_time(&mut self, range_ms: std::ops::Range<u64>) -> Fallible {
        let until = self.now + self.rng.u64(range_ms);
        self.run_until(until)
    }

    /// Asks the hosts about a copy, or about the original. `None`: a member has written to that LUN.
    fn inquire(&mut self, copy: Option<&Blocks>) -> Result<Option<Verdict>, String> {
        let look = |world: &Self| match copy {
            Some(copy) => heartbeats(copy, &world.layout),
            None => heartbeats(&world.lun.medium.lock().content(), &world.layout),
        };
        let reach = [Reach::Answers, Reach::Answers, Reach::DoesNotTell, Reach::Unreachable][self.rng.usize(0..4)];
        let before = look(self);
        let mut inquiry = Inquiry::default();
        for _ in 0..MAX_ROUNDS {
            self.run_until(self.now + self.timing.beat_ms * 5 / 2)?;
            let answers = self.answers(reach);
            let after = look(self);
            let is_of_member = |beat: &Option<Beat>| beat.is_some_and(|beat| matches!(beat.state, BEAT_MEMBER | BEAT_LEAVING));
            if before.iter().zip(&after).any(|(old, new)| old != new && is_of_member(new)) {
                return Ok(None);
            }
            if self.setup.broken == Some(Broken::TakesLostPathsForACopy) && !answers.is_empty() {
                return Ok(Some(Verdict::Copy));
            }
            match answers.into_iter().map(|answer| inquiry.judge(answer, &after)).max().unwrap_or(Verdict::NoEvidence) {
                Verdict::Unclear => {}
                verdict => return Ok(Some(verdict)),
            }
        }
        Ok(Some(Verdict::Unclear))
    }

    fn answers(&self, reach: Reach) -> Vec<Answer> {
        let running = self.hosts.iter().filter(|host| reach != Reach::Unreachable && host.stopped_until <= self.now);
        let answer = |host: &crate::world::machine::Host| {
            let (slot, incarnation) = host.identity()?;
            let written_ms = host.process.as_ref()?.router.cluster().last_written_heartbeat_ms();
            Some(Answer { slot, incarnation, written_ms: Some(written_ms).filter(|ms| *ms > 0 && reach == Reach::Answers) })
        };
        running.filter_map(answer).collect()
    }

    /// Runs a host on the copy until it has recovered all members. Returns their number.
    fn mount_copy(&mut self, blocks: Blocks) -> Result<u32, String> {
        self.log_event("a host mounts the copy".to_owned());
        let config = Config {
            layout: self.layout,
            timing: self.timing,
            name: "visitor".into(),
            host_id: [0xff; 16],
            nonce: self.rng.u64(1..),
            addresses: Vec::new(),
            link_key: [0; 32],
            wire: luna_node::links::wire::WIRE,
            level: FEATURE_LEVEL,
            map: 0,
        };
        let members = listed(&blocks, &self.layout);
        let spared = if self.setup.broken == Some(Broken::PowersOffFromACopy) { Vec::new() } else { members.clone() };
        let inputs = [Input::Doubts(Doubts { spared, needs_admission: false }), Input::Start].into();
        let mut visitor = Visitor { core: Core::new(config, self.rng.u64(..)), blocks, inputs, fences: Vec::new() };
        let limit_ms = 4 * self.timing.wait_ms() + 20_000;
        for now in (self.now..self.now + limit_ms).step_by(TICK_MS as usize) {
            visitor.tick(now)?;
            let view = visitor.core.view();
            if visitor.core.me().is_some() && view.members.len() == 1 && view.dead.is_empty() {
                return Ok(members.len() as u32);
            }
        }
        Err("progress: a host does not recover the members of a copy".to_owned())
    }
}

/// A host that is alone on a copy, whose requests complete at once.
struct Visitor {
    core: Core,
    blocks: Blocks,
    inputs: VecDeque<Input>,
    /// The hosts that it has to fence.
    fences: Vec<(Slot, Incarnation)>,
}

impl Visitor {
    fn tick(&mut self, now: u64) -> Fallible {
        for (slot, incarnation) in std::mem::take(&mut self.fences) {
            let done = |result| Input::FenceDone { slot, incarnation, result };
            self.inputs.push_back(match self.core.may_switch_off(slot, incarnation, now) {
                SwitchOff::Now => return Err(format!("copies: a host on a copy powers off the host in slot {slot} of the original")),
                SwitchOff::Wait => {
                    self.fences.push((slot, incarnation));
                    Input::SwitchOff { slot, incarnation }
                }
                SwitchOff::Stopped => done(Err("this host must not fence it at the moment".to_owned())),
                SwitchOff::Spared | SwitchOff::Settled | SwitchOff::IsBack | SwitchOff::NameIsTaken => done(Ok(FenceMethod::Lease)),
            });
        }
        self.inputs.push_back(Input::Tick);
        let mut outputs = Vec::new();
        // Completions wait for the next tick, because the core orders its reads and writes by their times.
        for input in std::mem::take(&mut self.inputs) {
            self.core.step(now, input, &mut outputs);
        }
        outputs.into_iter().for_each(|output| self.perform(output));
        Ok(())
    }

    fn perform(&mut self, output: Output) {
        match output {
            Output::Read { token, start, count } => {
                self.inputs.push_back(Input::ReadDone { token, result: Ok(read(&self.blocks, start, count)) });
            }
            Output::Write { token, block, bytes, .. } => {
                self.blocks.insert(block, bytes.into());
                self.inputs.push_back(Input::WriteDone { token, result: Ok(()) });
            }
            Output::Takeover(Takeover { slot, incarnation, step }) => match step {
                TakeoverStep::Fence { .. } => self.fences.push((slot, incarnation)),
                TakeoverStep::Replay { .. } => self.inputs.push_back(Input::ReplayDone { slot, incarnation, result: Ok(1) }),
                TakeoverStep::Release => {}
            },
            _ => {}
        }
    }
}
