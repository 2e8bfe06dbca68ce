//! Gives each image the name and the namespace of the claim that its PersistentVolume is bound to now.
//!
//! CDI, volume populators and backup tools fill a volume under a temporary claim, and then bind it to the real one. No CSI call says so.
//!
//! Invariant: an image changes only by a binding that was read under its lock, so a slow controller never undoes the work of another.

use crate::api::{self, Binding};
use crate::config::Config;
use crate::id::ImageId;
use crate::lock::NameLock;
use crate::placement;
use crate::store::Store;
use anyhow::{Context, Result};
use luna_client::failure::one_line;
use luna_inventory::kubernetes::{IMAGE_NAME, PROVISIONED_PREFIX, Record};
use std::collections::BTreeMap;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(20);
/// A restore can bring back an earlier record, so all images are examined again after this many rounds.
const MAX_ROUNDS_WITHOUT_CHECK: u32 = 30;

/// Runs as long as the controller does.
pub(crate) fn follow(config: &Config) -> ! {
    loop {
        let mut settled = BTreeMap::new();
        for _ in 0..MAX_ROUNDS_WITHOUT_CHECK {
            match api::bindings(&config.driver_name) {
                Ok(bindings) => settled = settle_all(config, bindings, &settled),
                Err(error) => tracing::warn!("cannot list the PersistentVolumes: {}", one_line(&error)),
            }
            std::thread::sleep(INTERVAL);
        }
    }
}

/// Returns the claims of the images that need no more work. Those of the last round are not looked at, so most rounds do no I/O.
fn settle_all(config: &Config, mut bindings: Vec<Binding>, before: &BTreeMap<ImageId, String>) -> BTreeMap<ImageId, String> {
    bindings.sort_by(|one, other| one.image.cmp(&other.image));
    let mut settled = BTreeMap::new();
    for binding in bindings.chunk_by(|one, other| one.image == other.image).filter_map(owner_among) {
        let id = &binding.image;
        let claim = binding.claim.to_string();
        let result =
            if before.get(id) == Some(&claim) { Ok(()) } else { Store::with(config, id.label(), |store| settle(config, store, binding)) };
        match result {
            Ok(()) => _ = settled.insert(id.clone(), claim),
            Err(error) => tracing::warn!("{id} cannot follow its claim {claim} yet: {}", one_line(&error)),
        }
    }
    settled
}

/// An administrator can share an image with other namespaces through further PersistentVolumes. It stays with the one of its own name.
fn owner_among(bindings: &[Binding]) -> Option<&Binding> {
    let is_only_static = |binding: &Binding| bindings.len() == 1 && !binding.image.name().starts_with(PROVISIONED_PREFIX);
    bindings.iter().find(|binding| is_only_static(binding) || binding.volume_name == binding.image.name())
}

fn settle(config: &Config, store: &Store, listed: &Binding) -> Result<()> {
    let id = &listed.image;
    let claim = Some(listed.claim.to_string());
    let expected = store.dir.join(&listed.claim.namespace).join(id.name()).join(IMAGE_NAME);
    if matches!(Record::read(&expected), Ok(Some(record)) if record.claim == claim) {
        return Ok(());
    }
    let lock = NameLock::take(store, id.name())?;
    let current = api::binding(&config.driver_name, &listed.volume_name)?;
    let binding = current.filter(|current| current == listed).context("its PersistentVolume has just changed")?;
    let image = store.image(id)?;
    let record = Record::read(&image)?.unwrap_or(Record { has_file_system: binding.has_file_system, ..Record::default() });
    // With its real name, a clone gets copies, which belong under its new path. It gets that name even if it cannot move.
    let moved = placement::move_to(store, &lock, id, &binding.claim.namespace);
    if record.claim != claim {
        Record { claim, ..record }.write(&store.image(id)?).context("cannot record the claim")?;
        store.sync()?;
    }
    moved
}
