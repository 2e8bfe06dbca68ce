//! Change times of inodes: they grow with each change, even if the clocks of the hosts differ.
//!
//! Invariant: a change time too far in the future comes from a wrong clock. It is not used for comparisons, and the
//! next change replaces it. Otherwise one wrong clock would set the times of all hosts.

use luna_format::inode::Inode;

/// How far the clock of another host may be ahead. 5 minutes, the limit that Kerberos uses.
const MAX_AHEAD_NS: i64 = 300_000_000_000;

/// Whether a change time is so far in the future that only a wrong clock can have set it.
pub(crate) fn is_wrong(ctime_ns: i64, now_ns: i64) -> bool {
    ctime_ns > now_ns.saturating_add(MAX_AHEAD_NS)
}

/// Whether a data write at `pending_ns` (0: none) is newer than the last change of the inode. An older one does not count: an application
/// may have set the time after it.
pub(crate) fn is_newer(pending_ns: i64, ctime_ns: i64, now_ns: i64) -> bool {
    pending_ns > ctime_ns || pending_ns > 0 && is_wrong(ctime_ns, now_ns)
}

/// Stores the time of a data write in the inode, if it is newer than the last change.
pub(crate) fn store_mtime(i: &mut Inode, pending_ns: i64, now_ns: i64) {
    if is_newer(pending_ns, i.ctime_ns, now_ns) {
        i.mtime_ns = pending_ns;
        i.ctime_ns = pending_ns;
    }
}

/// Sets the change time of an inode and returns it. The new time is later than the old one, unless the old one came
/// from a wrong clock.
pub(crate) fn stamp(i: &mut Inode, now_ns: i64) -> i64 {
    i.ctime_ns = if is_wrong(i.ctime_ns, now_ns) { now_ns } else { now_ns.max(i.ctime_ns.saturating_add(1)) };
    i.ctime_ns
}
