//! `luna certify`: tests whether a LUN keeps the promises that a mount relies on, from several hosts at once.
//!
//! The hosts meet on the LUN (`meeting`), and then run the same steps together (`checks`). They have no other connection: after each step they
//! exchange their results through the LUN (`team`). Requests, registrations and fences are those of a mount, from `luna-lun`.
//! `layout` says where they write.
//!
//! **Invariants.**
//! * A host writes only within 10 s after it has read the mark. So it stops when another program takes the LUN.
//! * A check that did not run is `skipped`, never `ok`. A run that did not end leaves no advice.
//! * A [`Report`] contains no name of a host or LUN, no address and no serial number.
#![forbid(unsafe_code)]

mod board;
mod checks;
mod control;
mod error;
mod facts;
mod finding;
mod host;
mod layout;
mod leftovers;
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
pub use error::{CertifyError, Result, StepError};
pub use facts::Facts;
pub use finding::{Advice, Check, Finding, Grade, ONLY_SAN};
pub use leftovers::foreign_data;
pub use options::{Action, MIN_BYTES, Operator, Options, Remark};
pub use report::{Report, Verdict};
pub use run::Run;
