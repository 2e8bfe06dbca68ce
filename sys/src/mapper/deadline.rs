//! Interrupts a system call after a time limit. Suspending a device has no timeout, but a signal makes the kernel give up and resume it.

use std::io;
use std::sync::OnceLock;
use std::time::Duration;

/// The signal is repeated at this interval, because one that arrives outside the system call has no effect.
const REPEAT_INTERVAL: Duration = Duration::from_millis(10);

/// Signals the thread that created it, from the time limit until it is dropped. Interruptible system calls then fail with `EINTR`.
pub(super) struct Deadline(libc::timer_t);

impl Deadline {
    pub(super) fn after(limit: Duration) -> io::Result<Self> {
        // SAFETY: `sigevent` consists of integers and pointers, for which zero is valid.
        let mut event: libc::sigevent = unsafe { std::mem::zeroed() };
        event.sigev_notify = libc::SIGEV_THREAD_ID;
        event.sigev_signo = signal()?;
        event.sigev_notify_thread_id = rustix::thread::gettid().as_raw_nonzero().get();
        let mut timer = std::ptr::null_mut();
        // SAFETY: both pointers are valid for the duration of the call.
        if unsafe { libc::timer_create(libc::CLOCK_MONOTONIC, &raw mut event, &raw mut timer) } != 0 {
            return Err(io::Error::last_os_error());
        }
        let deadline = Self(timer);
        let times = libc::itimerspec { it_value: timespec(limit), it_interval: timespec(REPEAT_INTERVAL) };
        // SAFETY: the timer exists, and the old value may be null.
        if unsafe { libc::timer_settime(deadline.0, 0, &raw const times, std::ptr::null_mut()) } != 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(deadline)
    }
}

impl Drop for Deadline {
    fn drop(&mut self) {
        // SAFETY: the timer exists, and is not used again.
        unsafe { libc::timer_delete(self.0) };
    }
}

fn timespec(time: Duration) -> libc::timespec {
    libc::timespec { tv_sec: time.as_secs() as _, tv_nsec: time.subsec_nanos().into() }
}

/// A signal whose handler does nothing, and which does not restart system calls.
fn signal() -> io::Result<libc::c_int> {
    extern "C" fn ignore(_: libc::c_int) {}
    static IS_INSTALLED: OnceLock<bool> = OnceLock::new();
    let number = libc::SIGRTMIN();
    let install = || {
        // SAFETY: a zeroed `sigaction` has no flags and an empty mask, and the handler is async-signal-safe.
        unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            action.sa_sigaction = ignore as extern "C" fn(libc::c_int) as usize;
            libc::sigaction(number, &raw const action, std::ptr::null_mut()) == 0
        }
    };
    if *IS_INSTALLED.get_or_init(install) { Ok(number) } else { Err(io::Error::other("cannot install a signal handler")) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    #[test]
    fn a_blocked_system_call_is_interrupted() {
        let (mut reader, _writer) = std::io::pipe().expect("a pipe");
        let _deadline = Deadline::after(Duration::from_millis(1)).expect("a timer");
        // The first signals arrive before the call.
        std::thread::sleep(REPEAT_INTERVAL / 2);
        assert_eq!(reader.read(&mut [0]).map_err(|error| error.kind()), Err(io::ErrorKind::Interrupted));
    }
}
