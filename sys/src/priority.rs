//! The CPU priority of a mount's daemon, and the scheduling policy of the commands that only report.
//!
//! Each I/O of a guest wakes the daemon twice, for a few microseconds. On a busy host, it would wait for the time slice of a vCPU each time.
//! A negative nice value entitles it to more CPU time, and a short slice lets it preempt the running thread (Linux 6.12 and later).
//!
//! Invariant: the daemon stays in the fair scheduling class. A real-time thread that polls or spins would starve the guests on its core.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

/// A thread that never sleeps gets nine tenths of a core that it shares with one ordinary thread of its scheduling group. Between cgroups or
/// autogroups, only their weights count.
const NICE: i32 = -10;
/// Below the kernel's default, which is at least 0.7 ms. A still shorter slice gains nothing. Earlier kernels ignore it.
const SLICE_NS: u64 = 500_000;

static IS_RAISED: AtomicBool = AtomicBool::new(false);

/// Raises the priority of the calling thread, and of all threads that it starts later. A nice value or scheduling policy that the administrator
/// has chosen is kept. A successor has inherited the raised priority, and must still keep it from the programs that it starts.
///
/// # Errors
/// The process lacks `CAP_SYS_NICE`. Its priority is unchanged.
pub fn raise() -> io::Result<()> {
    // SAFETY: no memory is passed.
    let policy = unsafe { libc::sched_getscheduler(0) };
    if policy == libc::SCHED_OTHER && matches!(rustix::process::getpriority_process(None)?, 0 | NICE) {
        sched_setattr(NICE, SLICE_NS)?;
        IS_RAISED.store(true, Ordering::Relaxed);
    }
    Ok(())
}

/// Runs `start` at the ordinary priority, so that the processes that it starts do not inherit the daemon's. `SCHED_FLAG_RESET_ON_FORK` cannot do
/// this, because it also applies to new threads.
pub fn ordinary<T>(start: impl FnOnce() -> T) -> T {
    // The administrator may have changed the nice value since.
    let is_raised = IS_RAISED.load(Ordering::Relaxed) && rustix::process::getpriority_process(None) == Ok(NICE);
    let is_lowered = is_raised && sched_setattr(0, 0).is_ok();
    let started = start();
    if is_lowered {
        // This has succeeded before, with the same privileges.
        let _ = sched_setattr(NICE, SLICE_NS);
    }
    started
}

/// Changes the calling thread. A slice of 0 selects the kernel's default.
fn sched_setattr(nice: i32, slice_ns: u64) -> io::Result<()> {
    let attributes = libc::sched_attr {
        size: size_of::<libc::sched_attr>() as u32,
        sched_policy: libc::SCHED_OTHER as u32,
        sched_flags: 0,
        sched_nice: nice,
        sched_priority: 0,
        sched_runtime: slice_ns,
        sched_deadline: 0,
        sched_period: 0,
    };
    // SAFETY: the pointer leads to a live `sched_attr` that states its own size. The kernel writes to it only if that size is unsupported, and
    // this is the first version of the structure.
    let result = unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Puts the calling thread, and the threads and processes that it starts, into the scheduling policy for non-interactive work.
pub fn set_batch() {
    if policy_of(0) != libc::SCHED_IDLE {
        set_policy(libc::SCHED_BATCH);
    }
}

/// Undoes [`set_batch`].
pub fn leave_batch() {
    if policy_of(0) == libc::SCHED_BATCH {
        set_policy(libc::SCHED_OTHER);
    }
}

/// The nice value stays, so this needs no privilege.
fn set_policy(policy: libc::c_int) {
    let priority: libc::c_int = 0;
    // SAFETY: the kernel reads a `sched_param`, which is one integer. The wrapper of musl would only return ENOSYS.
    unsafe { libc::syscall(libc::SYS_sched_setscheduler, 0, policy, &raw const priority) };
}

/// The ID 0 stands for the calling thread.
fn policy_of(thread: u32) -> libc::c_int {
    // SAFETY: no memory is passed.
    let policy = unsafe { libc::syscall(libc::SYS_sched_getscheduler, thread) };
    policy as libc::c_int & !libc::SCHED_RESET_ON_FORK
}

/// Whether this thread has declared that it is not interactive. That is false for one that has exited, and for the ID 0, which FUSE gives
/// to the threads outside of this PID namespace.
pub fn is_batch(thread: u32) -> bool {
    thread != 0 && matches!(policy_of(thread), libc::SCHED_BATCH | libc::SCHED_IDLE)
}
