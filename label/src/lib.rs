//! Finds a volume on its LUNs, and reads and writes what describes it: labels, maps and superblocks.
//!
//! A mounting host and the programs that make, check and repair a volume (`luna-fsck`) both begin here.
//!
//! | module | job |
//! |---|---|
//! | [`content`] | says what is on a LUN |
//! | [`probe`] | recognizes other formats by their signatures |
//! | [`head`] | says whether another program has erased or claimed the start of a volume's LUN |
//! | [`traces`] | finds and erases the group headers of a volume whose superblock is lost |
//! | [`map_backup`] | reads and writes the backups of the map |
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
pub mod head;
pub mod heartbeats;
pub mod identity;
pub mod luns;
pub mod map_backup;
pub mod probe;
mod signature;
pub mod superblock;
pub mod traces;
