//! The output of `stop-vms`, which goes to the log of the mount.

use luna_client::escape::escaped;
use std::io::Write;

/// Writes a line to the log. A log that cannot be written must not stop the work.
pub(super) fn say(line: &str) {
    let _ = std::io::stderr().write_all(format!("stop-vms: {}\n", escaped(line)).as_bytes());
}
