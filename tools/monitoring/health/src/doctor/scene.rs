//! What a check of `luna doctor` reads, and what it reports.

use crate::verdict::Problem;
use luna_client::looking;
use luna_control::Status;
use luna_control::state::HostState;
use serde::Serialize;
use std::{
    path::{Path, PathBuf},
    sync::LazyLock,
};

/// The subject of a finding about the host itself.
pub(super) const HOST: &str = "this host";

/// How urgent a finding is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// The check has found nothing.
    Ok,
    /// It can cause trouble later.
    Warn,
    /// It needs action now.
    Bad,
}

/// The result of a check. The field names are the JSON keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// The name of the check in `docs/reference/doctor.md`.
    pub check: &'static str,
    /// How urgent it is.
    pub state: State,
    /// The device, host or directory.
    pub subject: String,
    /// What is wrong.
    pub found: String,
    /// What it costs.
    pub why: String,
    /// A command, or what to change.
    #[serde(rename = "do")]
    pub advice: String,
    /// It is printed even if it is no problem.
    #[serde(skip)]
    pub is_noteworthy: bool,
}

/// What a check reports, without its own name.
pub(super) fn finding(state: State, subject: &str, found: impl Into<String>, why: &str, advice: impl Into<String>) -> Finding {
    Finding { check: "", state, subject: subject.into(), found: found.into(), why: why.into(), advice: advice.into(), is_noteworthy: false }
}

/// What the checks read.
#[derive(Default)]
pub(super) struct Scene {
    /// `/`; in tests a directory with some files of `sys`, `proc`, `dev`, `run` and `etc`.
    pub(super) root: PathBuf,
    /// See [`luna_sys::clock`].
    pub(super) is_clock_right: Option<bool>,
    pub(super) missing_calls: MissingCalls,
    /// Mount points whose daemon has ended.
    pub(super) dead_mounts: Vec<PathBuf>,
    /// The mount points in fstab that lack their volume.
    pub(super) absent_volumes: Vec<(PathBuf, Problem)>,
    pub(super) held_volumes: Vec<HeldVolume>,
    /// The lines of fstab that a mount would refuse, or that differ from their running mounts.
    pub(super) failing_lines: Vec<Finding>,
    /// Whether the command was given a LUN instead of a mount.
    pub(super) is_lun_given: bool,
    pub(super) lun: Option<SanDisk>,
    /// The LUN that was given, and whether its volume has format 0.
    pub(super) given: Option<(String, bool)>,
    /// Why the LUN that was given is a copy.
    pub(super) mismatch: Option<luna_label::identity::Mismatch>,
    pub(super) mount: Option<Mount>,
    /// The LUNs of the given or mounted volume.
    pub(super) signatures: Vec<Signature>,
}

/// The system calls that the kernel lacks, or that a seccomp filter disables.
#[derive(Default)]
pub(super) struct MissingCalls {
    pub(super) pidfd_open: bool,
    pub(super) open_tree: bool,
}

/// What other programs find at the start of a volume's LUN.
pub(super) struct Signature {
    pub(super) lun: String,
    pub(super) head: luna_label::head::Head,
}

/// A disk that other machines may write to.
pub(super) struct SanDisk {
    /// As the user knows it.
    pub(super) name: String,
    /// The sysfs directories of the disk and of its paths; or why there are none.
    pub(super) dirs: anyhow::Result<(PathBuf, Vec<PathBuf>)>,
    /// Table and status of the multipath map, from dmsetup; empty if they are not known.
    pub(super) map: String,
    /// multipathd stops queueing I/O after a number of retries, which the table does not show.
    pub(super) has_retry_limit: bool,
    /// It has keys, and says that a restart loses them.
    pub(super) forgets_keys: bool,
}

pub(super) struct Mount {
    pub(super) dir: PathBuf,
    /// The reply to `status`, or the error.
    pub(super) status: anyhow::Result<Status>,
    /// Process id of the daemon.
    pub(super) pid: i32,
    /// One of the files that the mount hides.
    pub(super) hidden_file: Option<PathBuf>,
    /// Those of the next boot, high availability, protection and replication.
    pub(super) other_problems: Vec<Problem>,
    pub(super) notify_obstacles: Vec<crate::notify::Obstacle>,
}

/// A volume whose daemon still runs after its mount point was unmounted.
pub struct HeldVolume {
    /// Its former mount point.
    pub dir: PathBuf,
    /// What holds it and, after a semicolon, what to do.
    pub holders: String,
}

impl Scene {
    /// The text of a file below the root; empty if it cannot be read.
    pub(super) fn read(&self, path: impl AsRef<Path>) -> String {
        text(&self.root.join(path))
    }

    pub(super) fn host(&self) -> luna_setup::Host {
        luna_setup::Host { root: self.root.clone() }
    }

    /// The reply of the daemon; an empty one if there is none.
    pub(super) fn status(&self) -> &Status {
        static NONE: LazyLock<Status> = LazyLock::new(Status::default);
        self.mount.as_ref().and_then(|m| m.status.as_ref().ok()).unwrap_or(&NONE)
    }
}

pub(super) fn text(path: &Path) -> String {
    String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).trim_end().to_owned()
}

impl Scene {
    /// The mount, if a check may search it for `what`. Otherwise, the findings of that check.
    pub(super) fn mount_to_search(&self, what: &str) -> Result<&Mount, Vec<Finding>> {
        if self.status().state != HostState::Member || !self.status().silent_luns.is_empty() {
            return Err(Vec::new());
        }
        let mount = self.mount.as_ref().ok_or_else(Vec::new)?;
        let Some(silence) = looking::silent_hosts(&mount.dir) else { return Ok(mount) };
        let found = format!("{silence}, so the files were not examined");
        let why = format!("{what} would go unnoticed");
        let advice = "run 'luna doctor' again when that host is back or has been recovered";
        Err(vec![finding(State::Warn, &mount.dir.display().to_string(), found, &why, advice)])
    }
}
