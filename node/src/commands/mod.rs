//! The control socket of a mount, and its commands.
//!
//! [`control`] receives a command, [`status`] answers it or calls a file of this folder. `luna volume` is in `luns::changes`.

pub(crate) mod attach;
pub mod control;
mod defrag;
mod error;
pub(crate) mod freeze;
mod grow;
pub(crate) mod image_users;
mod label;
pub(crate) mod open_files;
mod processes;
pub mod status;
mod undelete;
pub(crate) mod writer_reports;
