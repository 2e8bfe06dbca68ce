//! Benchmarks, reported as ratios: Luna against the bare LUN below it, and against ext4 on such a LUN.
//!
//! Absolute figures from a shared machine say little. So one run measures everything side by side, in short interleaved rounds, and
//! prints medians and ratios. The table of bars ([`rows`]) has LUNs that answer at once and slow ones, as block devices and over NBD
//! ([`site`]). Two more tables are about the LUN in memory: what FUSE allows ([`limits`]), and memory, mount time, large and sparse files
//! ([`product`]). The cost of an I/O is measured on a real disk ([`data_path`]).
//!
//! **Invariants.** All figures of a table come from one run. A subject that cannot be measured is reported as missing, never left out
//! or estimated. Every process, mount and loop device of a run is ended, also after an error ([`world`]).
//!
//! This is not a test: a missed bar is printed, and the exit status is 0 unless the bare LUN or ext4 failed.

pub mod age;
pub mod backups;
pub mod bare_fuse;
pub mod busy;
pub mod calls;
pub mod check;
mod cpu;
pub mod data_path;
pub mod fio;
pub mod ha;
pub mod hosts;
pub mod jobs;
pub mod large;
pub mod limits;
pub mod luns;
mod plan;
pub mod product;
pub mod raw;
pub mod replication;
pub mod report;
pub mod restores;
pub mod rows;
pub mod run;
pub mod site;
mod statistics;
pub mod takeover;
pub mod versions;
pub mod waits;
pub mod world;
