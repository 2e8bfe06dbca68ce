//! Makes the scans that a service runs in the background give way to an unmount. A scan may take minutes, and keeps the mount busy.
//!
//! Two lock files lie beside the control socket. Scans share the lock of one. An unmount locks the other, which the scans watch, and then
//! waits for the first. The kernel releases both when a process dies.

use crate::daemon;
use crate::mounts::Mount;
use crate::progress::notice;
use anyhow::{Context, Result, ensure};
use luna_control::names::socket_path;
use luna_control::{Command, Status};
use luna_lun::Reminder;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::time::{Duration, Instant};
use std::{io, process, thread};

const SCANS: &str = "scans";
const UNMOUNT: &str = "unmount";
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const USUAL_EXIT_TIME: Duration = Duration::from_secs(1);
/// A process cannot exit while the daemon works on its request, and one count of a snapshot can take most of this time.
const EXIT_TIMEOUT: Duration = Duration::from_mins(1);

fn open(device: &str, extension: &str) -> io::Result<File> {
    File::options().write(true).create(true).truncate(false).mode(0o600).open(socket_path(device).with_extension(extension))
}

/// Declares this process a scan of the mount with this device number, for as long as it keeps the result. An unmount makes the process
/// exit with status 1, so it must only read.
pub fn begin(device: &str) -> Result<File> {
    let [scans, unmount] = [SCANS, UNMOUNT].map(|name| open(device, name).context("cannot open a lock file in /run/luna/mounts"));
    let scans = scans?;
    let unmount = unmount?;
    let may_scan = move || unmount.try_lock_shared().is_ok() && unmount.unlock().is_ok();
    ensure!(scans.try_lock_shared().is_ok() && may_scan(), "the volume is being unmounted");
    thread::spawn(move || {
        while may_scan() {
            thread::sleep(POLL_INTERVAL);
        }
        process::exit(1)
    });
    Ok(scans)
}

/// Ends the scans of a mount. No new one begins while the result is kept. It gives up if they cannot exit because of an outage.
pub fn interrupt(mount: &Mount) -> io::Result<[File; 2]> {
    let started = Instant::now();
    // Only a scan creates this file.
    socket_path(&mount.device).with_extension(SCANS).metadata()?;
    let _reminder = Reminder::new(|| notice("waiting for a scan of 'luna web' to stop"));
    let is_working = || {
        daemon::ask_with_timeout::<Status>(&mount.dir, &Command::Status, USUAL_EXIT_TIME).is_ok_and(|status| !status.is_lun_unreachable())
    };
    let locks = [open(&mount.device, UNMOUNT)?, open(&mount.device, SCANS)?];
    for lock in &locks {
        while lock.try_lock().is_err() && (started.elapsed() < USUAL_EXIT_TIME || started.elapsed() < EXIT_TIMEOUT && is_working()) {
            thread::sleep(POLL_INTERVAL);
        }
    }
    if started.elapsed() >= POLL_INTERVAL {
        // A process that exits may close its lock file before its directories.
        thread::sleep(USUAL_EXIT_TIME);
    }
    Ok(locks)
}
