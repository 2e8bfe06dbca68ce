//! What signals do to daemons and to commands. `docs/reference/commands.md` has the table.
//!
//! Invariants:
//! - A signal that nobody sends to stop a daemon never stops it, because VMs would lose their disks.
//! - Signals are caught, never ignored or blocked, because programs such as `fence_cmd` would inherit that.

use crate::log::LogFile;
use libc::{SIGALRM, SIGHUP, SIGINT, SIGIO, SIGPROF, SIGPWR, SIGQUIT, SIGSTKFLT, SIGTERM, SIGUSR1, SIGUSR2, SIGVTALRM, SIGXCPU, SIGXFSZ};
use parking_lot::Mutex;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use rustix::termios::{LocalModes, tcgetattr};
use signal_hook::iterator::Signals;
use std::{io, os::fd::OwnedFd, process::Child};

/// The signals that ask a daemon for an orderly exit.
pub const STOP: [i32; 3] = [SIGTERM, SIGINT, SIGQUIT];

/// Signals that mean nothing to Luna, but kill a process by default. The Rust runtime already ignores SIGPIPE.
const STRAY: [i32; 10] = [SIGUSR1, SIGUSR2, SIGALRM, SIGVTALRM, SIGPROF, SIGIO, SIGPWR, SIGSTKFLT, SIGXCPU, SIGXFSZ];

/// The child processes that write to the log of this daemon.
static LOG_WRITERS: Mutex<Vec<LogWriter>> = Mutex::new(Vec::new());

struct LogWriter {
    pid: u32,
    pidfd: OwnedFd,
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
        for writer in LOG_WRITERS.lock().iter().filter(|writer| contains(signal_set(&writer.pid.to_string(), "SigCgt:"), SIGHUP)) {
            let _ = pidfd_send_signal(&writer.pidfd, Signal::HUP);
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
    if let Ok(pidfd) = pidfd_open(Pid::from_child(child), PidfdFlags::empty()) {
        LOG_WRITERS.lock().push(LogWriter { pid: child.id(), pidfd });
    }
}

/// From now on, these signals have no effect.
pub fn disarm(signals: impl IntoIterator<Item = i32>) -> io::Result<()> {
    signals.into_iter().try_for_each(|signal| signal_hook::flag::register(signal, Default::default()).map(drop))
}

/// Calls `action` in a thread of its own for each of these signals that arrives.
pub fn on_signal(signals: impl IntoIterator<Item = i32>, action: impl FnMut(i32) + Send + 'static) -> io::Result<()> {
    let mut signals = Signals::new(signals)?;
    std::thread::Builder::new().name("signals".into()).spawn(move || signals.forever().for_each(action)).map(drop)
}

/// The signals after which a command cleans up and exits: all that would kill it. Those that it ignores are left out, because a handler would undo
/// nohup. So is SIGRTMIN, which device-mapper calls use.
pub fn ending_signals() -> impl Iterator<Item = i32> {
    let all = STOP.into_iter().chain([SIGHUP]).chain(STRAY).chain(libc::SIGRTMIN() + 1..=libc::SIGRTMAX());
    let ignored = signal_set("self", "SigIgn:");
    all.filter(move |signal| !contains(ignored, *signal))
}

/// One of the signal sets in `/proc/PID/status`.
fn signal_set(process: &str, field: &str) -> u64 {
    let status = std::fs::read(format!("/proc/{process}/status")).unwrap_or_default();
    String::from_utf8_lossy(&status).lines().find_map(|line| u64::from_str_radix(line.strip_prefix(field)?.trim(), 16).ok()).unwrap_or(0)
}

fn contains(set: u64, signal: i32) -> bool {
    set >> (signal - 1) & 1 != 0
}
