//! Keeps the daemon of a mount running while the host is short of memory, or its system disk stalls.
//!
//! The kernel may have to write dirty pages through this daemon before it can free memory. If the daemon itself waited for free memory,
//! both would wait forever. So its memory is never swapped out, its allocations never wait for a file system, and the OOM killer spares
//! it. Each of these needs a privilege; without it the mount works, but this protection is missing.
//!
//! The kernel cannot reclaim locked memory, so the daemon has to return what it no longer needs.

use rustix::mm::{MlockAllFlags, mlockall};
use rustix::process::configure_io_flusher_behavior;
use std::time::Duration;

/// A page of the program that the kernel has unmapped is locked again after this long, or after twice as long if it was also evicted.
const RELOCK_INTERVAL: Duration = Duration::from_secs(10);

/// Protects the calling thread and all threads that it starts later.
pub fn protect() {
    // ONFAULT locks a page when it is first used; otherwise the kernel would lock the whole stack of each thread
    let memory = mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT);
    let steps = [
        ("mlockall", memory.map_err(std::io::Error::from)),
        ("PR_SET_IO_FLUSHER", configure_io_flusher_behavior(true).map_err(std::io::Error::from)),
        ("oom_score_adj", std::fs::write("/proc/self/oom_score_adj", "-1000")),
    ];
    for (what, result) in steps {
        if let Err(e) = result {
            tracing::info!(what, error = %e, "no permission to protect this daemon against low memory");
        }
    }
    lock_program();
}

/// Makes this process independent of the disk that holds its program. The code that handles a failure has never run before, so the kernel
/// would otherwise have to read it at the worst moment, perhaps over the same paths that have just failed.
pub fn lock_program() {
    if let Err(error) = luna_sys::program_pages::lock() {
        log_unlocked_program(&error);
    }
}

fn log_unlocked_program(error: &std::io::Error) {
    tracing::debug!(%error, "cannot lock the program in memory, so this process stops if the system disk stalls");
}

/// Does what [`lock_program`] does, and starts a thread that repeats it. That also protects the other processes that run the same file.
///
/// Memory compaction can unmap the pages of a file although they are locked. The kernel locks them again only at their next use, and may
/// evict them until then. Reading them back can wait for the system disk, so the thread has no other job.
pub fn keep_program_locked() {
    if let Err(error) = luna_sys::program_pages::lock() {
        return log_unlocked_program(&error);
    }
    let relock_forever = || loop {
        std::thread::sleep(RELOCK_INTERVAL);
        if let Err(error) = luna_sys::program_pages::relock() {
            log_unlocked_program(&error);
        }
    };
    if let Err(error) = std::thread::Builder::new().name("relock".into()).spawn(relock_forever) {
        tracing::warn!(%error, "cannot start the thread that keeps the program in memory");
    }
}

/// Starts the thread that returns unused memory to the system. The mount works without it.
pub fn start_trimming() {
    let trim_forever = || loop {
        std::thread::sleep(luna_sys::heap::TRIM_INTERVAL);
        luna_sys::buffers::trim();
        luna_sys::heap::trim();
    };
    if let Err(error) = std::thread::Builder::new().name("memory".into()).spawn(trim_forever) {
        tracing::warn!(%error, "cannot start the thread that returns unused memory");
    }
}

/// Drops the protection that the calling thread has inherited from the daemon, so that the programs it starts do not get it.
pub fn unprotect() {
    // These fail only where `protect` has failed too.
    let _ = configure_io_flusher_behavior(false);
    let _ = std::fs::write("/proc/self/oom_score_adj", "0");
}
