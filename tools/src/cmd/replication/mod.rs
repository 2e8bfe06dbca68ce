//! `luna send`, `luna receive` and `luna restore`: asynchronous replication to a second site. [`luna_replication`] does the work.

pub mod exit;
pub mod receive;
pub mod restore;
pub mod send;
