//! Creates, compares and reads snapshots and clones.
//!
//! The daemon does the work (`fs/src/mount/snapshots`). The commands talk to it through extended attributes
//! ([`luna_format::attribute`]), so the kernel checks the rights of the caller: to read the source, and to write the target.

pub mod attribute;
pub mod changes;
pub mod chunks;
pub mod content_filter;
pub mod create;
pub mod hidden;
pub mod names;
pub mod new_file;
pub mod quiesce;
pub mod rollback;
pub mod source;
pub mod users;
