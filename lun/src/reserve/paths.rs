//! The paths to a LUN. Each command goes over one of them. Tests have an array in memory instead (`fake.rs`).
//!
//! A path counts as reachable here if it returns the list of keys. Unlike a read, that works on a standby path, which needs a key too.

use super::abort::TargetName;
use super::order::{Device, PrCommand, PrOutcome};
use crate::Claim;
use crate::kernel::device::PathsError;
use crate::kernel::inquiry::{self, KeyList};
use crate::kernel::{device, nvme, write_cache};
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// How long an array may continue with a write that it has received: as long as any request takes.
const WRITE_TIME: Duration = Duration::from_secs(5);
/// How long the first registration is retried while the LUN refuses it.
const RETRY_TIME: Duration = Duration::from_secs(5);
/// How long a survey waits for the first path if the caller will try again, or must not be held up.
pub(super) const SURVEY_TIME: Duration = Duration::from_secs(5);

/// The keys and the reservation as one path reports them.
pub(super) struct Report {
    pub(super) path: PathBuf,
    /// The inode number of the device node. It changes when the kernel gives the name of a removed path to a new one.
    pub(super) node: u64,
    pub(super) list: KeyList,
}

impl Report {
    /// Whether some path, not necessarily this one, is registered with the key.
    pub(super) fn lists(&self, key: u64) -> bool {
        self.list.keys.contains(&key)
    }
}

/// The replies of all paths to a request for their keys. A path that has not replied in time is missing.
#[derive(Default)]
pub(super) struct Survey {
    pub(super) reports: Vec<Report>,
    pub(super) errors: Vec<io::Error>,
}

impl Survey {
    pub(super) fn paths(&self) -> Vec<PathBuf> {
        self.reports.iter().map(|report| report.path.clone()).collect()
    }

    pub(super) fn lists(&self, key: u64) -> bool {
        self.reports.iter().any(|report| report.lists(key))
    }

    /// The most registrations with such a key that any path reports.
    pub(super) fn count(&self, is_counted: impl Fn(u64) -> bool) -> usize {
        self.reports.iter().map(|report| report.list.keys.iter().filter(|key| is_counted(**key)).count()).max().unwrap_or(0)
    }

    /// Whether any path reports a reservation of any type.
    pub(super) fn is_reserved(&self) -> bool {
        self.has_other_reservation() || self.reports.iter().any(|report| report.list.is_reserved)
    }

    pub(super) fn has_other_reservation(&self) -> bool {
        self.reports.iter().any(|report| report.list.has_other_reservation)
    }

    pub(super) fn is_reserved_without(&self, key: u64) -> bool {
        self.is_reserved() && !self.lists(key)
    }
}

/// The paths to one LUN.
pub(super) trait Paths: Send + Sync {
    /// All of them, also those that are down.
    fn all(&self) -> Result<Vec<PathBuf>, PathsError>;

    /// Reads the keys over all paths in parallel, and waits up to `timeout` for the first reply. Changes nothing.
    fn survey(&self, timeout: Duration) -> Survey;

    /// Executes a command over one path. Waits for the device.
    fn run(&self, path: &Path, command: PrCommand) -> PrOutcome;

    /// See [`Device::lacks_aptpl`].
    fn lacks_aptpl(&self, path: &Path) -> bool;

    /// What each path reports about its target. Sends no command.
    fn target_names(&self) -> Vec<TargetName>;

    /// Makes the kernel send flushes if the LUN has a write cache. `may_reload`: the device is not in use yet, so its map may be reloaded.
    fn enable_flushes(&self, registered: &[PathBuf], may_reload: bool) -> io::Result<()>;

    /// How long to wait for the writes that the LUN may not have aborted.
    fn write_time(&self) -> Duration {
        WRITE_TIME
    }

    /// How long a LUN may be busy, or its controllers may disagree, before that counts as its answer.
    fn retry_time(&self) -> Duration {
        RETRY_TIME
    }

    /// Waits before the next attempt.
    fn pause(&self) {
        std::thread::sleep(self.retry_time() / 10);
    }
}

/// The paths of a device that this process has claimed.
pub(super) struct DevicePaths(pub(super) Arc<Claim>);

impl Paths for DevicePaths {
    fn all(&self) -> Result<Vec<PathBuf>, PathsError> {
        device::paths(self.0.path())
    }

    fn survey(&self, timeout: Duration) -> Survey {
        let ask = |path: &Path| Ok(Report { path: path.into(), node: path.metadata()?.ino(), list: inquiry::keys(path)? });
        let mut survey = Survey::default();
        for (_, reply) in device::ask_paths(self.all().unwrap_or_default(), timeout, ask) {
            match reply {
                Ok(report) => survey.reports.push(report),
                Err(error) => survey.errors.push(error),
            }
        }
        survey
    }

    fn run(&self, path: &Path, command: PrCommand) -> PrOutcome {
        // Read-only is enough for root, and closing a device that was open for writing would make udev probe it.
        match File::open(path) {
            Ok(disk) => command.run(&disk),
            Err(e) => PrOutcome::PathFailed(format!("{}: {e}", path.display())),
        }
    }

    fn lacks_aptpl(&self, path: &Path) -> bool {
        File::open(path).is_ok_and(|disk| disk.lacks_aptpl())
    }

    fn target_names(&self) -> Vec<TargetName> {
        let name = |path: &PathBuf| TargetName {
            vendor: device::scsi_attribute(path, "vendor"),
            wwid: device::scsi_attribute(path, "wwid"),
            is_nvme: nvme::is_namespace(path),
        };
        self.all().unwrap_or_default().iter().map(name).collect()
    }

    fn enable_flushes(&self, registered: &[PathBuf], may_reload: bool) -> io::Result<()> {
        write_cache::correct_paths(self.0.path(), registered)?;
        if may_reload { write_cache::correct_map(self.0.path()) } else { Ok(()) }
    }
}
