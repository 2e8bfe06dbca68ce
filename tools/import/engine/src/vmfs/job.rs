//! What `luna import vmfs:LUN` is asked to do with one VM.

use super::super::options::VmOptions;
use crate::event::Report;
use luna_client::paste;
use std::path::PathBuf;

/// Begins a source that names the LUNs of a datastore.
pub const PREFIX: &str = "vmfs:";

/// The request to import one VM.
pub(super) struct Job<'a> {
    pub(super) options: &'a VmOptions,
    /// The canonical path of the destination directory, on a Luna mount.
    pub(super) dir: PathBuf,
    pub(super) report: Report<'a>,
}

impl Job<'_> {
    /// The command line for this VM with the option `last` appended, quoted for a shell.
    pub(super) fn command(&self, last: &str) -> String {
        let joint = if self.options.vm.starts_with('-') { '=' } else { ' ' };
        let source = format!("{PREFIX}{}", self.options.luns);
        format!("luna import {} --vm{joint}{} {} {last}", paste::word(&source), paste::word(&self.options.vm), paste::path(&self.dir))
    }
}
