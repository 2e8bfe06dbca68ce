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

/// Like [`is_shutting_down`], but true as soon as logind has announced the shutdown. systemd hears of it only after the programs that may
/// delay it have finished, and libvirt is one of those if it stops the VMs itself.
pub fn is_shutdown_announced() -> bool {
    let property = ["org.freedesktop.login1", "/org/freedesktop/login1", "org.freedesktop.login1.Manager", "PreparingForShutdown"];
    let answer = limited::output(Command::new("busctl").args(["--timeout=5", "get-property"]).args(property), TIMEOUT);
    answer.is_some_and(|answer| answer == b"b true\n") || is_shutting_down()
}

/// False without systemd.
pub fn is_active(unit: &str) -> bool {
    limited::output(Command::new("systemctl").args(["is-active", unit]), TIMEOUT).is_some_and(|state| state == b"active\n")
}

/// The program that `on_evict` runs by default. The usual path comes first, because it outlasts a change of installation.
pub fn stop_vms() -> PathBuf {
    let beside = std::env::current_exe().ok().and_then(|program| Some(program.parent()?.parent()?.join("libexec/luna/stop-vms")));
    let usual = PathBuf::from("/usr/libexec/luna/stop-vms");
    [usual.clone()].into_iter().chain(beside).find(|program| program.exists()).unwrap_or(usual)
}
