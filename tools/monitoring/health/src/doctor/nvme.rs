//! What sysfs says about a path to an NVMe namespace. [`luna_lun::nvme`] finds the paths; without multipath, the disk is its own path.

use super::scene::text;
pub(super) use luna_lun::nvme::{fails_fast, paths, seconds};
use std::path::Path;

/// Whether this path belongs to an NVMe controller.
pub(super) fn is_path(path: &Path) -> bool {
    path.join("device/cntlid").exists()
}

/// Whether its controller is reached over a network: TCP, RDMA or Fibre Channel.
pub(super) fn is_remote(path: &Path) -> bool {
    is_path(path) && text(&path.join("device/transport")) != "pcie"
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
