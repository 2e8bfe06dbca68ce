//! Files that the kernel serves past this process (`luna attach`).
//!
//! `attached_disk` maps one file into a device, `table` has all of them. The commands are in `commands::attach`.

pub(crate) mod attached_disk;
pub(crate) mod table;
