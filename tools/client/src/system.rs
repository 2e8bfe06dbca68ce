//! The state of this host, as systemd reports it.

use crate::limited;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(30);

/// False without systemd.
pub fn is_shutting_down() -> bool {
    limited::output(Command::new("systemctl").arg("is-system-running"), TIMEOUT).is_some_and(|state| state.starts_with(b"stopping"))
}
