//! The process of one host: connects the membership core, the lock manager, the file system, the other hosts and the LUN.
//!
//! [`mount()`] is the entry point.
//!
//! | modules | job |
//! |---|---|
//! | [`router`], [`host`] | pass the outputs of each core to the right place; `router` decides (no I/O), `host` executes |
//! | [`peers`], [`link`], [`conn`], [`wire`], [`mail`] | messages to other hosts, over TCP or through the LUN |
//! | [`network`], `listener`, `dial`, `admission` | the thread that runs all connections: accepts, opens and authenticates them |
//! | [`noise`], [`refusal`] | encrypt connections, count the refused ones |
//! | [`shell`] | LUN requests of the membership core |
//! | [`takeover`] | performs the takeover of a failed host: fence, replay, release |
//! | [`fence`], [`fence_target`], [`qmp`], `switch_off`, `attach` | fence failed hosts; hold the device, its reservation and the watchdog |
//! | [`control`], [`status`], `grow`, `departure` | commands on the control socket |
//! | `disks`, `attached_disk` | files that the kernel serves past this process (`luna attach`) |
//! | `space`, `activity` | tell the other hosts about free space, and about the disk files in use |
//! | `history` | tells the administrator what has happened (`luna events`) |
//!
//! Invariant: this crate makes no decision that belongs to the membership core or the lock manager.
#![forbid(unsafe_code)]

mod activity;
mod admission;
mod attach;
mod attached_disk;
mod chosen_lun;
pub mod conn;
pub mod control;
mod departure;
mod dial;
mod disks;
pub mod error;
pub mod fence;
pub mod fence_target;
mod first_map;
mod grow;
mod history;
mod hold_time;
pub mod host;
mod label;
pub mod link;
mod listener;
mod luns;
pub mod mail;
mod map;
pub mod mount;
mod mover;
pub mod network;
pub mod noise;
pub mod options;
pub mod paste;
pub mod peers;
mod polling;
pub mod qmp;
pub mod refusal;
pub mod router;
pub mod shell;
mod site;
mod space;
pub mod status;
mod switch_off;
pub mod takeover;
mod volume;
pub mod wire;

pub use error::NodeError;
pub use mount::{MountedHost, mount};
pub use options::MountOptions;
