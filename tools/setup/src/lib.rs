//! What a host needs in order to run VMs from a volume, and how to provide it. `luna doctor` reports the gaps, and `luna setup` closes them.
//!
//! Invariants:
//! - Nothing is remembered. Each gap is found from the host's files and from what is in effect, so a second run changes nothing, and a run
//!   that was killed between an edit and its reload continues there.
//! - No remedy formats, unmounts, or replaces a value that somebody has set. The exception is `node.startup = manual` of
//!   open-iscsi, which cannot be told from its default.
#![forbid(unsafe_code)]

mod action;
mod firewall;
pub mod fstab;
mod gap;
mod host;
mod libvirt;
mod login;
mod mounting;
mod plan;
pub mod proxmox;
mod qemu_conf;
mod selinux;
mod storage;
mod systemd;

pub use action::Action;
pub use gap::{Gap, Goal, Mounted, Remedy};
pub use host::Host;
pub use libvirt::MIGRATION_PORTS;
pub use mounting::{different_mount_point, restart_can_add};
pub use plan::{Plan, drift, lacking_logins};
pub use selinux::denied_images;
pub use storage::{label_link, missing_map, unmapped};
pub use systemd::{Mounting, unit_instance};
