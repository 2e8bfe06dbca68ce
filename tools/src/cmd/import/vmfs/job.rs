//! What `luna import vmfs:LUN` is asked to do with one VM.

use super::super::args::ImportArgs;
use luna_node::paste;
use std::path::PathBuf;

/// The request to import one VM.
pub(super) struct Job<'a> {
    pub(super) args: &'a ImportArgs,
    /// The list of LUNs, as given on the command line.
    pub(super) luns: &'a str,
    pub(super) vm: &'a str,
    /// The canonical path of the destination directory, on a Luna mount.
    pub(super) dir: PathBuf,
}

impl Job<'_> {
    /// The command line for this VM with the option `last` appended, quoted for a shell.
    pub(super) fn command(&self, last: &str) -> String {
        let joint = if self.vm.starts_with('-') { '=' } else { ' ' };
        format!("luna import {} --vm{joint}{} {} {last}", paste::word(&self.args.source), paste::word(self.vm), paste::path(&self.dir))
    }
}
