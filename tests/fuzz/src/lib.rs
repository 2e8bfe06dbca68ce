//! Fuzzing of all code that reads data written by other programs: the LUN, the network, the control sockets. The inputs
//! are corrupt or malicious.
//!
//! A target is a function that takes bytes ([`target::TARGETS`]). Two programs call the targets:
//! * the test `tests/fuzz/tests/short.rs` runs the corpus and random mutations of it. It works with any stable compiler;
//! * libFuzzer (`make fuzz`) searches for inputs that reach new code.
//!
//! For most targets the input is a script ([`damage`]) that changes a realistic image of a volume ([`scene`]). The disk
//! ([`disk`]) and the runtime ([`runtime`]) turn endless loops, hangs and requests outside of the volume into panics.
//!
//! Invariant: targets use no real clock and no random numbers that affect the result (except targets with sockets). So
//! a saved input reproduces the same run later.
#![forbid(unsafe_code)]

pub mod damage;
pub mod disk;
pub mod host;
pub mod run;
pub mod runtime;
pub mod scene;
pub mod target;
pub mod walk;
