//! Explains early what the flags of chattr(1) would make fail late, and with a bare EPERM.

use crate::escape::escaped;
use rustix::fs::{IFlags, ioctl_getflags};
use std::{fs::File, io, path::Path};

/// Fails if the file or directory is immutable or append-only. One whose flags cannot be read passes.
pub fn require_unprotected(path: &Path) -> io::Result<()> {
    let flags = File::open(path).and_then(|file| Ok(ioctl_getflags(&file)?)).unwrap_or(IFlags::empty());
    if !flags.intersects(IFlags::IMMUTABLE | IFlags::APPEND) {
        return Ok(());
    }
    Err(io::Error::new(io::ErrorKind::PermissionDenied, protected_message(path)))
}

/// Says that a file has one of these flags, and what to do.
pub fn protected_message(path: &Path) -> String {
    format!("{} is immutable or append-only; clear the flag with 'chattr -ia' first", escaped(path))
}
