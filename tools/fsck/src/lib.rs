//! Creates, checks and repairs volumes while no host has them mounted.
//!
//! This crate reads and writes the LUN directly, without locks and caches. It does not use the code of the file system (`luna-fs`), because
//! a check must not repeat its errors; both depend only on `luna-format`. It finds the volume and its superblock with `luna-label`.
//!
//! The caller (`tools`) ensures that no host has the volume mounted, except for [`check`], which only reads.
#![forbid(unsafe_code)]

pub mod check;
#[cfg(any(test, feature = "damage-injection"))]
pub mod corrupt;
pub mod format0;
pub mod mkfs;
pub mod partitions;
mod raw_blocks;
pub mod repair;
pub mod rescue;
pub mod resignature;
#[cfg(test)]
mod testkit;
