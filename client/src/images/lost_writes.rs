//! The mark of a file that lacks data whose write had succeeded ([`LOST_WRITES`]).
//!
//! The daemon refuses to open or to copy such a file, but can only say EIO. Commands look for the mark first, and name the remedy.

use crate::escape::escaped;
use crate::paste;
use anyhow::{Result, ensure};
use luna_format::attribute::LOST_WRITES;
use rustix::fs::XattrFlags;
use rustix::io::Errno;
use std::path::Path;

/// Whether the file has the mark. Any other trouble with it is left to the operation that follows.
pub fn is_marked(file: &Path) -> bool {
    matches!(rustix::fs::getxattr(file, LOST_WRITES, &mut [0; 16][..]), Ok(_) | Err(Errno::RANGE))
}

/// Says what is wrong with a marked file, and what to do.
pub fn describe(file: &Path) -> String {
    format!(
        "{} has lost writes, because the LUN rejected its data or a repair has found it damaged; restore it, roll it back, or copy it again from its source. To accept it as \
         it is, run: setfattr -x {LOST_WRITES} {}",
        escaped(file),
        paste::path(file)
    )
}

/// Fails for a marked file.
pub fn require_none(file: &Path) -> Result<()> {
    ensure!(!is_marked(file), describe(file));
    Ok(())
}

pub(crate) fn mark(file: &Path) -> rustix::io::Result<()> {
    rustix::fs::setxattr(file, LOST_WRITES, b"1", XattrFlags::empty())
}
