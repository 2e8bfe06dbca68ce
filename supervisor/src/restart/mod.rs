//! The processes of `luna restart` and of the mount option `resume`. `luna_node::mount` saves and restores the mount itself.
//!
//! At its first restart, a daemon becomes the [`supervisor`] by executing itself. So systemd, the guard, the `on_evict` runner and the devices of
//! attached images keep the process that they know. With `resume`, that process becomes the supervisor right after the mount
//! ([`first_daemon`]). Any other mount has no supervisor. All later daemons are its children, and it executes the program of each
//! new release itself.

mod channel;
pub mod check;
mod child;
pub mod first_daemon;
pub mod predecessor;
mod relay;
mod replace;
mod replace_state;
mod rescue;
mod rescue_state;
mod succession;
pub mod successor;
pub mod supervisor;
