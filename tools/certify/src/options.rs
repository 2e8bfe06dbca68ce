//! What the caller gives to a run.

use crate::error::StepError;
use luna_lun::LunSpec;
use std::sync::Arc;
use std::time::Duration;

/// The smallest LUN. Each host needs 16 MiB.
pub const MIN_BYTES: u64 = 64 << 20;

/// Parameters of one host.
#[derive(Clone)]
pub struct Options {
    /// The LUN. The caller has made sure that its content may be overwritten.
    pub lun: LunSpec,
    /// Name of this host, for the messages of the others.
    pub name: String,
    /// Start as soon as so many hosts are there; the largest number of all hosts counts. `None`: when no further host has come for a minute.
    pub hosts: Option<u32>,
    /// Time for the checks under load. The longest one of all hosts counts.
    pub time: Duration,
    /// Causes the faults of the last steps. They are skipped if no host has one.
    pub operator: Option<Arc<dyn Operator>>,
    /// What `luna doctor` has found about this LUN.
    pub remarks: Vec<Remark>,
}

/// What only the administrator can do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Make one path fail, and leave the others.
    CutPath,
    /// Undo that.
    HealPath,
    /// Make all paths of the host with this name fail.
    CutHost(String),
    /// Undo that.
    HealHost(String),
    /// Restart the controller that serves the LUN.
    Restart,
}

/// The administrator, or a program.
pub trait Operator: Send + Sync {
    /// Returns when the action is done. `false`: it is skipped. An error ends the run.
    fn perform(&self, action: &Action) -> Result<bool, StepError>;

    /// A program is preferred to a person at another host.
    fn is_program(&self) -> bool;
}

/// A finding of `luna doctor`.
#[derive(Clone, Debug)]
pub struct Remark {
    /// The name of its check.
    pub check: &'static str,
    /// It needs action now.
    pub is_bad: bool,
    /// What was found.
    pub found: String,
    /// What it costs.
    pub means: String,
    /// What to change.
    pub change: String,
}
