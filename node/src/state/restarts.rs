//! Passes `luna restart` from the control socket to the thread that can replace this process.

use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

/// A request to replace the daemon. No other one is accepted until it is dropped.
#[derive(Debug)]
pub struct RestartRequest {
    /// The new executable.
    pub program: PathBuf,
    /// The mount options to add for the new daemon, separated by commas.
    pub options: Option<String>,
    /// The command that waits for the reply.
    pub client: UnixStream,
    is_running: Arc<AtomicBool>,
}

impl Drop for RestartRequest {
    fn drop(&mut self) {
        self.is_running.store(false, Ordering::SeqCst);
    }
}

/// The restart of one mount.
#[derive(Default)]
pub(crate) struct Restarts {
    pub(crate) listener: OnceLock<Box<dyn Fn(RestartRequest) + Send + Sync>>,
    /// Applications may have files open even before this process has a file system.
    pub(crate) is_successor: AtomicBool,
    is_running: Arc<AtomicBool>,
}

impl Restarts {
    /// The listener replies to the client.
    pub(crate) fn request(&self, program: PathBuf, options: Option<String>, client: &UnixStream) -> Result<(), &'static str> {
        let listener = self.listener.get().ok_or("the daemon is still starting; try again")?;
        let client = client.try_clone().map_err(|_| "the daemon has no free file descriptor")?;
        if self.is_running.swap(true, Ordering::SeqCst) {
            return Err("another restart is in progress");
        }
        listener(RestartRequest { program, options, client, is_running: Arc::clone(&self.is_running) });
        Ok(())
    }

    pub(crate) fn is_running(&self) -> bool {
        self.is_running.load(Ordering::SeqCst)
    }
}
