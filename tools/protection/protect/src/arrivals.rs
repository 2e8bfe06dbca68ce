//! Remembers the VMs that have moved to a volume from one on which a policy protected them.
//!
//! A policy belongs to its volume, so it does not follow a VM. The service of the old volume leaves a note on the new one, which then reports
//! the VM until it has a policy or an exclusion, even after the old volume has been retired.

use super::policy::{Policies, Scope};
use anyhow::{Context, Result};
use luna_client::escape::escaped;
use luna_client::lun_check::require_lun;
use luna_client::mounts::{self, Mount};
use luna_client::paste;
use luna_guests::{DepartedGuest, Host};
use luna_inventory::jobs::JobStore;
use luna_inventory::vm_files::FileId;
use luna_inventory::vms::Catalog;
use serde::{Deserialize, Serialize};
use std::path::Path;

const FILE: &str = "arrivals.json";

/// One image that has arrived.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Arrival {
    /// Its path, relative to the root of the volume.
    pub image: String,
    id: FileId,
    /// The name of its guest.
    pub guest: String,
    /// The mount point of the volume that the guest has left.
    origin: String,
}

impl Arrival {
    fn is_present(&self, store: &JobStore) -> bool {
        FileId::of(&store.absolute(&self.image)).is_ok_and(|id| id == self.id)
    }

    /// Why its VM is not protected, and what to do.
    pub(crate) fn sentence(&self, store: &JobStore) -> String {
        let Self { guest, origin, .. } = self;
        let image = paste::path(&store.absolute(&self.image));
        format!(
            "{guest} was protected on {origin}, and has moved here without its policy; set one for {}, or run: luna protect {image} --exclude",
            paste::path(&store.root)
        )
    }
}

fn read(store: &JobStore) -> Result<Vec<Arrival>> {
    Ok(store.read(FILE)?.unwrap_or_default())
}

/// The images in and below a directory that have neither copies nor an exclusion yet.
pub(crate) fn unprotected(store: &JobStore, policies: &Policies, catalog: &Catalog, directory: &Path) -> Result<Vec<Arrival>> {
    let is_settled = |path: &Path| {
        let path = store.relative(path);
        matches!(policies.scope(&path), Scope::Excluded) || !policies.job_kinds(&path).is_empty()
    };
    let mut arrivals = read(store)?;
    arrivals.retain(|arrival| {
        let image = store.absolute(&arrival.image);
        image.starts_with(directory)
            && !is_settled(&image)
            && !catalog.owner_of(&image).is_some_and(is_settled)
            && arrival.is_present(store)
    });
    Ok(arrivals)
}

/// Proxmox VE deletes the saved description together with the last disk, but the directory of a guest is named after its ID.
fn was_protected(store: &JobStore, guest: &DepartedGuest) -> Result<bool> {
    let policies = Policies::read(store)?;
    if let Some(description) = Catalog::stored(store)?.iter().find(|description| description.owner == Some(guest.number)) {
        return Ok(!policies.job_kinds(&description.source.to_string_lossy()).is_empty());
    }
    let is_own = |source: &str| guest.names.first().is_some_and(|name| Path::new(source).ends_with(name));
    Ok(store.records()?.iter().any(|record| is_own(&record.job.source) && policies.owner_of(&record.job).is_some()))
}

fn add(destination: &Mount, origin: &Path, guest: &DepartedGuest, image: &Path) -> Result<()> {
    let _lun = require_lun(destination, None)?;
    let (store, image) = JobStore::holding(image)?;
    if store.root != destination.dir || !image.is_file() {
        return Ok(());
    }
    let guest = guest.names.first().cloned().unwrap_or_default();
    let arrival = Arrival { id: FileId::of(&image)?, image: store.relative(&image), guest, origin: origin.to_string_lossy().into_owned() };
    let is_same = |known: &Arrival| known.id == arrival.id && known.image == arrival.image;
    if read(&store)?.iter().any(is_same) {
        return Ok(());
    }
    let _lock = store.lock_policies()?;
    let mut arrivals = read(&store)?;
    arrivals.retain(|known| !is_same(known) && store.absolute(&known.image).try_exists().unwrap_or(true));
    arrivals.push(arrival);
    store.write(FILE, &arrivals)
}

/// Tells the other volumes of this host which protected guests have moved to them from this one. It blocks while one of them does.
pub(crate) fn announce(store: &JobStore) -> Result<()> {
    let mut others = mounts::all_members()?;
    others.retain(|mount| mount.is_whole() && !mount.is_read_only && mount.dir != store.root);
    if others.is_empty() {
        return Ok(());
    }
    for guest in Host::default().departed_guests(store)? {
        for image in &guest.images {
            if let Some(mount) = others.iter().rfind(|mount| image.starts_with(&mount.dir))
                && was_protected(store, &guest)?
            {
                add(mount, &store.root, &guest, image).with_context(|| format!("cannot record the move of a VM to {}", escaped(image)))?;
            }
        }
    }
    Ok(())
}
