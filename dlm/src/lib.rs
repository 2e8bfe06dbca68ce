//! The distributed lock manager. Grants locks on names of 16 bytes in six modes, asks holders to downgrade when other
//! hosts need a lock, and keeps working when any host fails.
//!
//! It has three parts:
//! - [`Core`]: the protocol, one per host. A pure state machine: `step(now, input, &mut outputs)`. It uses no clock,
//!   socket, thread or random order.
//! - [`LockCache`]: the interface for the data path of one host. A granted lock stays on the host; taking it again
//!   costs two atomic operations and no message. Only this part has threads.
//! - [`PosixClient`] with [`posix`]: `fcntl`, open-file-description and `flock` locks across hosts, served by the same
//!   core.
//!
//! Invariant: two hosts never hold incompatible modes of one name at the same time. A failed host counts as a holder
//! until it is recovered; otherwise another host could change blocks that recovery is about to replay.
//!
//! This crate does not know what a name protects and does no disk I/O. The cluster core decides membership and passes
//! views and recoveries in.

mod cache;
mod core;
mod mode;
mod msg;
mod name;
pub mod posix;
mod urgency;
mod view;

pub use self::core::{CarriedLock, CarriedLocks, Core, Counters, Dump, Input, Output};
pub use cache::{
    Answer, CacheCounters, CacheDump, DowngradeError, Handle, Hold, Hooks, Job, LockCache, LockError, NoHooks, Pin, Requester, Threads,
    on_wait,
};
pub use mode::{Mode, ModeSet};
pub use msg::{Body, History, Hole, Msg, Record};
pub use name::{Name, ValueBlock, merge};
pub use posix::{PosixClient, PosixRequester};
pub use urgency::{Originator, Urgency, in_background};
pub use view::{FailedHost, Member, View, master_of};
