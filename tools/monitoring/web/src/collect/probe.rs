//! The child processes that read the volume or its LUN for the dashboard, and may therefore block.

use crate::inventory::{Inventory, read_fragmentation};
use anyhow::{Context, Result, ensure};
use luna_client::{background_scan, events, limited, mounts};
use luna_health::replication::reader::{self, Coverage};
use rustix::process::{Signal, set_parent_process_death_signal};
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::io::Write;
use std::path::PathBuf;

/// The hidden command that calls [`run`].
pub const COMMAND: &str = "web-probe";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Probe {
    Inventory,
    Fragmentation,
    Protection,
    Events,
}

/// What a probe is to read.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Order {
    pub probe: Probe,
    /// The mount point. A `PathBuf` could be serialized only if it is UTF-8.
    pub dir: OsString,
    pub device: String,
    /// The UUID, if the daemon has reported it.
    pub volume: String,
    pub lun: String,
    /// The newest membership record, if the result depends on it.
    pub epoch: Option<u64>,
}

impl Order {
    pub(super) fn dir(&self) -> PathBuf {
        PathBuf::from(&self.dir)
    }

    /// Runs the probe in a child process, without a time limit. Returns its output.
    pub(super) fn execute(&self) -> Result<Vec<u8>> {
        let output = limited::own_command(COMMAND).arg(serde_json::to_string(self)?).output().context("cannot start a process")?;
        let errors = String::from_utf8_lossy(&output.stderr);
        let cause = errors.lines().last().unwrap_or("the reading was interrupted").trim_start_matches("luna: ");
        ensure!(output.status.success(), "{cause}");
        Ok(output.stdout)
    }

    /// After an unmount, the empty mount point would look like an empty volume.
    fn mount(&self) -> Result<mounts::Mount> {
        mounts::at(&self.dir())?.filter(|mount| mount.device == self.device).context("the volume is no longer mounted")
    }
}

/// Runs as the child process.
pub fn run(order: &str, mut output: impl Write + Send) -> Result<()> {
    set_parent_process_death_signal(Some(Signal::KILL))?;
    let order: Order = serde_json::from_str(order).context("this command is only for luna web")?;
    let _scan = background_scan::begin(&order.device)?;
    let mount = order.mount()?;
    if order.probe != Probe::Events {
        luna_client::looking::give_up_when_blocked(&mount.dir);
    }
    match order.probe {
        Probe::Inventory => serde_json::to_writer(&mut output, &Inventory::read(&mount)?)?,
        Probe::Fragmentation => serde_json::to_writer(&mut output, &read_fragmentation(&mount.dir)?)?,
        Probe::Protection => reader::run(&mount.dir, &mount.device, Coverage::AllVms, &mut output)?,
        Probe::Events => serde_json::to_writer(&mut output, &events::read(&order.lun)?)?,
    }
    order.mount()?;
    if order.probe != Probe::Events {
        // A scan skips files that fail, because they may have been deleted. If the mount has failed, that was all the rest.
        rustix::fs::statvfs(&mount.dir).context("the mount has failed")?;
    }
    Ok(output.flush()?)
}
