//! Finds a volume on its LUNs, and reads and writes what describes it: labels, maps and superblocks.
//!
//! A mounting host and the programs that make, check and repair a volume (`luna-fsck`) both begin here.
//!
//! | module | job |
//! |---|---|
//! | [`content`] | says what is on a LUN |
//! | [`luns`] | finds all LUNs of a volume; reads and writes their labels and the map |
//! | [`identity`], [`devices`] | tell the original of a LUN from a copy |
//! | [`heartbeats`] | watches whether members write to a LUN |
//! | [`superblock`] | reads the newest superblock, and the mark of a repair in it |
//! | [`copies`] | writes the superblock |
//! | [`groups`] | writes empty allocation groups, for a volume that is made or grows |
//! | [`format0`] | recognizes a volume of format 0 |
//!
//! This crate reads and writes the LUN directly, without locks, journals and caches. The caller ensures that no other host writes the same
//! blocks.
#![forbid(unsafe_code)]

pub mod content;
pub mod copies;
pub mod devices;
pub mod format0;
pub mod groups;
pub mod heartbeats;
pub mod identity;
pub mod luns;
mod signature;
pub mod superblock;
