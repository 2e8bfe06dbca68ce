//! What sysfs says about a path to an NVMe namespace. [`luna_lun::nvme`] finds the paths; without multipath, the disk is its own path.

use super::scene::text;
pub(super) use luna_lun::nvme::{fails_fast, paths, seconds};
use std::path::{Path, PathBuf};

/// Whether this path belongs to an NVMe controller.
pub(super) fn is_path(path: &Path) -> bool {
    path.join("device/cntlid").exists()
}

/// Whether its controller is reached over a network: TCP, RDMA or Fibre Channel.
pub(super) fn is_remote(path: &Path) -> bool {
    is_path(path) && text(&path.join("device/transport")) != "pcie"
}

/// Why the array does not serve the namespace over this path (ANA). An inaccessible path is a standby, as long as another one is served.
pub(super) fn refusal(path: &Path, all: &[PathBuf]) -> Option<String> {
    let access = |path: &Path| text(&path.join("ana_state"));
    let is_served = |path: &PathBuf| text(&path.join("device/state")) == "live" && access(path).ends_with("optimized");
    Some(access(path)).filter(|state| state == "persistent-loss" || state == "inaccessible" && !all.iter().any(is_served))
}

/// How many seconds requests wait on this path if it is silent, and the settings that cause it. The driver sends a keep-alive command after
/// half of `kato` and waits `kato` for the answer. The time limit of a request ends the connection, too.
pub(super) fn silence(path: &Path) -> Option<(u64, String)> {
    let limit = text(&path.join("queue/io_timeout")).parse::<u64>().ok()? / 1000;
    let keep_alive = seconds(path, "kato")?;
    let wait = if keep_alive == 0 { limit } else { limit.min(keep_alive * 3 / 2) };
    let keep_alive = if keep_alive == 0 { "no keep-alive".into() } else { format!("a keep-alive time of {keep_alive} s") };
    Some((wait, format!("{keep_alive}, and I/O times out after {limit} s")))
}
