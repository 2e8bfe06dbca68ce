//! The errors of a freeze. Advice follows a semicolon, and is left out of the event that records the failure.

use luna_fs::FsError;
use luna_lun::LunError;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

/// Why a freeze or a sync has failed, or a freeze has not held.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FreezeError {
    #[error("cannot flush the volume: {0}")]
    NotFlushed(#[source] Box<FreezeError>),
    #[error("cannot freeze the volume: {0}")]
    NotFrozen(#[source] Box<FreezeError>),
    #[error("the command was interrupted")]
    Interrupted,
    #[error(transparent)]
    Client(io::Error),
    /// What a host has replied to a step. It may run another release, so this is text.
    #[error("{0}")]
    Reported(String),
    #[error("{reason} (waiting for {})", .hosts.join(", "))]
    Waiting { reason: Box<FreezeError>, hosts: Vec<String> },
    #[error("an event was recorded, so the LUNs may differ")]
    EventRecorded,
    #[error("{host} did not confirm the freeze")]
    Unconfirmed { host: String },
    #[error("{name} has not finished within {} s; see 'luna status' there", .timeout.as_secs())]
    StepTimeout { name: String, timeout: Duration },
    #[error("{name} does not reply; see 'luna status' there")]
    NoReply { name: String },
    #[error("{name} does not reply, and may be running a release without 'luna freeze'; upgrade it and remount the volume there")]
    NoReplyFromOtherRelease { name: String },
    #[error("{} has failed and is not recovered yet; see 'luna status', and try again", .hosts.join(", "))]
    Unrecovered { hosts: Vec<String> },
    #[error("a host is joining or leaving the cluster; try again")]
    Unsettled,
    #[error("{host} failed or left the cluster")]
    Left { host: String },
    #[error("{host} joined the cluster")]
    Joined { host: String },
    #[error("a host joined, left or failed")]
    MembershipChanged,
    #[error("cannot read the membership log: {0}")]
    ReadLog(#[source] LunError),
    #[error("cannot read the newest record of the membership log; try again")]
    NoRecord,
    #[error("{host} cannot start a thread: {source}")]
    Thread { host: String, source: io::Error },
    #[error("{host} is still mounting the volume; try again")]
    Mounting { host: String },
    #[error("{host} is unmounting the volume; try again")]
    Unmounting { host: String },
    #[error("{host} is restarting its daemon; try again")]
    Restarting { host: String },
    #[error("{host} has stopped using the volume; see 'luna status' there")]
    Withdrawn { host: String },
    #[error("{host} has thawed early")]
    ThawedEarly { host: String },
    #[error("{host} cannot flush its data: {source}")]
    Flush { host: String, source: FsError },
    #[error("{host} cannot flush its data: {}: {source}", .device.display())]
    FlushDevice { host: String, device: PathBuf, source: io::Error },
    #[error("it is already frozen by {initiator}; try again after the thaw")]
    AlreadyFrozen { initiator: String },
    #[error("{host} lost its connection to {initiator}")]
    Disconnected { host: String, initiator: String },
    #[error("the time limit of {} s expired", .limit.as_secs_f64())]
    Expired { limit: Duration },
}
