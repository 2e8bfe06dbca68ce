//! Finds out whether a LUN is read-only, without writing to it.

use crate::error::NodeError;
use luna_lun::{LunError, LunSpec, OpenOptions, Reminder};
use std::fs::File;
use std::io::ErrorKind;

/// Fails with [`NodeError::ReadOnly`] if this host can read the LUN, but cannot write to it, and also if its server cannot be reached.
/// Other problems are left to the mount, which explains them better. `report` is told if this takes long.
pub fn require_writable(lun: &LunSpec, report: fn(&str)) -> Result<(), NodeError> {
    let name = lun.to_string();
    let _reminder = Reminder::new(move || report(&format!("waiting for {name}: no reply; check its paths")));
    let read_only = || Err(NodeError::ReadOnly { lun: lun.to_string() });
    // A file on a read-only file system, an immutable file and a write-protected SCSI disk cannot even be opened for writing.
    if let LunSpec::Path(path) = lun
        && let Err(error) = File::options().read(true).write(true).open(path)
    {
        let is_denied = matches!(error.kind(), ErrorKind::ReadOnlyFilesystem | ErrorKind::PermissionDenied);
        return if is_denied && File::open(path).is_ok() { read_only() } else { Ok(()) };
    }
    match luna_lun::open(lun, &OpenOptions { disk_only: true, ..OpenOptions::default() }) {
        Ok(opened) if opened.disk.geometry().read_only => read_only(),
        // The mount would wait for the same timeout again.
        Err(error @ LunError::Io { .. }) => Err(error.into()),
        _ => Ok(()),
    }
}
