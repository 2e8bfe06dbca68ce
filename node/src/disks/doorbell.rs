//! Lets the thread that watches attached images sleep until something needs it.

use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec};
use rustix::fs::inotify;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::task::Wake;
use std::time::Duration;

/// Rings when a thread asks for it, and when a process opens or closes a watched device node.
pub(crate) struct Doorbell {
    event: OwnedFd,
    /// `None` if the host has run out of inotify instances. The watcher then notices opens at its next periodic check.
    inotify: Option<OwnedFd>,
}

impl Doorbell {
    pub(crate) fn new() -> io::Result<Arc<Self>> {
        let event = rustix::event::eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let inotify = inotify::init(inotify::CreateFlags::CLOEXEC | inotify::CreateFlags::NONBLOCK).ok();
        Ok(Arc::new(Self { event, inotify }))
    }

    /// Never blocks.
    pub(crate) fn ring(&self) {
        let _ = rustix::io::write(&self.event, &1_u64.to_ne_bytes());
    }

    /// Rings whenever this device node is opened or closed. The watch ends when the node is removed.
    pub(crate) fn watch_node(&self, node: &Path) {
        if let Some(inotify) = &self.inotify {
            let _ = inotify::add_watch(inotify, node, inotify::WatchFlags::OPEN | inotify::WatchFlags::CLOSE);
        }
    }

    /// Returns whether the doorbell has rung since the last call, after waiting up to `timeout` for that.
    pub(crate) fn wait(&self, timeout: Duration) -> bool {
        let sources = || std::iter::once(&self.event).chain(&self.inotify);
        let mut polled: Vec<PollFd<'_>> = sources().map(|fd| PollFd::new(fd, PollFlags::IN)).collect();
        match rustix::event::poll(&mut polled, Timespec::try_from(timeout).ok().as_ref()) {
            Ok(0) => false,
            Ok(_) => {
                for fd in sources() {
                    let _ = rustix::io::read(fd, &mut [0_u8; 4096]);
                }
                true
            }
            Err(_) => {
                std::thread::sleep(timeout.min(Duration::from_millis(10)));
                true
            }
        }
    }
}

impl Wake for Doorbell {
    fn wake(self: Arc<Self>) {
        self.ring();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.ring();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_rings_once_for_a_waker_and_for_an_open() {
        let doorbell = Doorbell::new().expect("an eventfd");
        assert!(!doorbell.wait(Duration::ZERO));
        std::task::Waker::from(Arc::clone(&doorbell)).wake();
        assert!(doorbell.wait(Duration::from_mins(1)));
        assert!(!doorbell.wait(Duration::ZERO));
        let dir = tempfile::tempdir().expect("a directory");
        let node = dir.path().join("file");
        std::fs::write(&node, "").expect("a file");
        doorbell.watch_node(&node);
        assert!(!doorbell.wait(Duration::ZERO));
        drop(std::fs::File::open(&node));
        assert!(doorbell.wait(Duration::from_mins(1)));
    }
}
