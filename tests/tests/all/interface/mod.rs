//! Holds Luna to `tests/interface.txt`, the list of everything that scripts may rely on.
//!
//! Each test observes one part of the interface by running the real binary, and compares the result with that part of the list. The parts
//! that only the `luna` crate can see, such as its clap definitions, are in `tools/cli/src/interface_tests`.
//!
//! Invariant: no test reads help text or messages, which may change at any time. Every observation is the same in each run, so a test waits
//! for the state that it needs and leaves out what depends on timing.

mod attributes;
mod certify;
mod dead_daemon;
mod fsck;
mod full_lun;
mod ha;
mod helpers;
mod history;
mod images;
mod import;
mod kubernetes;
mod list;
mod metrics;
mod observer;
mod protection;
mod replication;
mod resignature;
mod samples;
mod shape;
mod status;
mod volume;
mod web;
