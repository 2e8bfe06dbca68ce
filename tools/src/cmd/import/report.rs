//! Prints the warnings of an import. They contain names from archives and descriptors, which must not be able to forge a line of output.

use crate::escape::escaped;

pub(super) fn warn(text: String) {
    eprintln!("luna: warning: {}", escaped(text));
}
