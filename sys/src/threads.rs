//! Starts the threads of this process, and stops all threads of another one.

use std::io;
use std::sync::mpsc::{Receiver, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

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

/// Runs a call that may never return, such as a read of a device without paths, in a thread with this name. Returns `None` if it takes
/// longer than `limit`. The thread then continues, so `work` must be harmless at any later time.
///
/// # Errors
/// The process cannot have more threads.
pub fn finish_within<T: Send + 'static>(name: &str, limit: Duration, work: impl FnOnce() -> T + Send + 'static) -> io::Result<Option<T>> {
    Ok(spawn_with_result(name, work)?.recv_timeout(limit).ok())
}

/// Like [`finish_within`], for concurrent calls that share one time limit. The results are in the order of `calls`. A call whose thread
/// cannot be started counts as late.
pub fn finish_all_within<T: Send + 'static>(
    name: &str,
    limit: Duration,
    calls: impl IntoIterator<Item = impl FnOnce() -> T + Send + 'static>,
) -> Vec<Option<T>> {
    let started = Vec::from_iter(calls.into_iter().map(|work| spawn_with_result(name, work)));
    let deadline = Instant::now() + limit;
    started.into_iter().map(|result| result.ok()?.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok()).collect()
}

fn spawn_with_result<T: Send + 'static>(name: &str, work: impl FnOnce() -> T + Send + 'static) -> io::Result<Receiver<T>> {
    let (sender, result) = channel();
    spawn(name, move || drop(sender.send(work())))?;
    Ok(result)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_that_hangs_does_not_hide_the_results_of_later_ones() {
        let (_never_sent, blocked) = channel();
        let (sender, ready) = channel();
        sender.send(7).expect("a receiver");
        let calls = [blocked, ready].map(|input| move || input.recv().ok());
        assert_eq!(finish_all_within("luna-test", Duration::from_secs(2), calls), [None, Some(Some(7))]);
    }
}
