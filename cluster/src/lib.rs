//! Cluster membership: decided by records on the LUN, coordinated by raft. The specification is `docs/internals/recovery.md`.
//!
//! [`Core`] is the part of one host: a pure function of time and inputs ([`Core::step`]). It reads no clock, opens no
//! socket and draws no random numbers (jitter comes from a seed), and all its maps are ordered. So a run can be
//! repeated exactly.
//!
//! # How to run a core
//!
//! One thread owns the core and runs this loop:
//!
//! ```text
//! let mut core = Core::new(config, seed);            // ClusterLayout::of(volume, &superblock); Timing the same on all hosts
//! core.step(boottime_ms(), Input::Start, &mut out);
//! loop {
//!     for o in out.drain(..) { perform(o) }          // in order; see below    
//!     publish(core.lease_state());                   // one atomic: until_ms, or 0 for Paused/Evicted
//!     let event = wait_until(core.next_wake_ms());   // a completion, a message, a connection change, or Tick
//!     core.step(boottime_ms(), event, &mut out);
//! }
//! ```
//!
//! What the caller does for each output:
//! - `Read`, `Write`: Do it on an I/O thread, never on this one. Answer with `ReadDone` or `WriteDone` and the token.
//!   Never retry a write. Different writes may be reordered; the core waits where the order matters.
//! - `Send`: Send by TCP, or through the mailbox on the LUN while TCP is down. May be lost. A host that is not a member
//!   yet opens a guest connection (with the link secret). Its only message is `JoinRequest`, delivered with
//!   `from: None`.
//! - `Joined`: Open the journal (it is replayed by now) and start the file system. This host may use the LUN.
//! - `View`: Connect to new members. Pass members and failed hosts to the lock manager. The same epoch may come again
//!   with more addresses.
//! - `Takeover`, by its step:
//!   - `Fence`: Fence with the best available method, then answer `FenceDone`. If there is none, answer `Ok(Lease)`
//!     immediately: the core itself waits W.
//!   - `Replay`: Run `luna_journal::plan` and `Plan::replay` with `Fenced::attest(slot, incarnation, fenced_epoch)` on a thread,
//!     then answer `ReplayDone`. May come before `Joined`.
//!   - `Release`: Release the locks of this failed host.
//! - `Paused`, `Resumed`: Stop and resume I/O. Each submitter also compares `until_ms` with the clock itself, just
//!   before it submits a request.
//! - `Evicted`: Stop I/O permanently: reset connections, drop locks and caches, return EIO. When no request is in
//!   flight any more, send `Drained`.
//! - `Left`, `Refused`: Membership has ended.
//! - `Log`: Write a log line, level info.
//!
//! Other inputs:
//! - `PeerLink`: a TCP connection was opened or ended; not while it is merely slow.
//! - `SwitchOff`: before the fence command powers off a failed host. Then ask `Core::may_switch_off`.
//! - `UnknownHost`: the key of a connecting host cannot be checked, because its heartbeat was not read yet.
//! - To leave: send `LeaveRequested`, write back everything and close the journal, send `JournalClean`, then wait for
//!   `Left`.
//!
//! Two mounts on one server need different names and different host ids.
//!
//! Invariants: I1 to I8 of `docs/internals/recovery.md`. This crate does no I/O and no locking; the caller fences and replays.
//! Types of the crate `raft` stay private to `raft_group.rs`.
#![forbid(unsafe_code)]

mod core;
mod footprint;
mod heartbeats;
mod links;
mod membership;
pub mod origin;
mod paxos;
mod raft_group;
mod types;

pub use crate::core::Core;
pub use crate::core::bad_log_blocks::registers_confirm_owner;
pub use footprint::{Discontinuity, Footprint};
pub use membership::{newest_record, owns_slot};
pub use types::{
    ClusterLayout, Config, Doubts, Event, FailedHost, FenceMethod, Input, KnownSize, LeaseState, LinkState, LostHost, Member, Ms, Msg,
    OutageLimits, Output, Refusal, Spared, StopCause, SwitchOff, Takeover, TakeoverStep, Timing, Token, View, WATCHDOG_MS, Waiter,
    WireVersions,
};
