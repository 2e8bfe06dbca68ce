//! The failures that a daemon reports. It may be of the previous release, which keeps running after an upgrade until `luna restart`.
//!
//! Invariant: only this module decides anything by the wording of a daemon's message. Released daemons cannot change theirs.

use crate::escape::escaped;
use luna_control::command::UNKNOWN;
use luna_control::reply::{Failure, FailureKind};
use std::path::{Path, PathBuf};

/// The daemon does not know a command. The text is its reply.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct UnknownCommand(String);

/// The daemon of this mount point lacks a feature.
#[derive(Debug, thiserror::Error)]
#[error("{} is served by an earlier version of luna; run 'luna restart', or unmount and mount the volume, then try again", escaped(.0))]
pub struct DaemonTooOld(pub PathBuf);

/// The error for a failure that the daemon of `dir` has reported, which may be an [`UnknownCommand`].
pub fn reported_error(dir: &Path, reply: &Failure) -> anyhow::Error {
    let message = format!("{}: {}", escaped(dir), reply.error);
    if reply.error.starts_with(UNKNOWN) {
        UnknownCommand(message).into()
    } else {
        Refusal { dir: escaped(dir), reason: reply.error.clone(), kind: reply.kind }.into()
    }
}

/// A failure that a daemon has reported.
#[derive(Debug, thiserror::Error)]
#[error("{dir}: {reason}")]
pub struct Refusal {
    pub(crate) dir: String,
    /// Without the mount point.
    pub reason: String,
    pub(crate) kind: Option<FailureKind>,
}

impl Refusal {
    /// The kind of the refusal that has caused an error.
    pub fn kind_of(error: &anyhow::Error) -> Option<FailureKind> {
        error.downcast_ref::<Self>()?.kind
    }
}

/// Replaces an [`UnknownCommand`] by the advice to mount again.
pub fn advise_remount(dir: &Path, error: anyhow::Error) -> anyhow::Error {
    if error.is::<UnknownCommand>() { DaemonTooOld(dir.to_owned()).into() } else { error }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_command_is_recognized_under_any_context_and_never_by_a_file_name() {
        let dir = Path::new("/srv/unknown command");
        let reported_error = |dir, error: &str| reported_error(dir, &Failure { error: error.into(), kind: None });
        let unknown = reported_error(dir, "unknown command 'sync'; the commands are status").context("cannot flush");
        assert!(advise_remount(dir, unknown).is::<DaemonTooOld>());
        assert!(!reported_error(dir, "cannot open unknown command.raw").is::<UnknownCommand>());
    }
}
