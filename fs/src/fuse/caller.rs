//! The credentials of the process that sent a request.

use crate::op::Cred;
use fuser::Request;

/// The user ID that stands for a caller without one. Only idmapped mounts send such requests, and Luna does not enable those.
const OVERFLOW_ID: u32 = 65_534;

pub(super) fn uid(req: &Request) -> u32 {
    req.uid().unwrap_or(OVERFLOW_ID)
}

/// The credentials in the request itself, which has no supplementary groups.
pub(super) fn cred(req: &Request, umask: u32) -> Cred {
    Cred { uid: uid(req), gid: req.gid().unwrap_or(OVERFLOW_ID), groups: None, umask }
}

/// Adds the supplementary groups of the thread `tid`. A thread that `/proc` does not show counts as a member of none.
pub(super) fn with_groups(cred: &Cred, tid: u32) -> Cred {
    if cred.uid == 0 {
        return cred.clone();
    }
    let status = std::fs::read(format!("/proc/{tid}/status")).unwrap_or_default();
    let status = String::from_utf8_lossy(&status);
    let listed = status.lines().find_map(|line| line.strip_prefix("Groups:")).unwrap_or_default();
    Cred { groups: Some(listed.split_whitespace().filter_map(|gid| gid.parse().ok()).collect()), ..cred.clone() }
}
