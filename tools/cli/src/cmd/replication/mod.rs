//! `luna send`, `luna receive` and `luna replica`: asynchronous replication to a second site. [`luna_replication`] does the work.

mod checks;
pub mod exit;
mod points;
pub mod receive;
pub mod replica;
pub mod send;
