//! The guard process: aborts the FUSE connection of a mount after its daemon was killed.
//!
//! When a daemon thread invalidates the page cache, the kernel waits for pages that another request of the same mount has locked. If the
//! daemon is killed at that moment, this thread cannot end. The daemon then stays a zombie with `/dev/fuse` open, and every process that
//! uses the mount hangs until the host restarts. So a second, small process aborts the connection when the main thread of the daemon
//! has exited.
//!
//! The kernel notifies the guard (PR_SET_PDEATHSIG). A pipe would not work, because the zombie keeps its file descriptors open. The guard
//! does not help if it is killed together with the daemon, for example with the control group of a service.
//!
//! The guard also removes the link to the control socket, and stops attached images (`luna attach`). Otherwise their guests
//! would use the LUN without any lock.

use anyhow::{Context, Result};
use luna_client::processes::is_alive;
use luna_sys::mapper::stale;
use rustix::fs::OFlags;
use std::{
    fs::File,
    io::Write,
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};

/// The interval between two attempts to stop the devices of attached images.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The guard of a mount, as its daemon sees it.
#[derive(Debug)]
pub struct Guard {
    process: Child,
    /// The control file that aborts the connection.
    abort: File,
}

impl Guard {
    /// That of the guard, not of its daemon.
    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Ends the guard, so that no process of this mount is left when the daemon ends. Call it when the daemon serves nothing any more. The
    /// guard stays while attached images could not be stopped.
    pub fn dismiss(mut self) {
        if stale::has_any(stale::owner_of_process(std::process::id())) {
            return;
        }
        // the guard would do this, too
        let _ = self.abort.write_all(b"1");
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Starts the guard of the mount on `dir`. Call it from the main thread, because the guard waits for the end of the thread that started
/// it, and before the mount is reported as ready.
pub fn start(dir: &Path, lun: &luna_lun::LunSpec) -> Option<Guard> {
    let started = try_start(dir, lun);
    if let Err(e) = &started {
        tracing::warn!(
            error = format!("{e:#}"),
            "cannot start the cleanup process; if this daemon is killed, processes that use the mount may hang"
        );
    }
    started.ok()
}

fn try_start(dir: &Path, lun: &luna_lun::LunSpec) -> Result<Guard> {
    let mount = luna_client::mounts::at(dir)?.filter(luna_client::mounts::Mount::is_luna).context("the mount is gone")?;
    let abort = mount.control_file("abort", OFlags::WRONLY).context("cannot open the FUSE connection's control file")?;
    let mut command = Command::new(std::env::current_exe().context("cannot find the luna executable")?);
    command.args(["guard", &std::process::id().to_string(), &lun.to_string()]);
    command.stdin(abort.try_clone()?).stdout(Stdio::null());
    let process = luna_sys::priority::ordinary(|| command.spawn()).context("cannot start a process")?;
    crate::signals::share_log_with(&process);
    Ok(Guard { process, abort })
}

/// Runs as the guard process; stdin is the control file that aborts the connection.
pub fn run(daemon: u32, lun: &Path) -> Result<()> {
    crate::signals::act_as_daemon_helper()?;
    let mut signals = signal_hook::iterator::Signals::new([libc::SIGUSR1])?;
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::USR1))?;
    let owner = stale::owner_of_process(daemon);
    // a guest may lose its disk below. The log needs a thread, and a daemon often ends when there is no memory for one
    let _log = crate::log::start(None, ("LUNA_LUN", lun));
    // After an upgrade, the daemon runs another file than this process does.
    crate::oom::keep_program_locked();
    while is_alive(daemon) {
        signals.wait();
    }
    // fails after a normal unmount, because the connection no longer exists
    let _ = File::from(rustix::io::dup(std::io::stdin())?).write_all(b"1");
    // Stopping fails while all paths are down. A thread of the daemon that was inside an ioctl may also have created one more device.
    while stale::stop_all(owner).is_err() || stale::has_any(owner) {
        std::thread::sleep(RETRY_INTERVAL);
    }
    Ok(())
}
