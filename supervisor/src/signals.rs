//! What signals do to daemons. `docs/reference/commands.md` has the table.
//!
//! Invariant: a signal that nobody sends to stop a daemon never stops it, because VMs would lose their disks.

use crate::log::LogFile;
use libc::SIGHUP;
use luna_client::signals::{STOP, STRAY, disarm, is_caught_by, on_signal};
use luna_sys::process::ProcessHandle;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal};
use rustix::termios::{LocalModes, tcgetattr};
use std::{io, process::Child};

/// The child processes that write to the log of this daemon.
static LOG_WRITERS: Mutex<Vec<LogWriter>> = Mutex::new(Vec::new());

struct LogWriter {
    pid: u32,
    handle: ProcessHandle,
}

/// Makes SIGHUP reopen `log`, and disarms all signals but [`STOP`] that would kill or suspend this process.
///
/// Call this before the first use of device-mapper, which installs its own handler for SIGRTMIN to interrupt system calls.
pub fn act_as_daemon(log: Option<LogFile>) -> io::Result<()> {
    // With `stty tostop`, a write from the background would be retried forever if SIGTTOU did not suspend the process.
    let must_suspend = tcgetattr(io::stderr()).is_ok_and(|terminal| terminal.local_modes.contains(LocalModes::TOSTOP));
    let job_control = [libc::SIGTSTP, libc::SIGTTIN].into_iter().chain((!must_suspend).then_some(libc::SIGTTOU));
    disarm(STRAY.into_iter().chain(libc::SIGRTMIN()..=libc::SIGRTMAX()).chain(job_control))?;
    on_signal([SIGHUP], move |_| {
        log.iter().for_each(LogFile::reopen);
        // A child that has only just started would be killed.
        for writer in LOG_WRITERS.lock().iter().filter(|writer| is_caught_by(writer.pid, SIGHUP)) {
            let _ = writer.handle.signal(Signal::HUP);
        }
    })
}

/// [`act_as_daemon`] for a process that serves a daemon and exits with it. It also survives the signals that are meant for the daemon, but are
/// sent to its whole process group or to all `luna` processes.
pub fn act_as_daemon_helper() -> io::Result<()> {
    disarm(STOP)?;
    act_as_daemon(LogFile::of_stderr())
}

/// Passes SIGHUP on to `child` from now on, so that it reopens the log too.
pub fn share_log_with(child: &Child) {
    share_log_with_pid(child.id());
}

/// Like [`share_log_with`], for a child that was started before this process called exec.
pub fn share_log_with_pid(pid: u32) {
    if let Some(Ok(handle)) = Pid::from_raw(pid.cast_signed()).map(ProcessHandle::open) {
        LOG_WRITERS.lock().push(LogWriter { pid, handle });
    }
}

/// The children that share the log.
pub fn log_writers() -> Vec<u32> {
    LOG_WRITERS.lock().iter().map(|writer| writer.pid).collect()
}
