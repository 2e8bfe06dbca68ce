//! Changes to the device of an attached image that can wait for its I/O. A helper process makes them, because a daemon that is blocked on its
//! own mount cannot exit when it is killed.

use luna_sys::bare_loop::BareLoop;
use luna_sys::loop_device;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

/// The hidden `luna` subcommand that calls [`serve`].
pub const COMMAND: &str = "change-device";

/// What the helper is to do. See the functions of the same names.
#[derive(Debug, Deserialize, Serialize)]
pub(super) enum Change {
    DropPageCache(PathBuf),
    Keep { device: BareLoop, name: String },
    Resize(BareLoop),
    Remove(BareLoop),
    Release(BareLoop),
}

impl Change {
    /// Runs the helper, and waits for it.
    pub(super) fn apply(&self) -> io::Result<()> {
        let mut command = Command::new("/proc/self/exe");
        command.arg0("luna").args([COMMAND, &serde_json::to_string(self)?]);
        let helper = luna_sys::priority::ordinary(|| command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn());
        match String::from_utf8_lossy(&helper?.wait_with_output()?.stdout).trim().parse() {
            Ok(0) => Ok(()),
            Ok(errno) => Err(io::Error::from_raw_os_error(errno)),
            Err(_) => Err(io::Error::other("the helper process failed")),
        }
    }
}

/// The body of the helper process. Prints an errno, or 0.
pub fn serve(change: &str) {
    let result = serde_json::from_str(change).map_err(io::Error::from).and_then(|change| match change {
        Change::DropPageCache(path) => loop_device::drop_page_cache(&File::open(path)?),
        Change::Keep { device, name } => device.keep(&name),
        Change::Resize(device) => device.resize(),
        Change::Remove(device) => device.remove(),
        Change::Release(device) => device.release(),
    });
    println!("{}", result.map_or_else(|error| error.raw_os_error().unwrap_or(libc::ENXIO), |()| 0));
}
