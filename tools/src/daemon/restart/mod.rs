//! The processes of `luna restart`. `luna_node::mount::restart` saves and restores the mount itself.
//!
//! At its first restart, a daemon becomes the [`supervisor`] by executing itself. So systemd, the guard, the `on_evict` runner and the devices of
//! attached images keep the process that they know, and a mount that is never restarted has no supervisor. All later daemons are its children.

mod channel;
pub mod check;
pub mod predecessor;
pub mod successor;
pub mod supervisor;
