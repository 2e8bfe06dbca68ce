//! The control socket of a mount, and its commands.
//!
//! [`control`] receives a command, and `dispatch` passes it to a file of this folder. `luna volume` is in `luns::changes`.

mod administration;
pub(crate) mod attach;
pub mod control;
mod defrag;
pub(crate) mod dismissal;
pub(crate) mod dispatch;
mod error;
pub(crate) mod freeze;
mod grow;
pub(crate) mod image_users;
mod label;
pub(crate) mod open_files;
mod processes;
mod status;
mod undelete;
pub(crate) mod writer_reports;
