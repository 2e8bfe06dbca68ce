//! The process of one host: connects the membership core, the lock manager, the file system, the other hosts and the LUN.
//!
//! [`mount()`] is the entry point. Each folder has one job, and imports only from those below it:
//!
//! | module | job |
//! |---|---|
//! | [`mod@mount`] | starts and stops all parts in the right order |
//! | [`commands`] | the control socket and its commands |
//! | `luns` | adds, replaces, removes and grows LUNs |
//! | `reports` | tells the other hosts about free space and the disk files in use, and the administrator what has happened |
//! | `state` | what the threads of a mount share |
//! | `disks` | files that the kernel serves past this process (`luna attach`) |
//! | `devices` | holds the device of each LUN, its reservation and the watchdog |
//! | [`takeover`] | performs the takeover of a failed host: fence, replay, release |
//! | [`fencing`] | the methods to fence a host |
//! | [`cluster`] | runs the membership core and the lock manager |
//! | [`links`] | messages to other hosts, over TCP or through the LUN |
//!
//! Invariant: this crate makes no decision that belongs to the membership core or the lock manager.
#![forbid(unsafe_code)]

pub mod cluster;
pub mod commands;
mod devices;
pub mod disks;
pub mod error;
pub mod fencing;
pub mod links;
mod luns;
pub mod mount;
pub mod options;
mod reports;
mod state;
pub mod takeover;

pub use devices::descriptors::Descriptors;
pub use error::NodeError;
pub use luna_fs::file::Mirror;
pub use luna_fs::fuse::{FuseMount, resend};
pub use mount::{MountedHost, mount};
pub use options::MountOptions;
pub use state::ending::Ending;
