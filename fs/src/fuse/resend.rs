//! The requests that one daemon leaves unanswered, and that the kernel sends to the next one (`FUSE_NOTIFY_RESEND`, since Linux 6.9).

use crate::error::FsError;
use fuser::{Errno, Request};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::OnceLock;

const FUSE_NOTIFY_RESEND: u32 = 7;
const FUSE_UNIQUE_RESEND: u64 = 1 << 63;
const OUT_HEADER_BYTES: u32 = 16;

/// The error for a handle that was not resumed, and for a process that has lost a file lock.
pub(super) const FAILED_HANDLE: Errno = Errno::EIO;

type LossHandler = Box<dyn Fn(&str) + Send + Sync>;
static ON_LOSS: OnceLock<LossHandler> = OnceLock::new();

/// Calls `handler` with the reason before any request fails because this host has lost the volume. It may end the process instead.
pub fn before_reporting_loss(handler: LossHandler) {
    let _ = ON_LOSS.set(handler);
}

pub(super) fn check_for_loss(error: &FsError) {
    if let Some(handler) = ON_LOSS.get().filter(|_| error.is_loss_of_volume()) {
        handler(&if let FsError::Withdrawn(reason) = error { reason.clone() } else { error.to_string() });
    }
}

/// Returns the requests that a dead process has read to the kernel's queue, where their senders can also be killed again.
///
/// # Errors
/// The kernel is too old, or the connection has ended.
pub fn resend_unanswered(connection: &OwnedFd) -> io::Result<()> {
    let header = [OUT_HEADER_BYTES, FUSE_NOTIFY_RESEND, 0, 0].map(u32::to_ne_bytes);
    Ok(rustix::io::write(connection, header.as_flattened()).map(drop)?)
}

/// Whether an earlier daemon has read this request.
pub(super) fn is_resent(request: &Request) -> bool {
    request.request_id().0 & FUSE_UNIQUE_RESEND != 0
}

/// The ID with which the request was first sent.
pub(super) fn first_id(request: &Request) -> u64 {
    request.request_id().0 & !FUSE_UNIQUE_RESEND
}

/// Whether a test has lifted the limits on how often a mount resumes. Never true in a release.
pub fn is_unlimited() -> bool {
    cfg!(feature = "fault-injection") && std::env::var_os("LUNA_UNLIMITED_RESUMES").is_some()
}
