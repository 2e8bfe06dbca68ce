//! What it takes to understand the daemon of an earlier release, which keeps running after an upgrade until its volume is mounted again.
//!
//! Invariant: only this module decides anything by the wording of a daemon's message. Released daemons cannot change theirs.

use crate::escape::escaped;
use luna_control::command::{NOT_ATTACHED, UNKNOWN};
use luna_control::reply::{Failure, FailureKind};
use std::path::{Path, PathBuf};

/// The daemon does not know a command. The text is its reply.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct UnknownCommand(String);

/// The daemon of this mount point lacks a feature. The libvirt hook matches the message.
#[derive(Debug, thiserror::Error)]
#[error("{} is served by an earlier version of luna; run 'luna restart', or unmount and mount the volume, then try again", escaped(.0))]
pub struct DaemonTooOld(pub PathBuf);

/// The error for a failure that the daemon of `dir` has reported, which may be an [`UnknownCommand`].
pub fn reported_error(dir: &Path, reply: &Failure) -> anyhow::Error {
    let message = format!("{}: {}", escaped(dir), reply.error);
    let kind = reply.kind.or((reply.error == NOT_ATTACHED).then_some(FailureKind::NotAttached));
    if reply.error.starts_with(UNKNOWN) {
        UnknownCommand(message).into()
    } else {
        Refusal { dir: escaped(dir), reason: reply.error.clone(), kind }.into()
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

/// Why a host has stopped. Daemons of earlier releases wrap it, possibly several times, in a message that this host has withdrawn.
pub fn withdrawal_cause(reason: &str) -> &str {
    let of_volume =
        reason.strip_prefix("this host has withdrawn from the volume: ").and_then(|r| r.strip_suffix("; unmount and mount again"));
    let of_journal = || {
        let (_, inner) = reason.strip_prefix("journal of slot ")?.split_once(" is withdrawn (")?;
        inner.strip_suffix("); unmount, check the LUN, mount again")
    };
    of_volume.or_else(of_journal).map_or(reason, withdrawal_cause)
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
