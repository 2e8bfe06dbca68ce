//! Whether this host is shutting down, and must therefore start no VM. Flags in `/run` spare the service a question to systemd in each round.

use crate::marks;
use luna_client::system;
use std::path::{Path, PathBuf};
use std::{fs, io};

const STOPPING: &str = "host.stopping";
const ANNOUNCED: &str = "host.announced";

fn flag(name: &str) -> PathBuf {
    Path::new(marks::DIRECTORY).join(name)
}

/// systemd is stopping the service.
pub(crate) fn begin() -> io::Result<()> {
    fs::write(flag(STOPPING), "")
}

/// Asks logind, and notes a shutdown for [`has_begun`]. libvirt may stop the VMs long before systemd stops the service.
pub(crate) fn detect() -> bool {
    let is_announced = system::is_shutdown_announced();
    let _ = if is_announced { fs::write(flag(ANNOUNCED), "") } else { fs::remove_file(flag(ANNOUNCED)) };
    is_announced
}

pub(crate) fn has_begun() -> bool {
    // logind takes its announcement back if the shutdown fails.
    flag(STOPPING).exists() || (flag(ANNOUNCED).exists() && detect())
}

/// A soft reboot keeps `/run`.
pub(crate) fn forget() {
    let _ = fs::remove_file(flag(STOPPING));
}
