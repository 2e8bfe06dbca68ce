//! Finds the processes that use a file system, like `fuser -m`, but also after a lazy unmount and in other mount namespaces.
//!
//! Invariant: only `/proc` and attributes that the kernel has cached are read, so a mount that hangs cannot block the search.

use crate::mounts;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxFlags, open, statx};
use std::{collections::BTreeSet, fmt, fs, path::Path, path::PathBuf};

/// Further items of a list are only counted.
const MAX_NAMED: usize = 5;

/// A process, as messages name it.
pub struct Process {
    /// Its ID in the namespace of this process.
    pub pid: u32,
    name: String,
}

impl Process {
    /// Looks up the name, which is empty if the process has exited.
    pub fn new(pid: u32) -> Self {
        let name = fs::read(format!("/proc/{pid}/comm")).unwrap_or_default().trim_ascii_end().escape_ascii().to_string();
        Self { pid, name }
    }
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "process {} ({})", self.pid, self.name)
    }
}

/// A process that has a file, its executable, its working directory or its root directory on a mount.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct MountUser {
    /// The ID of the process.
    pub pid: u32,
    /// See [`crate::mounts::Mount::id`].
    pub mount_id: u64,
}

/// The users of all mounts of the file system with this device number.
pub fn find(device: &str) -> BTreeSet<MountUser> {
    let mut users = BTreeSet::new();
    for pid in process_ids() {
        let others = ["cwd", "root", "exe"].map(|link| PathBuf::from(format!("/proc/{pid}/{link}")));
        for link in open_files(pid).chain(others) {
            let Ok(stat) = statx(CWD, &link, AtFlags::STATX_DONT_SYNC, StatxFlags::MNT_ID) else { continue };
            if format!("{}:{}", stat.stx_dev_major, stat.stx_dev_minor) == device {
                let is_reported = StatxFlags::from_bits_retain(stat.stx_mask).contains(StatxFlags::MNT_ID);
                let mount_id = if is_reported { Some(stat.stx_mnt_id) } else { look_up_mount_id(&link) };
                users.extend(mount_id.map(|mount_id| MountUser { pid, mount_id }));
            }
        }
    }
    users
}

/// For kernels before Linux 5.8, whose statx(2) does not report it. `None` if the process has closed the file meanwhile.
fn look_up_mount_id(link: &Path) -> Option<u64> {
    mounts::id_of(&open(link, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?).ok()
}

/// Names these users. The daemon holds its own mount while it has attached images. `None` if there are no users.
pub fn describe<'a>(users: impl Iterator<Item = &'a MountUser>, daemon: Option<i32>) -> Option<String> {
    // A command inherits its working directory from the shell, which is the one to name.
    let is_command = |pid: &u32| *pid == std::process::id() && daemon != Some(pid.cast_signed());
    let pids: BTreeSet<u32> = users.map(|user| user.pid).filter(|pid| !is_command(pid)).collect();
    let name = |pid: u32| {
        if daemon == Some(pid.cast_signed()) { "attached images (see 'luna detach')".into() } else { Process::new(pid).to_string() }
    };
    (!pids.is_empty()).then(|| enumerate(pids.into_iter().map(name).collect()))
}

/// Joins the first items with "and".
pub fn enumerate(mut items: Vec<String>) -> String {
    if items.len() > MAX_NAMED {
        let further = items.split_off(MAX_NAMED);
        items.push(format!("{} more", further.len()));
    }
    items.join(" and ")
}

/// The links in `/proc` to the open files of a process.
pub fn open_files(pid: u32) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// The processes in `/proc`. Any of them may have exited by now.
pub fn process_ids() -> BTreeSet<u32> {
    try_process_ids().unwrap_or_default()
}

fn state_of(pid: u32) -> Option<char> {
    luna_sys::procfs::stat_fields(pid)?.first()?.chars().next()
}

/// Whether the main thread of the process still runs.
pub fn is_alive(pid: u32) -> bool {
    state_of(pid).is_some_and(|state| !['Z', 'X'].contains(&state))
}

/// Whether a signal has stopped the process.
pub fn is_stopped(pid: u32) -> bool {
    state_of(pid) == Some('T')
}

/// [`process_ids`] for a caller that must not take an unreadable `/proc` for an idle host.
pub fn try_process_ids() -> std::io::Result<BTreeSet<u32>> {
    Ok(fs::read_dir("/proc")?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect())
}
