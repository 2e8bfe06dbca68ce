//! What the caller asks of the sender.

use crate::connection::Target;
use crate::link::DEFAULT_TIMEOUT;
use std::{path::PathBuf, time::Duration};

/// What to replicate, and where to.
#[derive(Clone, Debug)]
pub struct SendOptions {
    /// The images of one VM, directories with them, or its [source](luna_inventory::vms).
    pub images: Vec<PathBuf>,
    /// The hosts of the other site, which are tried in turn.
    pub targets: Vec<Target>,
    /// The replica directory on this volume. By default, it has the same path as on the first target.
    pub directory: Option<PathBuf>,
    /// How often the policy repeats the run. Both sites record that, and report the set if it is late.
    pub interval: Option<Duration>,
    /// The retention on the other site. `None` leaves it unchanged.
    pub keep_days: Option<u32>,
    /// A shell command that leads to `luna receive`, instead of ssh.
    pub via: Option<String>,
    /// Compare all data with the other site once.
    pub checks: bool,
    /// Become the primary site, even if the other one has newer data.
    pub claims: bool,
    /// Named images are accepted even if an overlay has superseded them.
    pub ignores_overlays: bool,
    /// The disks that have left the set are gone on purpose.
    pub acknowledges: bool,
    /// The last round of a planned failover: it refuses images that are in use, and gives up the primary role.
    pub is_final: bool,
    /// The link counts as broken after this much silence.
    pub timeout: Duration,
}

impl Default for SendOptions {
    fn default() -> Self {
        Self {
            images: Vec::new(),
            targets: Vec::new(),
            directory: None,
            interval: None,
            keep_days: None,
            via: None,
            checks: false,
            claims: false,
            ignores_overlays: false,
            acknowledges: false,
            is_final: false,
            timeout: DEFAULT_TIMEOUT,
        }
    }
}
