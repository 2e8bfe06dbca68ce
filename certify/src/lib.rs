//! `luna certify`: tests whether a LUN keeps the promises that a mount relies on, from several hosts at once.
//!
//! The hosts meet on the LUN (`meeting`), and then run the same steps together (`checks`). They have no other connection: after each step they
//! exchange their results through the LUN (`team`). Requests, registrations and fences are those of a mount, from `luna-lun`.
//!
//! | bytes of the LUN | content |
//! |---|---|
//! | block 0 | the [`mark`] of a run that has not ended |
//! | from 128 KiB | the verdict of the last run, for `luna mkfs` |
//! | 2 to 6 MiB | the `board`: a seat for each host |
//! | from 8 MiB | test data; zeroes after a run |
//!
//! **Invariants.**
//! * A host writes only within 10 s after it has read the mark. So it stops when another program takes the LUN.
//! * A check that did not run is `skipped`, never `ok`. A run that did not end leaves no verdict.
//! * A [`Report`] contains no name of a host or device, no address and no serial number.
#![forbid(unsafe_code)]

mod board;
mod checks;
mod control;
mod error;
mod facts;
mod finding;
mod host;
mod link;
mod load;
pub mod mark;
mod meeting;
mod options;
mod registration;
mod report;
mod run;
mod sealed;
mod stamp;
mod team;

pub use board::running_hosts;
pub use control::{Progress, QUIET_TIME};
pub use error::{CertifyError, Result};
pub use facts::Facts;
pub use finding::{Advice, Check, Finding, Grade};
pub use options::{Action, MIN_BYTES, Operator, Options, Remark};
pub use report::{Report, Verdict};
pub use run::Run;
