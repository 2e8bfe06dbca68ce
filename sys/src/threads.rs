//! Stops all threads of another process.
//!
//! The kernel hands a signal for a process to one of its threads. If that one waits for a FUSE request, the others keep running.

use std::io;

/// Sends SIGSTOP to each thread of a process. One SIGCONT continues them all.
///
/// # Errors
/// The process has exited.
pub fn stop_all(pid: i32) -> io::Result<()> {
    for entry in std::fs::read_dir(format!("/proc/{pid}/task"))? {
        let Some(thread) = entry?.file_name().to_str().and_then(|name| name.parse::<i32>().ok()) else { continue };
        // SAFETY: tgkill(2) takes only integers. It fails for a thread that has exited meanwhile.
        unsafe { libc::syscall(libc::SYS_tgkill, pid, thread, libc::SIGSTOP) };
    }
    Ok(())
}
