//! What this host keeps of each open file: its handles, caches and I/O lock, and what has happened to it.

pub(super) mod handle;
pub(crate) mod io_lock;
pub(crate) mod losses;
pub(super) mod mapping;
pub(super) mod mtime;
pub(crate) mod open_inode;
pub(crate) mod privileges;
pub(crate) mod saved;
pub(super) mod turns;
pub(super) mod writer_epoch;
pub(crate) mod written_by;
