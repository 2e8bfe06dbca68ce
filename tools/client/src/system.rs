//! The state of this host as systemd reports it, and where Luna is installed.

use crate::limited;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(30);

/// False without systemd.
pub fn is_shutting_down() -> bool {
    limited::output(Command::new("systemctl").arg("is-system-running"), TIMEOUT).is_some_and(|state| state.starts_with(b"stopping"))
}

/// The program that `on_evict` runs by default: the one that was installed with this executable.
pub fn stop_vms() -> PathBuf {
    let beside = std::env::current_exe().ok().and_then(|program| Some(program.parent()?.parent()?.join("libexec/luna/stop-vms")));
    beside.filter(|program| program.exists()).unwrap_or_else(|| "/usr/libexec/luna/stop-vms".into())
}
