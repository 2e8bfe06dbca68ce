//! Gives a restored volume the policies of the volume that it replaces.
//!
//! Invariant: whoever can write to the share cannot make root run a command, or send data anywhere but to that share. So replication,
//! backups to other repositories and the command after a backup are only named.

use super::policy::Policies;
use anyhow::{Context, Result};
use luna_backup::catalog::Catalog;
use luna_backup::mounted::Mounted;
use luna_client::snapshots::attribute::volume_of;
use luna_client::{paste, progress};
use luna_inventory::jobs::JobStore;
use std::path::{Component, Path};

/// Does nothing if the volume has policies, or is the one that the backups come from.
pub fn adopt_policies(store: &JobStore, catalog: &Catalog, lost_volume: &str) -> Result<()> {
    let volume = volume_of(&store.root)?;
    let _lock = store.lock_policies()?;
    if volume == lost_volume || !Policies::read(store)?.policies.is_empty() {
        return Ok(());
    }
    if Mounted::mount_of(lost_volume).context("cannot tell whether the original volume still exists")?.is_some() {
        progress::notice("the original volume still exists, so this copy does not get its policies");
        return Ok(());
    }
    let inventory =
        catalog.inventory(lost_volume).filter(|found| !found.policies.is_null()).context("the repository does not have them")?;
    let mut all: Policies = serde_json::from_value(inventory.policies.clone())?;
    all.require_known_format(&catalog.repository.path)?;
    // A policy whose VMs have failed to come back stays, and the report then names its missing directory.
    all.policies.retain(|policy| {
        let directory = store.absolute(&policy.directory);
        Path::new(&policy.directory).components().all(|part| matches!(part, Component::Normal(_)))
            && !directory.ancestors().any(Path::is_symlink)
    });
    for policy in &mut all.policies {
        policy.volume.clone_from(&volume);
        let command = format!("luna protect {}", paste::path(&store.absolute(&policy.directory)));
        if let Some(replication) = policy.replication.take() {
            progress::warn(format!(
                "replication to {} is off; to set it up again, use '{command} --replicate'",
                replication.targets.join(", ")
            ));
        }
        if let Some(other) = policy.backup.take_if(|backup| backup.repository != inventory.repository) {
            progress::warn(format!("backups to {} are off; to set them up again, use '{command} --backup'", other.repository));
        }
        if let Some(backup) = &mut policy.backup {
            backup.repository = catalog.repository.target();
            if backup.after_command.take().is_some() {
                progress::warn(format!("the command after each backup is off; to set it again, use '{command} --after-backup'"));
            }
        }
    }
    all.policies.retain(|policy| policy.snapshots.is_some() || policy.backup.is_some());
    // The restored images are new files. An excluded guest had no backup that could bring its number along.
    all.excluded_guests.retain(|_, guest| guest.uuid.is_some());
    for guest in all.excluded_guests.values_mut() {
        guest.owner = None;
        guest.images.clear();
    }
    if !all.policies.is_empty() {
        all.write(store)?;
        progress::notice(format!("the policies are restored too; check them with 'luna protect {}'", paste::path(&store.root)));
    }
    Ok(())
}
