//! The caller's input to a run.

use crate::error::StepError;
use luna_lun::LunSpec;
use std::sync::Arc;
use std::time::Duration;

/// The minimum LUN size. Each host needs 16 MiB.
pub const MIN_BYTES: u64 = 64 << 20;

/// Parameters of one host.
#[derive(Clone)]
pub struct Options {
    /// The LUN. The caller has made sure that its content may be overwritten.
    pub lun: LunSpec,
    /// Name of this host, for the messages of the others.
    pub name: String,
    /// Start once this many hosts have joined; the largest value on any host applies. With `None`, start after a minute without a new host.
    pub hosts: Option<u32>,
    /// The duration of the checks under load. The largest value on any host applies.
    pub time: Duration,
    /// Performs the manual steps, which are skipped if no host has an operator.
    pub operator: Option<Arc<dyn Operator>>,
    /// The mount option `preempt_abort`, with which this host fences; `None` is `auto`.
    pub preempt_abort: Option<bool>,
    /// Returns what `luna doctor` finds about a LUN. It runs after the registration, which corrects some settings, as it does for a mount.
    pub examine: fn(&str) -> Vec<Remark>,
}

/// A manual step, which injects or removes a fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Fail one path and leave the others working.
    CutPath,
    /// Restore the failed path.
    HealPath,
    /// Make all paths of the host with this name fail.
    CutHost(String),
    /// Restore the paths of this host.
    HealHost(String),
    /// Restart the controller that serves the LUN.
    Restart,
}

/// Whoever performs the manual steps: the administrator or a program.
pub trait Operator: Send + Sync {
    /// Returns `true` once the action is done, or `false` if it is skipped. An error ends the run.
    fn perform(&self, action: &Action) -> Result<bool, StepError>;

    /// Whether this operator is a program, which takes precedence over an administrator on another host.
    fn is_program(&self) -> bool;
}

/// A finding of `luna doctor`.
#[derive(Clone, Debug)]
pub struct Remark {
    /// The name of the `luna doctor` check.
    pub check: &'static str,
    /// Whether the finding needs immediate action.
    pub is_bad: bool,
    /// What was found.
    pub found: String,
    /// The impact on VMs.
    pub means: String,
    /// What to change.
    pub change: String,
}
