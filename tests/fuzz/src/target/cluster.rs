//! Target for the membership core of a joining host: the heartbeats, registers, records and mailboxes on the LUN are
//! damaged.
//!
//! [`Shell`] executes the outputs of the core in the simplest way: I/O completes at once, every fence and every replay
//! succeeds. Invariant: the host becomes a member, is refused, or keeps trying. It writes only to the cluster area.
//! `tests/sim/` tests several hosts, `peers.rs` tests messages.

use crate::damage::damage;
use crate::disk::{Blocks, GuardDisk};
use crate::scene::{BLOCKS, ImageArea, Scene, VOLUME};
use luna_cluster::{self as cluster, Core, FenceMethod, Input, Msg, Output, Takeover, TakeoverStep};
use luna_format::cluster::{BEAT_JOINING, BEAT_MEMBER, Beat, seal_beat, text};
use luna_format::{BLOCK_U64, Block, Incarnation, Slot};
use luna_lun::{Disk, Durability};
use std::collections::VecDeque;
use zerocopy::FromZeros;

/// Maximum number of inputs for one point in time. A core that needs more loops.
const BURST: usize = 2000;

/// A membership core with a minimal shell around it.
pub struct Shell {
    core: Core,
    disk: GuardDisk,
    now: u64,
    queue: VecDeque<Input>,
    members: u64,
}

impl Shell {
    /// A host that wants to join the volume on `disk`.
    pub fn new(disk: GuardDisk) -> Self {
        let sb = Scene::get().sb;
        let config = cluster::Config {
            layout: cluster::ClusterLayout::of(VOLUME, &sb),
            timing: cluster::Timing::shrunk(10),
            name: "fuzzed".into(),
            host_id: [9; 16],
            nonce: 4711,
            addresses: vec!["127.0.0.1:1".into()],
            link_key: [5; 32],
            wire: luna_node::links::wire::WIRE,
            level: luna_format::cluster::FEATURE_LEVEL,
            map: 0,
        };
        Self { core: Core::new(config, 7), disk, now: 1000, queue: VecDeque::from([Input::Start]), members: 0 }
    }

    /// A host on a new volume without other hosts.
    pub fn alone() -> Self {
        Self::new(GuardDisk::new(std::sync::Arc::default(), BLOCKS, Blocks::new()))
    }

    /// The members according to the core (bit = slot).
    pub fn members(&self) -> u64 {
        self.members
    }

    /// Queues a message for the core.
    pub fn receive(&mut self, from: Option<(Slot, Incarnation)>, msg: Msg) {
        self.queue.push_back(Input::Message { from, msg });
    }

    /// Simulates the heartbeats of another host in slot 1 until it is a member.
    pub fn admit_second_host(&mut self) {
        let at = Scene::get().sb.beat_start + 1;
        for counter in 1..=12 {
            let mut beat = Beat::new_zeroed();
            (beat.host_id, beat.name, beat.nonce, beat.counter) = ([1; 16], text("other"), 5, counter);
            (beat.wire_min, beat.wire_max) = (luna_node::links::wire::WIRE.min, luna_node::links::wire::WIRE.max);
            (beat.state, beat.incarnation) = if counter < 6 { (BEAT_JOINING, 0) } else { (BEAT_MEMBER, 1) };
            let _ = self.disk.write_at(&seal_beat(&beat, VOLUME, at, 1).0, at * BLOCK_U64, Durability::Fua);
            self.receive(None, Msg::JoinRequest);
            self.run(5);
        }
    }

    /// Runs the core for this number of time steps.
    pub fn run(&mut self, moments: u32) {
        let mut out = Vec::new();
        for _ in 0..moments {
            let mut inputs = 0;
            while let Some(input) = self.queue.pop_front() {
                self.core.step(self.now, input, &mut out);
                self.perform(&mut out);
                inputs += 1;
                assert!(inputs < BURST, "the core always has more inputs: probably an endless loop");
            }
            self.now = self.core.next_wake_ms().clamp(self.now + 1, self.now + 2000);
            self.queue.push_back(Input::Tick);
        }
    }

    fn perform(&mut self, out: &mut Vec<Output>) {
        for o in out.drain(..) {
            let answer = match o {
                Output::Read { token, start, count } => {
                    assert!(count <= 4096, "{count} blocks at once");
                    let mut blocks = Block::zeroed_vec(count as usize);
                    for (n, b) in blocks.iter_mut().enumerate() {
                        let _ = self.disk.read_at(&mut b.0, (start + n as u64) * BLOCK_U64);
                    }
                    Input::ReadDone { token, result: Ok(blocks) }
                }
                Output::Write { token, block, bytes, .. } => {
                    let result = self.disk.write_at(&bytes.0, block * BLOCK_U64, Durability::Fua).map_err(|e| e.to_string());
                    Input::WriteDone { token, result }
                }
                Output::Takeover(Takeover { slot, incarnation, step: TakeoverStep::Fence { .. } }) => {
                    Input::FenceDone { slot, incarnation, result: Ok(FenceMethod::Operator) }
                }
                Output::Takeover(Takeover { slot, incarnation, step: TakeoverStep::Replay { .. } }) => {
                    Input::ReplayDone { slot, incarnation, result: Ok(1) }
                }
                Output::View(v) => {
                    self.members = v.members.iter().fold(0, |bits, m| bits | 1 << (m.slot % 64));
                    continue;
                }
                _ => continue,
            };
            self.queue.push_back(answer);
        }
    }
}

/// A host joins and leaves a cluster whose blocks are damaged.
pub fn join(script: &[u8]) {
    let scene = Scene::get();
    let sb = scene.sb;
    let own = sb.beat_start..sb.mail_start;
    let disk = scene.disk(damage(scene, ImageArea::Cluster, script)).only(std::slice::from_ref(&own));
    let mut shell = Shell::new(disk);
    shell.run(400);
    shell.queue.push_back(Input::LeaveRequested);
    shell.run(40);
    shell.queue.push_back(Input::JournalClean);
    shell.run(60);
}
