//! The takeovers of a simulated host. `luna_node::takeover` performs them; this file says how long a step takes, and how it ends.
//!
//! In a simulation of files, the target fences and the replay is real (`files/takeover.rs`). Otherwise only time passes.

use super::World;
use super::event::{Fallible, HostEvent};
use crate::scale::meter::REPLAY_MS;
use luna_cluster::{FenceMethod, Takeover};
use luna_format::{Incarnation, Slot};
use luna_node::cluster::router::RouterInput;
use luna_node::takeover::{self, Fence, Performer, Replay, ReplayError};

/// A host of the world, which has got an order.
struct OnHost<'w> {
    world: &'w mut World,
    i: usize,
}

impl World {
    /// Host `i` performs an order of its membership core.
    pub(super) fn takeover(&mut self, i: usize, order: Takeover) -> Fallible {
        takeover::perform(OnHost { world: self, i }, order)
    }
}

impl Performer for OnHost<'_> {
    type Started = Fallible;

    fn fence(self, fence: Fence) -> Fallible {
        let Self { world: w, i } = self;
        let (late, result) = w.fs_fence(fence).unwrap_or_else(|| {
            let (late, method) = w.scale.as_ref().map_or((1, FenceMethod::Lease), |s| s.fence());
            (late, Ok(method))
        });
        w.later(late, i, HostEvent::Input(Box::new(RouterInput::Cluster(fence.answer(result)))));
        Ok(())
    }

    fn replay(self, replay: Replay) -> Fallible {
        let (Self { world: w, i }, who) = (self, (replay.slot, replay.incarnation));
        if w.fs.is_some() {
            w.fs_fenced(who.0, who.1)?;
            return w.fs_replay(i, replay);
        }
        w.check.members.check_replay(who)?;
        let fails = w.faults_enabled && w.rng.u8(0..100) < 5;
        let usual = if w.scale.is_some() { REPLAY_MS } else { w.rng.u64(5..200) };
        let late = usual + if fails { 1000 } else { 0 };
        let result = if fails { Err(ReplayError::System(std::io::Error::other("unreadable"))) } else { Ok(1) };
        w.later(late, i, HostEvent::Input(Box::new(RouterInput::Cluster(replay.answer(result)))));
        Ok(())
    }

    fn reap(self, slot: Slot, incarnation: Incarnation) -> Fallible {
        self.world.check.members.check_recovered((slot, incarnation))?;
        self.world.fs_sweep(self.i, slot)
    }
}
