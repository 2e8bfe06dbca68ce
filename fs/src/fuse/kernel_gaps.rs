//! The work that recent kernels do before they send a request, and that older ones leave to the file system.

use super::caller;
use crate::op::{Cred, S_ISGID};
use fuser::Request;
use luna_sys::kernel::is_at_least;

/// What the running kernel omits.
#[derive(Clone, Copy, Debug)]
pub(super) struct KernelGaps {
    /// Before Linux 5.14, two inodes with the same number and type count as one, even if their generations differ.
    pub(super) ignores_generations: bool,
    /// Without `FUSE_HANDLE_KILLPRIV_V2` (Linux 5.11), the kernel clears only the set-ID bits that it has cached, and none for direct I/O.
    pub(super) lacks_killpriv: bool,
    /// Before Linux 6.0, a user can create a set-group-ID file of any group that a directory passes on.
    keeps_new_set_group_id: bool,
}

impl KernelGaps {
    /// The handshake sets `lacks_killpriv`.
    pub(super) fn of_running() -> Self {
        Self { ignores_generations: !is_at_least([5, 14]), lacks_killpriv: false, keeps_new_set_group_id: !is_at_least([6, 0]) }
    }

    /// Whether a write or truncation must clear the set-ID bits, although the kernel has not asked for it.
    pub(super) fn must_clear_set_id(self, req: &Request) -> bool {
        self.lacks_killpriv && caller::uid(req) != 0
    }

    /// The credentials for creating a file. They include the supplementary groups if Luna must decide about the set-group-ID bit.
    pub(super) fn creator(self, req: &Request, mode: u32, umask: u32) -> Cred {
        let cred = caller::cred(req, umask);
        if self.keeps_new_set_group_id && mode & S_ISGID != 0 { caller::with_groups(&cred, req.pid()) } else { cred }
    }
}
