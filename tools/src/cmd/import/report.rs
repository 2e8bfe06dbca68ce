//! Prints the warnings of an import. They contain names from archives and descriptors, which must not be able to forge a line of output.

use crate::escape::escaped;
use std::ffi::OsStr;

pub(super) fn warn(text: impl AsRef<OsStr>) {
    eprintln!("luna: warning: {}", escaped(text));
}
