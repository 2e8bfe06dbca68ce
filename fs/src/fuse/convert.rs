//! Converts between the types of the file system and those of FUSE.
//!
//! Invariant: inode numbers are the same on both sides, except for the root directory: FUSE calls it 1. Block 1 is never an inode.

use super::killable::{Killable, Reply};
use crate::error::FsError;
use crate::op::{Attr, When};
use fuser::{Errno, FileAttr, FileType, Generation, INodeNo, Mode, ReplyEmpty, ReplyXattr, TimeOrNow};
use luna_format::Ino;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The FUSE number of an inode.
pub(super) fn to_fuse(ino: Ino, root: Ino) -> u64 {
    if ino == root { 1 } else { ino }
}

/// The inode number for a FUSE number.
pub(super) fn to_ino(n: INodeNo, root: Ino) -> Ino {
    if n.0 == 1 { root } else { n.0 }
}

/// The errno of an error. Damage and LUN errors are logged here, because the replies that report them pass through this function.
pub(super) fn errno(e: &FsError) -> Errno {
    super::resend::check_for_loss(e);
    match e {
        FsError::Corrupt(_) | FsError::Damaged { .. } | FsError::Lun(_) | FsError::Invalid("operation restarted without end") => {
            tracing::error!(error = %e, "FUSE request failed");
        }
        _ => tracing::trace!(error = %e, "FUSE request failed"),
    }
    Errno::from_i32(e.errno())
}

/// Replies with an error, or lets `send` reply with a value. Does nothing if the request was abandoned.
pub(super) fn reply_with<T, R: Reply>(got: Result<T, FsError>, reply: Killable<R>, send: impl FnOnce(T, R)) {
    let Some(reply) = reply.take() else { return };
    match got {
        Ok(value) => reply.send(|reply| send(value, reply)),
        Err(e) => reply.error(errno(&e)),
    }
}

/// Replies to a request that returns no data.
pub(super) fn reply_empty(got: Result<(), FsError>, reply: Killable<ReplyEmpty>) {
    reply_with(got, reply, |(), reply| reply.ok());
}

/// Replies to setxattr(2). The kernel turns EAGAIN into EOPNOTSUPP there, which a command would take to mean that the volume does not
/// support snapshots.
pub(super) fn reply_setxattr(got: Result<(), FsError>, reply: Killable<ReplyEmpty>) {
    reply_empty(got.map_err(|e| if matches!(e, FsError::WouldBlock) { FsError::Busy } else { e }), reply);
}

/// Replies with an extended attribute, or with its length if the application asks for that (`size` is 0).
pub(super) fn reply_xattr(got: Result<Vec<u8>, FsError>, size: u32, reply: Killable<ReplyXattr>) {
    reply_with(got, reply, |value, reply| match size {
        0 => reply.size(value.len() as u32),
        _ if value.len() <= size as usize => reply.data(&value),
        _ => reply.error(Errno::from_i32(libc::ERANGE)),
    });
}

/// The file type in a mode.
pub(super) fn file_type(mode: u32) -> FileType {
    match mode >> 12 & 0o17 {
        0o04 => FileType::Directory,
        0o12 => FileType::Symlink,
        0o01 => FileType::NamedPipe,
        0o14 => FileType::Socket,
        0o02 => FileType::CharDevice,
        0o06 => FileType::BlockDevice,
        _ => FileType::RegularFile,
    }
}

/// The inverse of [`file_type`].
pub(super) fn type_bits(kind: FileType) -> u32 {
    match kind {
        FileType::Directory => libc::S_IFDIR,
        FileType::Symlink => libc::S_IFLNK,
        FileType::NamedPipe => libc::S_IFIFO,
        FileType::Socket => libc::S_IFSOCK,
        FileType::CharDevice => libc::S_IFCHR,
        FileType::BlockDevice => libc::S_IFBLK,
        FileType::RegularFile => libc::S_IFREG,
    }
}

/// Permissions or a umask as a number.
pub(super) fn mode_bits(mode: Mode) -> u32 {
    mode.bits().into()
}

fn time(ns: i64) -> SystemTime {
    let d = Duration::from_nanos(ns.unsigned_abs());
    let t = if ns >= 0 { UNIX_EPOCH.checked_add(d) } else { UNIX_EPOCH.checked_sub(d) };
    t.unwrap_or(UNIX_EPOCH)
}

/// Nanoseconds since 1970, limited to the range of `i64`.
pub(super) fn nanos(t: SystemTime) -> i64 {
    match t.duration_since(UNIX_EPOCH) {
        Ok(d) => i64::try_from(d.as_nanos()).unwrap_or(i64::MAX),
        Err(e) => i64::try_from(e.duration().as_nanos()).map_or(i64::MIN, |n| -n),
    }
}

/// The new time in a setattr request.
pub(super) fn new_time(t: TimeOrNow) -> When {
    match t {
        TimeOrNow::Now => When::Now,
        TimeOrNow::SpecificTime(t) => When::Set(nanos(t)),
    }
}

/// Attributes for a reply.
pub(super) fn attr(a: &Attr, root: Ino) -> FileAttr {
    FileAttr {
        ino: INodeNo(to_fuse(a.ino, root)),
        size: a.size,
        blocks: a.blocks512,
        atime: time(a.atime_ns),
        mtime: time(a.mtime_ns),
        ctime: time(a.ctime_ns),
        crtime: time(a.btime_ns),
        kind: file_type(a.mode),
        perm: (a.mode & 0o7777) as u16,
        nlink: a.nlink,
        uid: a.uid,
        gid: a.gid,
        rdev: a.rdev,
        blksize: a.blksize,
        flags: 0,
    }
}

/// The generation of an inode, for a reply.
pub(super) fn generation(a: &Attr) -> Generation {
    Generation(a.generation)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_survive_conversion() {
        for ns in [0, 1, -1, 1_700_000_000_123_456_789, -5_000_000_001] {
            assert_eq!(nanos(time(ns)), ns);
        }
    }

    #[test]
    fn the_root_is_one_and_nothing_else_changes() {
        assert_eq!((to_fuse(77, 77), to_ino(INodeNo(1), 77)), (1, 77));
        assert_eq!((to_fuse(78, 77), to_ino(INodeNo(78), 77)), (78, 78));
    }
}
