//! The paths to a LUN. Each command goes over one of them. Tests have an array in memory instead (`tests.rs`).

use super::order::{PrCommand, PrOutcome};
use crate::Claim;
use crate::kernel::device;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The vendor that the iSCSI and FC target of Linux (LIO) names, unless its administrator has changed it.
const LIO: &str = "LIO-ORG";
/// How long an array may continue with a write that it has received: as long as any request takes.
const WRITE_TIME: Duration = Duration::from_secs(5);

/// The paths to one LUN.
pub(super) trait Paths: Send + Sync {
    /// All of them, also those that are down.
    fn all(&self) -> Result<Vec<PathBuf>, String>;

    /// Those that complete a read now.
    fn reachable(&self) -> Vec<PathBuf>;

    /// Executes a command over one path. Waits for the device.
    fn run(&self, path: &Path, command: PrCommand) -> PrOutcome;

    /// Whether the LUN may be given PREEMPT AND ABORT for a host that has lost power. False if that is not known.
    ///
    /// LIO waits then for the data of each write that the host had begun to send. They never arrive, and all hosts hang. But it refuses a write
    /// whose data arrives after the key is gone, so PREEMPT is enough there, with some time for the writes that are complete.
    fn can_abort(&self) -> bool;

    /// How long to wait for the writes that the LUN does not abort.
    fn write_time(&self) -> Duration {
        WRITE_TIME
    }
}

/// The paths of a device that this process has claimed.
pub(super) struct DevicePaths(pub(super) Arc<Claim>);

impl Paths for DevicePaths {
    fn all(&self) -> Result<Vec<PathBuf>, String> {
        device::paths(self.0.path()).map_err(|e| e.to_string())
    }

    fn reachable(&self) -> Vec<PathBuf> {
        device::reachable_paths(self.0.path())
    }

    fn run(&self, path: &Path, command: PrCommand) -> PrOutcome {
        match File::options().write(true).open(path) {
            Ok(disk) => command.run(&disk),
            Err(e) => PrOutcome::PathFailed(format!("{}: {e}", path.display())),
        }
    }

    fn can_abort(&self) -> bool {
        self.all().is_ok_and(|all| !all.iter().any(|disk| device::vendor(disk) == LIO))
    }
}
