//! Catches the signals that cancel a command. `docs/reference/commands.md` has the table.
//!
//! Invariant: signals are caught, never ignored or blocked, because programs such as `fence_cmd` would inherit that.

use libc::{SIGALRM, SIGHUP, SIGINT, SIGIO, SIGPROF, SIGPWR, SIGQUIT, SIGSTKFLT, SIGTERM, SIGUSR1, SIGUSR2, SIGVTALRM, SIGXCPU, SIGXFSZ};
use luna_sys::procfs;
use signal_hook::iterator::Signals;
use std::io;
use std::sync::atomic::AtomicBool;

/// The signals that ask a daemon for an orderly exit.
pub const STOP: [i32; 3] = [SIGTERM, SIGINT, SIGQUIT];

/// Signals that mean nothing to Luna, but kill a process by default. The Rust runtime already ignores SIGPIPE.
pub const STRAY: [i32; 10] = [SIGUSR1, SIGUSR2, SIGALRM, SIGVTALRM, SIGPROF, SIGIO, SIGPWR, SIGSTKFLT, SIGXCPU, SIGXFSZ];

/// From now on, these signals have no effect.
pub fn disarm(signals: impl IntoIterator<Item = i32>) -> io::Result<()> {
    static ARRIVED: AtomicBool = AtomicBool::new(false);
    signals.into_iter().try_for_each(|signal| signal_hook::flag::register(signal, &ARRIVED).map(drop))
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
    let ignored = signal_set("self", "SigIgn");
    all.filter(move |signal| !contains(ignored, *signal))
}

/// Whether a process has installed a handler for this signal.
pub fn is_caught_by(pid: u32, signal: i32) -> bool {
    contains(signal_set(&pid.to_string(), "SigCgt"), signal)
}

/// One of the signal sets in `/proc/PID/status`.
fn signal_set(process: &str, field: &str) -> u64 {
    let status = procfs::read(format!("/proc/{process}/status"));
    procfs::field(&status, field).and_then(|set| u64::from_str_radix(set, 16).ok()).unwrap_or(0)
}

fn contains(set: u64, signal: i32) -> bool {
    set >> (signal - 1) & 1 != 0
}
