//! Says what is on a LUN, for the commands that overwrite one.

use crate::file_locks::has_lock;
use crate::luns::find::uuid;
use anyhow::{Result, bail, ensure};
use luna_label::content::{Found, identify};
use luna_label::head::{Head, read_start};
use luna_label::probe;
use luna_lun::Disk;
use std::fs::{File, Metadata, Permissions};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;

/// `S_IRWXO`.
const OTHERS: u32 = 0o007;

/// Describes the data on the LUN. `None` if nothing is recognized.
pub fn existing_content(disk: &dyn Disk) -> Result<Option<String>> {
    let found = identify(disk)?;
    if let Found::Luna(volume) = found {
        let volume: String = match volume {
            None => "a damaged Luna volume".into(),
            Some((id, label)) if label.is_empty() => format!("the Luna volume {}", uuid(&id)),
            Some((id, label)) => format!("the Luna volume '{label}' ({})", uuid(&id)),
        };
        return Ok(Some(match Head::read(disk) {
            Ok(Head::Claimed { what, .. }) => format!("{what}, written over {volume}"),
            Ok(Head::Wiped) => format!("{volume}, whose signature was erased"),
            _ => volume,
        }));
    }
    let head = read_start(disk)?;
    let other = if let Found::Other(what) = found { Some(what) } else { None };
    Ok(probe::probe(&head).or(other).map(str::to_owned))
}

/// Fails if this host uses the LUN through a loop device, or if a program such as QEMU has locked it.
pub fn require_unused_here(name: &str) -> Result<()> {
    let path = Path::new(name);
    if let Some(device) = luna_lun::device::busy_loop(path) {
        bail!("{name} is in use through {}; unmount that first", device.display());
    }
    let is_lun = path.metadata().is_ok_and(|meta| meta.is_file() || meta.file_type().is_block_device());
    let is_locked = is_lun && File::open(path).and_then(|file| has_lock(&file)).unwrap_or(false);
    ensure!(!is_locked, "{name} is locked by another program, such as QEMU; nothing was written. 'fuser -v' shows which one");
    Ok(())
}

/// Closes a LUN that is a regular file to all but its owner and its group. Whoever can read it can read every file of the volume.
pub fn keep_private(lun: &Path) {
    let Some(mode) = lun.metadata().ok().filter(Metadata::is_file).map(|metadata| metadata.permissions().mode()) else { return };
    if mode & OTHERS != 0
        && let Err(error) = std::fs::set_permissions(lun, Permissions::from_mode(mode & !OTHERS))
    {
        let lun = crate::paste::path(lun);
        crate::progress::warn(format!("every user can access the LUN, and its mode cannot be changed: {error}; run: chmod o= {lun}"));
    }
}
