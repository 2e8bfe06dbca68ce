//! Says what is on a LUN, for the commands that overwrite one.

use crate::find::uuid;
use anyhow::{Result, bail};
use luna_label::content::{Found, identify};
use luna_label::head::{Head, read_start};
use luna_label::probe;
use luna_lun::Disk;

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

/// Fails if the LUN is a file that this host uses through a loop device.
pub fn require_no_loop(name: &str) -> Result<()> {
    match luna_lun::device::busy_loop(std::path::Path::new(name)) {
        Some(device) => bail!("{name} is in use through {}; unmount that first", device.display()),
        None => Ok(()),
    }
}
