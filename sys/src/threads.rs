//! Starts the threads of this process, and stops all threads of another one.

use std::io;
use std::thread::JoinHandle;

/// Starts a thread with this name.
///
/// # Errors
/// The process cannot have more threads.
pub fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    spawn_boxed(name, Box::new(work))
}

/// The standard library's code for starting a thread is large, and would otherwise be compiled again for each caller.
fn spawn_boxed(name: &str, work: Box<dyn FnOnce() + Send>) -> io::Result<JoinHandle<()>> {
    std::thread::Builder::new().name(name.to_owned()).spawn(work)
}

/// Sends SIGSTOP to each thread of a process. One SIGCONT continues them all.
///
/// The kernel hands a signal for a process to one of its threads. If that one waits for a FUSE request, the others keep running.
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
