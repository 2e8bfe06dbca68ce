//! The directory for the files of running processes, and the name of a log in it.

use std::path::{Path, PathBuf};

/// Where they are.
pub const DIR: &str = "/run/luna";

/// The log of the mount on `dir`, on a host without journald: its path with `-` instead of `/`, or a hash if the path is too long.
pub fn log_file(dir: &Path) -> PathBuf {
    let full = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
    let text = full.to_string_lossy();
    let escaped: String = text.trim_matches('/').chars().map(|c| if c == '/' { '-' } else { c }).collect();
    if escaped.len() <= 80 {
        return Path::new(DIR).join(format!("{escaped}.log"));
    }
    let id = luna_lun::host::host_id(&text);
    Path::new(DIR).join(format!("{}.log", hex::encode(id)))
}
