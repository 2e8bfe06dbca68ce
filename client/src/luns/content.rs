//! Says what is on a LUN, for the commands that overwrite one.

use crate::luns::find::uuid;
use anyhow::{Result, bail, ensure};
use luna_label::content::{Found, identify};
use luna_label::head::{Head, read_start};
use luna_label::probe;
use luna_lun::Disk;
use nix::fcntl::{FcntlArg, fcntl};
use std::{fs::File, os::unix::fs::FileTypeExt, path::Path};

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
    let is_locked = is_lun && File::open(path).is_ok_and(|file| has_lock(&file));
    ensure!(!is_locked, "{name} is locked by another program, such as QEMU; nothing was written. 'fuser -v' shows which one");
    Ok(())
}

/// rustix cannot do this test: it rejects the process ID -1, which the kernel reports for the open file description locks of QEMU.
fn has_lock(file: &File) -> bool {
    let mut whole_file = libc::flock { l_type: libc::F_WRLCK as _, l_whence: libc::SEEK_SET as _, l_start: 0, l_len: 0, l_pid: 0 };
    fcntl(file, FcntlArg::F_OFD_GETLK(&mut whole_file)).is_ok() && i32::from(whole_file.l_type) != libc::F_UNLCK
}
