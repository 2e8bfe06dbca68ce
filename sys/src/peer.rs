//! The process at the other end of a Unix socket.
//!
//! rustix's `socket_peercred` must not be used for this. It stores the PID in a non-zero type, but the kernel reports 0 for a process outside
//! the caller's PID namespace.

use std::io;
use std::os::fd::{AsFd, AsRawFd};

/// The value of `SO_PEERCRED`.
#[derive(Clone, Copy, Debug)]
pub struct Peer {
    /// `None` if the process is not visible, as when a container connects to a service of its host.
    pub pid: Option<i32>,
    /// Its effective user ID.
    pub uid: u32,
}

impl Peer {
    /// The peer of a connected socket.
    ///
    /// # Errors
    /// The descriptor is not a socket.
    pub fn of(socket: impl AsFd) -> io::Result<Self> {
        let mut credentials = libc::ucred { pid: 0, uid: u32::MAX, gid: u32::MAX };
        let mut len = size_of::<libc::ucred>() as libc::socklen_t;
        let fd = socket.as_fd().as_raw_fd();
        // SAFETY: the kernel writes at most `len` bytes to `credentials`, which consists of integers.
        if unsafe { libc::getsockopt(fd, libc::SOL_SOCKET, libc::SO_PEERCRED, (&raw mut credentials).cast(), &raw mut len) } < 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(Self { pid: Some(credentials.pid).filter(|pid| *pid > 0), uid: credentials.uid })
    }
}
