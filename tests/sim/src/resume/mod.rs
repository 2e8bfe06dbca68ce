//! The mount option `resume`: applications on two hosts use one image, while their daemons crash, are evicted and return.
//!
//! Membership, fencing, replay, locks, the file system and the mirror are the production code. The simulation stands in for the supervisor,
//! and for the kernel that resends requests. It makes one request at a time, beside the background work of all hosts.
//!
//! | part | file |
//! |---|---|
//! | the settings of a run, and what it can find | `options`, `finding` |
//! | starting, ending and replacing daemons | `hosts` |
//! | the system calls of applications | `request` |
//! | what an application may find in the image | `expected` |
//! | the steps of a run, with their checks | `scene` |
//! | steps that the seed chooses | `improvise` |

mod expected;
mod finding;
mod hosts;
mod improvise;
mod options;
mod request;
mod scene;

pub use finding::{Finding, Kind, Verdict};
pub use hosts::{Hosts, Outage, Return};
pub use options::Options;
pub use request::{Attribute, BLOCK_CELLS, Request};
pub use scene::{Coverage, Scene};

use crate::world::World;
use crate::{Setup, Violation};
use luna_cluster::Timing;

/// A run that has ended with a finding.
#[derive(Debug)]
pub struct Failure {
    /// Which guarantee was broken.
    pub kind: Kind,
    /// The details.
    pub violation: Violation,
}

/// Mounts a new volume on all hosts, and runs `story`.
///
/// # Errors
/// The first finding.
pub fn play(options: Options, coverage: &mut Coverage, story: impl FnOnce(&mut Scene<'_>) -> Verdict) -> Result<(), Failure> {
    let setup = Setup { talk: options.talk, ..Setup::files(options.seed) };
    let mut rng = fastrand::Rng::with_seed(options.seed);
    // A third host has no application. With few slots, a new daemon takes the slot of a failed one.
    let host_count = rng.usize(2..=3);
    let slots = rng.u16(host_count as u16..=4);
    let short = Timing::shrunk(10);
    // Without a failover time, a silent host is evicted after its lease, even if nobody waits for it.
    let timing = Timing { raft_tick_ms: 20, fenced_away_ms: short.lease_ms, ..short };
    let mut world = World::build(&setup, rng, host_count, slots, timing);
    let mut kind = Kind::Cluster;
    let result = crate::run::guarded(&mut world, |world| {
        let verdict = Hosts::mount(world, options).and_then(|hosts| story(&mut Scene::new(hosts, coverage)?));
        verdict.map_err(|finding| {
            kind = finding.kind;
            format!("{kind:?}: {}", finding.details)
        })
    });
    result.map_err(|violation| Failure { kind, violation })
}
