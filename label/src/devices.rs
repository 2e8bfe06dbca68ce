//! Applies [`crate::identity`] to devices whose content is not known yet, and looks for other devices with the same LUN.

use crate::heartbeats::is_live;
use crate::identity::{self, Origin};
use crate::luns::{label, open};
use crate::superblock::newest_superblock;
use luna_format::identity::VolumeLun;
use luna_lun::{Disk, LunError, LunSpec, device};
use luna_sys::threads::finish_all_within;
use std::path::PathBuf;
use std::time::Duration;

/// Time limit for examining all devices. A device without a working path never replies.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

/// Another device of this host with the same LUN of the same volume: a copy, or the original.
#[derive(Clone, Debug)]
pub struct Twin {
    /// The device.
    pub path: PathBuf,
    /// It is recorded as the original.
    pub is_recorded: bool,
    /// Members write their heartbeats to it.
    pub is_live: bool,
}

/// Which LUN of which volume is on a disk, if any.
pub fn volume_lun(disk: &dyn Disk) -> Option<VolumeLun> {
    match label(disk).ok()? {
        Some(label) => Some(VolumeLun { volume: label.volume, lun_id: label.id()? }),
        None => newest_superblock(disk).ok().map(|(volume, _, sb)| VolumeLun { volume, lun_id: sb.lun_id }),
    }
}

/// Judges the LUN at this address. It is not opened unless its device has an identifier.
pub fn origin(spec: &LunSpec) -> Origin {
    let found = identity::of_device(spec);
    if found.is_empty() {
        return Origin::Unknown;
    }
    let Ok(disk) = open(spec) else { return Origin::Unknown };
    volume_lun(&*disk).map_or(Origin::Unknown, |lun| identity::origin(&*disk, lun, &found))
}

/// Records the device at `spec`, which is open as `disk`, as the original of the LUN on it.
pub fn record_original(disk: &dyn Disk, spec: &LunSpec) -> Result<(), LunError> {
    let found = identity::of_device(spec);
    match volume_lun(disk) {
        // Without identifiers there is nothing to write, unless those of another device have to be forgotten.
        Some(lun) if identity::recorded(disk, lun) != found => identity::record(disk, lun, &found),
        _ => Ok(()),
    }
}

/// The devices of this host that hold `lun` and share none of the identifiers `own`. Devices without identifiers are left out, because they
/// could be another view of the same storage.
pub fn twins(lun: VolumeLun, own: &[String]) -> Vec<Twin> {
    if own.is_empty() {
        return Vec::new();
    }
    let mut reads = Vec::new();
    for path in device::all().unwrap_or_default() {
        let found = luna_lun::identity::identifiers(&path);
        if !found.is_empty() && !found.iter().any(|identifier| own.contains(identifier)) {
            reads.push(move || examine(path, lun, &found));
        }
    }
    finish_all_within("luna-label", SEARCH_TIMEOUT, reads).into_iter().filter_map(Option::flatten).collect()
}

fn examine(path: PathBuf, lun: VolumeLun, found: &[String]) -> Option<Twin> {
    let disk = open(&LunSpec::Path(path.clone())).ok().filter(|disk| volume_lun(&**disk) == Some(lun))?;
    let (_, _, sb) = newest_superblock(&*disk).ok()?;
    let is_recorded = identity::recorded(&*disk, lun).iter().any(|identifier| found.contains(identifier));
    Some(Twin { path, is_recorded, is_live: is_live(&*disk, lun.volume, &sb).ok()? })
}
