//! The errors of the smaller commands. Each message is complete without its source.

use crate::fencing::fencer::ConfirmationError;
use luna_format::cluster::MAX_RETENTION_SECONDS;
use luna_format::{Incarnation, Slot};
use luna_fs::FsError;
use luna_fs::mount::UndeleteError;

/// Why a command of the control socket has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommandError {
    #[error("this host is not a member yet; try again")]
    Mounting,
    #[error("this host has mounted the volume read-only; use another one")]
    ReadOnly,
    #[error("the volume is being unmounted; run the command on another host")]
    Unmounting,
    #[error("the LUN supports no discard, so it keeps its space")]
    NoDiscard,
    #[error("cannot trim the volume: {0}")]
    Trim(#[source] FsError),
    #[error("cannot trim the volume: {0}")]
    TrimSuperblock(#[source] luna_label::superblock::SuperblockError),
    #[error("cannot find the hosts that use the image: {0}")]
    ImageUsers(#[source] FsError),
    #[error("{}", explain_defrag(.0))]
    Defrag(#[source] FsError),
    #[error("the host in slot {slot} is not waiting to be fenced; {}", list_waiting(.waiting))]
    NotWaitingForFence { slot: String, waiting: Vec<(Slot, Incarnation)> },
    #[error("'{host}' is not a failed host that is still missing; {}", list_missing(.missing))]
    NotMissing { host: String, missing: Vec<String> },
    #[error("this could not be stored in time; it may still take effect: see 'luna status'")]
    ForgetTimeout,
    #[error("these hosts are too old for level {value}: {hosts}; install a newer Luna there first, and restart the daemon or remount")]
    HostsTooOld { value: u32, hosts: String },
    #[error("invalid setting '{key} {value}'")]
    InvalidSetting { key: String, value: u32 },
    #[error("the setting was not stored in time; it may still take effect: check it later with 'luna tune'")]
    SettingTimeout,
    #[error("undelete must be at most {MAX_RETENTION_SECONDS} s")]
    RetentionTooLong,
    #[error("cannot list the retained images: {0}")]
    ListRetained(#[source] FsError),
    #[error(transparent)]
    Undelete(#[from] UndeleteError),
    #[error(transparent)]
    Confirmation(#[from] ConfirmationError),
}

fn explain_defrag(error: &FsError) -> String {
    match error {
        FsError::Stale | FsError::NotFound => "it was deleted".into(),
        error if error.errno() == libc::ENOSPC => {
            "too little space is left on the volume, its LUN or in the quota; delete snapshots or purge retained images, then try again"
                .into()
        }
        error => error.to_string(),
    }
}

fn list_waiting(waiting: &[(Slot, Incarnation)]) -> String {
    let hosts: Vec<String> = waiting.iter().map(|(slot, incarnation)| format!("slot {slot} incarnation {incarnation}")).collect();
    if hosts.is_empty() { "no host is waiting to be fenced".into() } else { format!("waiting to be fenced: {}", hosts.join(", ")) }
}

fn list_missing(hosts: &[String]) -> String {
    if hosts.is_empty() { "no host is missing".into() } else { format!("missing: {}", hosts.join(", ")) }
}
