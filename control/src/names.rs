//! The names by which commands find and recognize a daemon. They are the same in every release.

use std::path::{Path, PathBuf};

/// The directory of the control sockets.
pub const SOCKETS: &str = "/run/luna/mounts";

/// The type of a standalone mount in the mount table. Programs that look for `fuse.luna`, such as the Proxmox VE
/// plugin, thus do not take it for the volume. umount(8) drops the last part of a type for which it finds no helper.
pub const STANDALONE_FS_TYPE: &str = "fuse.luna.standalone";

/// The TCP ports from which a mount without `listen=` takes one. The profiles in `integrations/firewall` open them.
pub const PORTS: std::ops::RangeInclusive<u16> = 7450..=7469;

/// The name of the memfd with the state of a restart. Commands recognize the restart by it.
pub const STATE_FILE: &str = "luna-state";

/// The socket of the mount with this device number (`MAJOR:MINOR`).
pub fn socket_path(device: &str) -> PathBuf {
    Path::new(SOCKETS).join(format!("{device}.sock"))
}
