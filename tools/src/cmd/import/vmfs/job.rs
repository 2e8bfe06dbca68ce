//! What `luna import vmfs:LUN` is asked to do with one VM.

use super::super::args::ImportArgs;
use luna_node::paste;
use std::path::PathBuf;

/// What to do with one machine.
pub(super) struct Job<'a> {
    pub(super) args: &'a ImportArgs,
    /// As the user has written them.
    pub(super) luns: &'a str,
    pub(super) vm: &'a str,
    /// On a Luna mount, without symbolic links.
    pub(super) dir: PathBuf,
}

impl Job<'_> {
    /// This command with another last word.
    pub(super) fn command(&self, last: &str) -> String {
        let joint = if self.vm.starts_with('-') { '=' } else { ' ' };
        format!("luna import {} --vm{joint}{} {} {last}", paste::word(&self.args.source), paste::word(self.vm), paste::path(&self.dir))
    }
}
