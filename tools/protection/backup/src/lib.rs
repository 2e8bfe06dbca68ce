//! Backups of VMs in a *repository* on any file system, the engine of `luna backup`. `docs/reference/protection.md` describes the layout.
//!
//! Each VM has a [`set::BackupSet`] there. A backup is one export for each of the VM's files, and a [`manifest::Manifest`].
//!
//! Invariants:
//! - A manifest is written after its exports are durable, and deleted before them. So every backup that is listed was once whole.
//! - A restore needs nothing but the repository and `qemu-img`.
#![forbid(unsafe_code)]

pub mod catalog;
pub mod chain_length;
mod exporting;
mod history;
pub mod holds;
mod identity;
pub mod inventory;
pub mod long_term;
pub mod manifest;
pub mod mounted;
mod owners;
mod pending_marks;
pub mod prune;
mod qemu_img;
pub mod repository;
pub mod restore;
mod retention;
pub mod run;
mod script_chains;
pub mod scrub;
pub mod selector;
pub mod set;
pub mod settings;
mod share_files;
mod snapshots;
pub mod sources;
mod templates;
pub mod verify;
pub mod view;
