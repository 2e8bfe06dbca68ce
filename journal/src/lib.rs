//! The metadata journal: one log per slot on the LUN. It makes a set of block images durable as a unit. After a host
//! has failed, another host writes these images to their home addresses.
//!
//! * [`Journal`] is the writer. `append` adds images to the open batch, in memory only.
//!   `flush_to` writes the batch as one record; one caller writes, the others wait (group commit). `retire` frees the
//!   space of images that were written back. `close` leaves the log clean.
//! * [`Plan`] is the replay. `plan` reads the log and writes nothing. `Plan::replay` writes an image if its home block is
//!   permanently torn or has a smaller version (rule R5), then flushes, then marks the log clean (R8). A second replay
//!   changes nothing.
//! * [`Overlay`] replays all journals in memory, for a mount that never writes.
//! * [`Follower`] reads a journal while its host writes it, for a check of a mounted volume.
//!
//! Invariants
//! 1. A record is written once: incarnation, sequence and position together never repeat. Otherwise replay could take
//!    old blocks for a new record. After a failed write the content of the ring is unknown. So nothing is retried, and
//!    all later calls return [`JournalError::Withdrawn`].
//! 2. The writer overwrites the ring only up to the tail in the header *on the LUN*. Replay starts there.
//! 3. All header fields are in the first 512 bytes and the rest is zero. So a torn header write leaves the old or the
//!    new header.
//!
//! Header states: `DIRTY` with incarnation i: incarnation i uses the log, or failed while it used it. `CLEAN` with
//! incarnation i: nothing to replay; only incarnations >= i may open the log.
//!
//! The file system decides when images are written back; the cluster decides which host has failed.
#![forbid(unsafe_code)]

mod data;
mod error;
mod follow;
mod layout;
mod overlay;
mod proof;
mod replay;
mod space;
mod writer;

pub use data::DataMark;
pub use error::{JournalError, Result};
pub use follow::{Follower, Polled};
pub use layout::{Image, Region, blocks_for};
pub use overlay::Overlay;
pub use proof::{Fenced, ReplayProof};
pub use replay::{Gap, HeaderInfo, InFlightWrites, Plan, Report, clear_damage, end_sequence, inspect, plan};
pub use space::provide_space;
pub use writer::{Journal, Sequence, Stats};

/// Whether this build contains the switches that break safety rules. The feature of the same name in `luna-fs` implies this one.
pub const HAS_FAULT_INJECTION: bool = cfg!(feature = "fault-injection");
