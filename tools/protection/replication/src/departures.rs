//! Changes the list of departed disks outside of a round.

use super::catalog::read_state;
use super::images::Selection;
use super::register::whole_mount;
use super::store::Store;
use crate::rules::primary::SetState;
use anyhow::Result;
use luna_inventory::jobs::Disk;
use std::path::Path;

/// Ends the reports about departed disks, and lets their last recovery points expire. This has an effect only at the primary site; the
/// other one learns of it with the next round. `unnoticed` are the disks that have left since the last one.
pub fn acknowledge_departures(replica_directory: &Path, unnoticed: &[Disk]) -> Result<()> {
    if !replica_directory.try_exists()? {
        return Ok(());
    }
    let store = Store::open(replica_directory)?;
    let lock = store.lock_state()?;
    let Some(mut state) = read_state(&store, &[])?.filter(|state| !state.departed.is_empty() || !unnoticed.is_empty()) else {
        return Ok(());
    };
    state.departed.clear();
    state.disks.retain(|member| unnoticed.iter().all(|disk| disk.path != member.path));
    lock.write_state(&state)
}

/// Notes the departure if all disks are gone. Without any file, there is no round that could.
pub(crate) fn note_if_all_are_gone(replica_directory: &Path) -> Result<()> {
    let store = Store::open(replica_directory)?;
    let root = whole_mount(&store)?;
    let are_gone = |state: &SetState| {
        state.disks.iter().any(|disk| !state.departed.contains(&disk.path))
            && state.disks.iter().all(|disk| root.join(&disk.path).try_exists().is_ok_and(|exists| !exists))
    };
    // The lock would leave its file in a directory that was named by mistake.
    if read_state(&store, &[])?.filter(are_gone).is_none() {
        return Ok(());
    }
    let lock = store.lock_state()?;
    let Some(mut state) = read_state(&store, &[])?.filter(are_gone) else { return Ok(()) };
    Selection::default().note_departures(&mut state);
    lock.write_state(&state)
}
