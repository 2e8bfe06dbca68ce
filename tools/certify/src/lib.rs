//! `luna certify`: tests from several hosts concurrently whether a LUN gives the guarantees that a mount relies on.
//!
//! The hosts find each other on the LUN (`rendezvous`) and then run the same steps in lockstep (`checks`). They have no other connection,
//! so they exchange the results of each step through the LUN as well (`team`). I/O, registration and fencing use the same `luna-lun` code
//! as a mount. `layout` describes where the hosts write.
//!
//! **Invariants.**
//! * A host writes only within 10 s of having read the mark, so it stops when another program takes over the LUN.
//! * A check that did not run is `skipped`, never `ok`. An unfinished run stores no advice.
//! * `unsafe` is a statement about the LUN. It never follows from a host of the run that gave up, was suspended, or came late.
//! * A [`Report`] contains no host name, LUN name, address or serial number.
#![forbid(unsafe_code)]

mod checks;
mod control;
mod error;
mod facts;
mod finding;
mod host;
mod layout;
mod link;
mod load;
pub mod mark;
mod options;
mod registration;
mod rendezvous;
mod rendezvous_area;
mod report;
mod run;
mod scan;
mod sealed;
mod stamp;
mod team;

pub use control::{Progress, WRITE_LEASE};
pub use error::{CertifyError, Result, StepError};
pub use facts::Facts;
pub use finding::{Advice, Check, Finding, Grade, ONLY_SAN};
pub use options::{Action, MIN_BYTES, Operator, Options, Remark};
pub use rendezvous_area::running_hosts;
pub use report::{Report, Verdict};
pub use run::Run;
pub use scan::foreign_data;
