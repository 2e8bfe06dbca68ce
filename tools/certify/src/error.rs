//! The errors that end a run.
//!
//! Hosts are numbered from 1 here, as they are in the table of results.

use luna_lun::LunError;
use luna_lun::reserve::NoReservation;
use std::io;
use std::process::ExitStatus;

/// Why a run did not finish.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the variants and their fields")]
pub enum CertifyError {
    /// An I/O failed that no check expects to fail.
    #[error(transparent)]
    Lun(#[from] LunError),
    #[error(transparent)]
    Registration(NoReservation),
    #[error(transparent)]
    Step(StepError),
    /// The run was stopped by the caller or by another thread. The reason is text, because the other hosts read it from the LUN.
    #[error("{0}")]
    Stopped(String),
    #[error("{lun} is in use on this host, by a mount, luna serve or another luna certify")]
    InUse { lun: String },
    #[error("cannot claim {lun}: {source}")]
    Claim { lun: String, source: io::Error },
    #[error("{lun} has only {size_mib} MiB; use a LUN of at least {min_mib} MiB, preferably 4 GiB")]
    LunTooSmall { lun: String, size_mib: u64, min_mib: u64 },
    #[error("the LUN is too small for {hosts} hosts; use a LUN of at least {min_mib} MiB")]
    LunTooSmallForHosts { hosts: usize, min_mib: u64 },
    #[error("luna certify has started on {host} without this host; let it finish or stop it, then start it on all hosts with --hosts N")]
    AlreadyStarted { host: String },
    #[error(
        "after {minutes} minutes, only these hosts have joined: {joined}. Check that the others are running this command on the same LUN, \
         and can see this host's writes"
    )]
    RendezvousTimeout { minutes: u64, joined: String },
    #[error("{host} runs a different version of luna certify; install the same version on all hosts")]
    VersionMismatch { host: String },
    #[error("more than {max} hosts have joined, which is more than a volume supports")]
    TooManyHosts { max: usize },
    #[error("host {host} has stopped: {reason}")]
    HostStopped { host: usize, reason: String },
    #[error("host {host} is running different steps: {source}")]
    OutOfStep { host: usize, source: serde_json::Error },
    #[error("host {host} has written no heartbeat for {seconds} s: {cause}")]
    NoHeartbeat { host: usize, seconds: u64, cause: &'static str },
    #[error("this host has lost its registration")]
    RegistrationLost,
    #[error("the LUN refuses a second registration: {0}")]
    SecondRegistration(#[source] NoReservation),
    #[error("no writes arrive from the host that is to be fenced")]
    NoVictimWrites,
    #[error("the LUN does not confirm a fence; the array may need a restart")]
    FenceHangs,
    #[error("the checks exited without a result")]
    NoResult,
}

/// Why an [`Operator`](crate::Operator) could not perform a manual step.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the variants and their fields")]
pub enum StepError {
    #[error("the prompt was not answered")]
    Unanswered,
    #[error("cannot run {command}: {source}")]
    Spawn { command: String, source: io::Error },
    #[error("{command} failed ({status}); check that the array and all paths are up")]
    Failed { command: String, status: ExitStatus },
}

/// The result type of this crate.
pub type Result<T> = std::result::Result<T, CertifyError>;
