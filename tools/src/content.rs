//! Says what is on a LUN, for the commands that overwrite one.

use crate::{find::uuid, probe};
use anyhow::{Result, bail};
use luna_label::content::{Found, identify};
use luna_lun::Disk;

/// Describes the data on the LUN. `None` if nothing is recognized.
pub fn existing_content(disk: &dyn Disk) -> Result<Option<String>> {
    let found = identify(disk)?;
    if let Found::Luna(volume) = found {
        return Ok(Some(match volume {
            None => "a damaged Luna volume".into(),
            Some((id, label)) if label.is_empty() => format!("the Luna volume {}", uuid(&id)),
            Some((id, label)) => format!("the Luna volume '{label}' ({})", uuid(&id)),
        }));
    }
    let len = disk.geometry().size_bytes.min(probe::HEAD_BYTES as u64) as usize / 4096 * 4096;
    let mut head = vec![0; len];
    for (n, chunk) in head.chunks_mut(64 << 10).enumerate() {
        disk.read_at(chunk, (n as u64) * (64 << 10))?;
    }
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
