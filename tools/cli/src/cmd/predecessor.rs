//! Finds the daemons that still run although their mount point was unmounted. A new mount waits for one that is leaving the same LUN, and names
//! whatever keeps the others alive.
//!
//! Daemons are recognized by their command lines and control sockets.

use super::mount_args::MountArgs;
use luna_client::{daemon, mount_copies, mounts, processes};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long a mount waits for a daemon that writes back its data and leaves the cluster.
const LEAVE_TIMEOUT: Duration = Duration::from_mins(1);
/// How long it waits for a daemon whose file system is still alive. A daemon needs a moment to notice an unmount.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long it waits for its mount point. An unmount asks the daemon for unwritten data before it detaches the volume.
const DETACH_TIMEOUT: Duration = Duration::from_secs(2);
/// A shorter wait is not reported.
const REPORT_DELAY: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A running daemon whose mount point is no longer mounted.
pub struct Predecessor {
    pub pid: u32,
    pub args: MountArgs,
}

impl Predecessor {
    /// The device number of its file system. `None` if the kernel has released that, so the daemon is leaving.
    fn device(&self) -> Option<String> {
        let own = daemon::listening_daemons(Path::new(&format!("/proc/{}/root", self.pid)));
        own.into_iter().find(|daemon| daemon.pid == self.pid.cast_signed()).map(|daemon| daemon.device)
    }

    /// What keeps it running and what to do, as a sentence whose subject is the volume. `None` if it is leaving.
    pub fn describe_holders(&self) -> Option<String> {
        if processes::is_stopped(self.pid) {
            return Some(format!("is held by a stopped daemon; continue that with 'kill -CONT {}'", self.pid));
        }
        let device = self.device()?;
        let mount = mount_copies::any_with_device(&device).unwrap_or(mounts::Mount { device, ..mounts::Mount::default() });
        let holders = mount_copies::describe_holders(&mount, Some(self.pid.cast_signed()));
        Some(holders.unwrap_or_else(|| "is still in use inside the kernel, for example by a loop device or an NFS export".into()))
    }

    fn has_open(&self, file: &Path) -> bool {
        processes::open_files(self.pid).any(|link| fs::read_link(link).is_ok_and(|target| target == file))
    }

    fn uses_lun(&self, lun: &str) -> bool {
        self.args.lun == lun || Path::new(lun).canonicalize().is_ok_and(|device| self.has_open(&device))
    }

    /// Whether its file system is still mounted on its mount point.
    fn is_mounted(&self) -> bool {
        let table = mounts::table_of(self.pid);
        self.device().is_some_and(|device| table.iter().any(|mount| mount.device == device && mount.dir == self.dir()))
    }

    /// Its mount point. In the foreground, the command line may have a relative path or a symbolic link.
    pub fn dir(&self) -> PathBuf {
        let dir = fs::read_link(format!("/proc/{}/cwd", self.pid)).unwrap_or_default().join(&self.args.dir);
        mounts::at(&dir).ok().flatten().map_or(dir, |mount| mount.dir)
    }
}

/// All daemons of root that have mounted a volume, whether or not it still is.
fn daemons() -> impl Iterator<Item = Predecessor> {
    let daemon = |pid| Some(Predecessor { pid, args: MountArgs::of_daemon(pid)? });
    // Reading the command line of a process blocks if that is stuck in a page fault, so other programs are skipped by their name.
    let is_luna = |pid: &u32| fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name.starts_with(b"luna"));
    processes::process_ids().into_iter().filter(is_luna).filter_map(daemon).filter(|daemon| daemon.has_open(Path::new("/dev/fuse")))
}

/// The predecessors in this mount namespace whose volume has no mount of its root directory here.
pub fn unreachable() -> Vec<Predecessor> {
    let own_namespace = mount_copies::namespace_of("self");
    let visible = mounts::all_luna().unwrap_or_default();
    let is_visible = |device: String| visible.iter().any(|mount| mount.device == device && mount.is_whole());
    let local = daemons().filter(|daemon| mount_copies::namespace_of(&daemon.pid.to_string()) == own_namespace);
    local.filter(|daemon| !daemon.device().is_none_or(is_visible)).collect()
}

/// Whether a volume is mounted on `dir`, and still is after the time that an unmount needs which was started just before.
pub fn stays_mounted(dir: &Path) -> anyhow::Result<bool> {
    let begun = Instant::now();
    while mounts::at(dir)?.is_some_and(|mount| mount.is_luna()) {
        if begun.elapsed() > DETACH_TIMEOUT {
            return Ok(true);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(false)
}

/// Waits for the daemons that are leaving `lun`. Returns those that still run then. They need not prevent a mount, which may use another name.
pub fn wait(lun: &str, report: fn(&str)) -> Vec<Predecessor> {
    let begun = Instant::now();
    let mut is_reported = false;
    let mut running: Vec<Predecessor> = daemons().filter(|daemon| daemon.uses_lun(lun) && !daemon.is_mounted()).collect();
    loop {
        running.retain(|daemon| processes::is_alive(daemon.pid));
        let leaving = running.iter().find(|daemon| daemon.device().is_none());
        let limit = if leaving.is_some() { LEAVE_TIMEOUT } else { RELEASE_TIMEOUT };
        if running.is_empty() || begun.elapsed() > limit {
            return running;
        }
        if let Some(daemon) = leaving.filter(|_| !is_reported && begun.elapsed() > REPORT_DELAY) {
            report(&format!("waiting for the previous mount (process {}) to leave the cluster", daemon.pid));
            is_reported = true;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Adds to the error of a mount what keeps its predecessor running.
pub fn explain(error: anyhow::Error, predecessors: &[Predecessor]) -> anyhow::Error {
    let Some(daemon) = predecessors.iter().find(|daemon| processes::is_alive(daemon.pid)) else { return error };
    let state = daemon.describe_holders().unwrap_or_else(|| "has not left the cluster yet; wait until that process has exited".into());
    anyhow::anyhow!("{}. The previous mount on this host (process {}) {state}", luna_client::failure::one_line(&error), daemon.pid)
}
