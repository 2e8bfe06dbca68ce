//! The state of the paths to a LUN, as sysfs and device-mapper report it. Nothing here sends a command to the LUN, so nothing blocks.

use super::{device, nvme};
use luna_sys::mapper;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// One path to a LUN.
#[derive(Debug)]
pub struct PathState {
    /// The kernel's name, such as `sdb` or `nvme0c1n1`.
    pub name: String,
    /// Why it is not used.
    pub failure: Option<String>,
}

/// The session or remote port of a SCSI path.
#[derive(Debug)]
pub enum Transport {
    /// Such as `session1`.
    Iscsi(String),
    /// Such as `rport-1:0-2`.
    FibreChannel(String),
}

/// The paths of a block device; none unless it is a whole LUN that other hosts may share.
pub fn of_device(lun: &Path) -> Vec<PathState> {
    let Some(Ok((dir, paths))) = device::is_shared_disk(lun).then(|| device::sysfs_dirs(lun)) else { return Vec::new() };
    let paths = nvme::paths(&dir).unwrap_or(paths);
    let map = lun.metadata().ok().filter(|_| dir.join("dm").is_dir());
    let map_status = map.map_or_default(|map| mapper::target_status(mapper::split_number(map.rdev())));
    let state = |path: &PathBuf| PathState {
        name: path.file_name().unwrap_or_default().to_string_lossy().into_owned(),
        failure: failure(Path::new("/"), &map_status, path, &paths),
    };
    paths.iter().map(state).collect()
}

/// Why `path` is not used. It is one of `all`, the sysfs directories of a LUN's paths. `root` contains `sys`, and `map_status` is what
/// `dmsetup status` prints for the multipath map, if there is one.
pub fn failure(root: &Path, map_status: &str, path: &Path, all: &[PathBuf]) -> Option<String> {
    let state = text(&path.join("device/state"));
    // A working SCSI device is running, and a working NVMe controller is live.
    if !matches!(&*state, "" | "running" | "live") {
        return Some(state);
    }
    // For example, "8:32 F 1".
    if map_status.contains(&format!(" {} F ", text(&path.join("dev")))) {
        return Some("failed".into());
    }
    let (file, working) = match transport(path) {
        Some(Transport::Iscsi(session)) => (format!("iscsi_session/{session}/state"), "LOGGED_IN"),
        Some(Transport::FibreChannel(port)) => (format!("fc_remote_ports/{port}/port_state"), "Online"),
        None => return refusal(path, all),
    };
    Some(text(&root.join("sys/class").join(file))).filter(|state| !state.is_empty() && state != working)
}

/// The transport is a component of the path's sysfs directory.
pub fn transport(path: &Path) -> Option<Transport> {
    path.iter().find_map(|component| match component.to_str()? {
        name if name.starts_with("session") => Some(Transport::Iscsi(name.into())),
        name if name.starts_with("rport-") => Some(Transport::FibreChannel(name.into())),
        _ => None,
    })
}

/// Why the array does not serve the namespace over this path (ANA). An inaccessible path is a standby, as long as another one is served.
fn refusal(path: &Path, all: &[PathBuf]) -> Option<String> {
    let access = |path: &Path| text(&path.join("ana_state"));
    let is_served = |path: &PathBuf| text(&path.join("device/state")) == "live" && access(path).ends_with("optimized");
    Some(access(path)).filter(|state| state == "persistent-loss" || state == "inaccessible" && !all.iter().any(is_served))
}

fn text(attribute: &Path) -> String {
    std::fs::read_to_string(attribute).unwrap_or_default().trim_end().to_owned()
}

/// Whether this is a multipath device that fails I/O instead of queuing it while all paths are down.
pub fn fails_without_paths(device @ (major, minor): mapper::Number) -> bool {
    if let Some(paths) = nvme::paths(format!("/sys/dev/block/{major}:{minor}").as_ref()) {
        return nvme::fails_fast(&paths);
    }
    let text = mapper::target_table(device);
    text.contains("multipath\0") && !text.contains("queue_if_no_path")
}
