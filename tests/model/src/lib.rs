//! Models of the core rules of the cluster protocol. A checker visits every state of a model, at small sizes.
//!
//! * [`paxos`]: a record is chosen through one register per slot.
//! * [`takeover`]: recovery of a failed host: fence, replay, release of one lock over one or two blocks.
//! * [`lease`]: the fence that is based on time.
//! * [`reserve`]: the fence that uses persistent reservations on a SAN.
//! * [`restart`]: a host replaces its daemon, and keeps its locks.
//! * [`resume`]: open files outlast a crash or an eviction.
//! * [`lost_locks`]: an application whose lock was not resumed stops working.
//! * [`chunks`]: parts of a volume move between LUNs while hosts use them.
//! * [`attach`]: the kernel serves a disk past Luna, while its map changes.
//! * [`versions`]: who owns the blocks of snapshots and clones. Random histories instead of all states.
//!
//! Each model has a list of mutants. A mutant is the model without one rule, together with the invariants that it must
//! violate. If a mutant violates nothing, the model says nothing about that rule, and the test fails.
//!
//! Invariant: an action is enabled exactly if the protocol allows it, or if it can happen by itself (a write is
//! delayed, a clock drifts, a host is evicted without a reason). With fewer actions, a run would prove less than it
//! claims.
//!
//! The models share no code with the program. `tests/sim/` tests the program itself; `docs/internals/model.md` lists the differences.

pub mod attach;
pub mod chunks;
pub mod lease;
pub mod lost_locks;
pub mod paxos;
pub mod reserve;
pub mod restart;
pub mod resume;
pub mod run;
pub mod takeover;
pub mod versions;
