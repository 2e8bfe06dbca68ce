//! The guests of Proxmox VE and libvirt whose disks are in a directory: saves their configurations there, and freezes their file systems.
//!
//! Invariant: a saved configuration is only reported on. What is copied and frozen follows from the platform's own files, because others
//! than root may be able to write to the directory of a VM.
#![forbid(unsafe_code)]

mod agent;
mod configurations;
mod freezing;
mod guest;
mod host;
mod libvirt;
mod platforms;
mod proxmox;
pub mod watchdog;

pub use freezing::Frozen;
pub use host::Host;
use std::path::{Path, PathBuf};

/// Saves the configuration of each guest of this host into those of the canonical `directories` that have its disks.
pub fn save_configurations(directories: &[PathBuf]) -> Vec<anyhow::Error> {
    Host::default().save_configurations(directories)
}

/// A sentence for each disk that a configuration saved in `directory` needs, but that is not in it.
pub fn disks_elsewhere(directory: &Path) -> Vec<String> {
    Host::default().disks_elsewhere(directory)
}

/// Freezes the guests that run from the canonical `directory`. Fails, and leaves none frozen, if one of its writers cannot be frozen.
pub fn freeze(directory: &Path) -> anyhow::Result<Frozen> {
    Host::default().freeze(directory)
}

/// Thaws the guests whose watchdogs were killed together with their jobs. It reads only one small directory if there are none, so a
/// service can call it on each round.
pub fn thaw_abandoned() -> Vec<anyhow::Error> {
    Host::default().thaw_abandoned()
}
