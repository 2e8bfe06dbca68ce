//! Decides whether the scheduled snapshots of a VM are hidden, or lie beside its images.

use anyhow::Result;
use luna_client::daemon;
use luna_client::snapshots::create::Location;
use luna_client::snapshots::hidden;
use luna_client::snapshots::names::dir_of;
use luna_control::release::Upgrade;
use luna_inventory::kubernetes::{self, IMAGE_NAME};
use luna_inventory::vm_files::VmFiles;
use std::path::Path;

/// An earlier release would take the hidden snapshots for deleted, and forget the firmware state that belongs to them.
const FIRST_RELEASE_WITH_HIDDEN_SNAPSHOTS: &str = "0.8.0";

/// Proxmox VE and Kubernetes do not list snapshots as disks, and their drivers rename and delete those beside an image with it.
fn has_storage_driver(vm: &VmFiles) -> bool {
    if let Some(definition) = &vm.definition {
        return definition.extension().is_some_and(|extension| extension == "conf");
    }
    let is_of_proxmox = |directory: &Path| {
        directory.file_name().and_then(|name| name.to_str()?.parse::<u32>().ok()).is_some() && dir_of(directory).ends_with("images")
    };
    let is_of_kubernetes = |image: &Path| image.ends_with(IMAGE_NAME) && !matches!(kubernetes::Record::read(image), Ok(None));
    vm.disks().any(|disk| is_of_proxmox(dir_of(&disk.path)) || is_of_kubernetes(&disk.path))
}

/// `root` is the mount point.
pub(super) fn for_vm(root: &Path, vm: &VmFiles) -> Result<Location<'static>> {
    // In another directory, the header of a snapshot would no longer lead to its backing file.
    if has_storage_driver(vm) || vm.has_relative_references {
        return Ok(Location::Beside);
    }
    Ok(match Upgrade::of(&*daemon::status(root)?, FIRST_RELEASE_WITH_HIDDEN_SNAPSHOTS) {
        Upgrade::Complete => Location::Hidden,
        Upgrade::Unknown if vm.disks().any(|disk| hidden::directory_of(&disk.path).exists()) => Location::Hidden,
        Upgrade::Unknown | Upgrade::Incomplete => Location::Beside,
    })
}
