//! The guests of Proxmox VE and libvirt: saves their definitions on a volume, recovers them, and freezes their file systems.
//!
//! | subject | modules |
//! |---|---|
//! | the platforms on this host | `host`, `platforms`, `libvirt`, `pools`, `proxmox`, [`storage_config`] |
//! | what a definition says | `guest`, `elements`, `traits`, `firmware`, `requirements`, `configurations` |
//! | its description for the inventory | `drafts`, `placement`, `sharing`, `naming`, `saving` |
//! | which guest a copy belongs to | [`owners`], `identities` |
//! | the history of definitions and firmware state | `store` |
//! | snapshots, clones, deletions and recoveries | [`recovery`] |
//! | the domains that HA starts | [`domains`] |
//! | consistent snapshots | `freezing`, `agent`, [`watchdog`] |
//!
//! Invariant: only a recovery or a failover acts on a saved definition. What is described, copied from the host and frozen follows from the platform's own
//! files, because others than root may be able to write to the directory of a VM.
#![forbid(unsafe_code)]

mod agent;
mod configurations;
pub mod domains;
mod drafts;
mod elements;
mod firmware;
mod freezing;
mod guest;
mod host;
mod identities;
mod libvirt;
mod naming;
pub mod owners;
mod placement;
mod platforms;
mod pools;
mod proxmox;
pub mod recovery;
mod requirements;
mod saving;
mod sharing;
pub mod storage_config;
mod store;
mod traits;
pub mod watchdog;

pub use drafts::Request;
pub use freezing::Frozen;
pub use host::{Host, LOCAL_URI, virsh_of_user};
pub use identities::{DepartedGuest, Superseded};
use luna_inventory::defect::Defect;
use luna_inventory::vm_files::{Role, VmFiles};
pub use placement::Interest;
use std::path::{Path, PathBuf};
pub use store::hosts::Hosts;
pub use store::versions::firmware_notes;
pub use traits::PoolVolume;

/// A defect for each disk that a configuration saved in `directory` needs, but that is not in it.
pub fn disks_elsewhere(directory: &Path) -> Vec<Defect> {
    Host::default().disks_elsewhere(directory)
}

/// Like [`disks_elsewhere`], for a VM. A definition that Luna has described is judged by that description instead.
pub fn undescribed_disks(vm: &VmFiles) -> Vec<Defect> {
    let files = vm.files.iter().filter(|file| vm.definition.is_none() && file.role == Role::Other);
    Host::default().disks_missing_beside(&files.map(|file| file.path.clone()).collect::<Vec<_>>())
}

/// Fails if these images, which the user has named one by one, lack an overlay that has superseded one of them. Their paths are canonical.
pub fn require_newest_layers(images: &[PathBuf]) -> anyhow::Result<()> {
    Host::default().require_newest_layers(images, |overlay| images.iter().any(|image| image == overlay))
}

/// Freezes the guests that run from the disks of the VM `source`. Fails, and leaves none frozen, if one of its writers cannot be frozen.
pub fn freeze(source: &Path) -> anyhow::Result<Frozen> {
    Host::default().freeze(source)
}

/// Thaws the guests whose watchdogs were killed together with their jobs. It reads only one small directory if there are none, so a
/// service can call it on each round.
pub fn thaw_abandoned() -> Vec<anyhow::Error> {
    Host::default().thaw_abandoned()
}
