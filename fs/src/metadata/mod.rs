//! The metadata of a volume, as one operation sees it.
//!
//! - [`cache`] keeps verified blocks in memory, each under its lock.
//! - [`transaction`] collects the changes of one operation.
//! - The other modules use the transaction: allocator, inodes, extents, directories, extended attributes, orphans.
//!
//! Invariant: nothing here does I/O, waits, or reads a clock, because this code runs under the metadata mutex. If
//! something is missing, the function returns a [`Stop`](crate::Stop), and `volume::run` gets it.

pub mod acl;
pub mod alloc;
pub(crate) mod attribute_history;
pub mod budget;
pub mod cache;
pub(crate) mod change_time;
pub mod dir;
pub(crate) mod discards;
pub mod extent;
pub(crate) mod group_hints;
mod group_index;
pub mod inode;
pub(crate) mod list_state;
pub mod lock_names;
pub(crate) mod name_hints;
pub(crate) mod orphan;
pub(crate) mod protection;
pub mod quota;
pub(crate) mod reserve;
pub(crate) mod retained;
pub mod rule;
mod scarcity;
mod shared_node;
pub(crate) mod sweep_marker;
pub(crate) mod sweep_order;
pub mod transaction;
pub mod version;
pub mod xattr;
