//! The directory for sockets and logs, and the name that earlier releases gave the control socket of a mount.

use std::path::{Path, PathBuf};

/// Where they are.
pub const DIR: &str = "/run/luna";

/// The socket of the mount on `dir`: its path with `-` instead of `/`, or a hash if the path is too long.
pub fn earlier_socket(dir: &Path) -> PathBuf {
    let full = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
    let text = full.to_string_lossy();
    let escaped: String = text.trim_matches('/').chars().map(|c| if c == '/' { '-' } else { c }).collect();
    if escaped.len() <= 80 {
        return Path::new(DIR).join(format!("{escaped}.sock"));
    }
    let id = luna_lun::host::host_id(&text);
    let hex: String = id.iter().map(|b| format!("{b:02x}")).collect();
    Path::new(DIR).join(format!("{hex}.sock"))
}
