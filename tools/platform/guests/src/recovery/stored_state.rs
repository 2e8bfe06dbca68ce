//! The current definition and firmware state of a guest, as the volume has them.

use super::copy::suffix_of;
use crate::host::{modified, read_file};
use crate::store::directory::{DEFINITION_SUFFIX, is_only_for_root};
use crate::store::versions::History;
use anyhow::{Context, Result};
use luna_client::escape::escaped;
use luna_client::snapshots::names::dir_of;
use luna_inventory::jobs::JobStore;
use luna_inventory::vms::Description;
use luna_inventory::vms::description::FIREWALL_SUFFIX;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

/// The content for each suffix.
pub(super) type State = BTreeMap<String, Vec<u8>>;

/// Earlier releases have saved only the copies beside the disks. Such a copy counts if it is newer, and only root can have put it there.
pub(super) fn stored_state(store: &JobStore, history: &History, guest: &Description) -> Result<State> {
    let firmware = guest.copies.iter().filter_map(|copy| Some((suffix_of(copy, &guest.definition)?, copy)));
    let mut state = State::new();
    for (suffix, copy) in firmware.chain([(DEFINITION_SUFFIX, &guest.definition)]) {
        let path = store.root.join(copy);
        let stored = history.current(suffix)?;
        let stored_time = stored.as_ref().map(|(_, time_ms)| SystemTime::UNIX_EPOCH + Duration::from_millis(time_ms.unsigned_abs()));
        let counts = modified(&path) > stored_time && is_only_for_root(&path) && is_only_for_root(dir_of(&path));
        let content = if counts { read_file(&path)? } else { None }.or(stored.map(|(content, _)| content));
        let distrust = || format!("{} is missing, or others than root can replace it; check it, and install it yourself", escaped(&path));
        state.insert(suffix.to_owned(), content.with_context(distrust)?);
    }
    let is_trusted = |path: &PathBuf| is_only_for_root(path) && is_only_for_root(dir_of(path));
    if let Some(path) = guest.firewall().map(|copy| store.root.join(copy)).filter(is_trusted) {
        state.extend(read_file(&path)?.map(|rules| (FIREWALL_SUFFIX.to_owned(), rules)));
    }
    Ok(state)
}
