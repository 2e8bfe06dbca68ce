//! READ and WRITE requests.
//!
//! Invariant: a transfer of the page cache is never abandoned. Its pages serve all processes, not only the one whose ID the request has.

use super::convert::{reply_with, to_ino};
use super::killable::{Killable, Reply};
use super::request::FuseRequest;
use super::resend::FAILED_HANDLE;
use crate::error::FsError;
use crate::file::{OpenFile, OpenMode, SECTOR, WriteOptions};
use fuser::{Errno, FileHandle, INodeNo, LockOwner, OpenFlags, ReplyData, ReplyWrite, WriteFlags};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// What a read and a write have in common.
pub(super) struct Transfer {
    /// The thread that has sent the request.
    pub(super) tid: u32,
    pub(super) fh: FileHandle,
    pub(super) offset: u64,
    pub(super) flags: OpenFlags,
    /// The kernel sends one if an application transfers data, and none for its page cache.
    pub(super) lock_owner: Option<LockOwner>,
}

/// Whether the file is not known to lack data. Otherwise its gaps would be read as zeroes.
pub(super) fn is_whole(file: &Arc<OpenFile>) -> bool {
    file.check_no_lost_writes().is_ok()
}

/// Whether an O_DIRECT request covers partial sectors. Local file systems reject such requests, and QEMU relies on that to probe the
/// required alignment. Without the error, it would turn each sector that a guest writes into a 4 KiB read-modify-write.
fn is_misaligned(flags: OpenFlags, offset_or_len: u64) -> bool {
    flags.0 & libc::O_DIRECT != 0 && !offset_or_len.is_multiple_of(SECTOR)
}

impl FuseRequest<'_> {
    fn watch_transfer<R: Reply>(&self, tid: u32, is_page: bool, reply: R) -> Killable<R> {
        if is_page { Killable::unwatched(self.watcher.count(reply)) } else { self.watcher.watch(tid, reply) }
    }

    pub(super) fn read_data(&self, Transfer { tid, fh, offset, flags, lock_owner }: Transfer, size: u32, reply: ReplyData) {
        let is_page = lock_owner.is_none();
        let is_refused = !is_page && is_misaligned(flags, offset | u64::from(size));
        let file = if is_page { self.used_file(fh) } else { self.file(fh).filter(|_| !self.failed_processes.has_thread(tid)) };
        let Some(file) = file.filter(is_whole) else { return reply.error(FAILED_HANDLE) };
        let reply = self.watch_transfer(tid, is_page, reply);
        let timer = file.inode.usage.begin(offset);
        self.fs.io.read_within_limit(&file, offset, size, is_page, move |got: Result<&[u8], FsError>| match got {
            // A misaligned read at the end of the file is not an error: applications read until they get 0 bytes, even if the size is not a
            // multiple of 512.
            Ok(bytes) if is_refused && !bytes.is_empty() => reply.error(Errno::EINVAL),
            got => reply_with(got, reply, |bytes, reply| timer.read(bytes.len(), || reply.data(bytes))),
        });
    }

    pub(super) fn write_data(&self, transfer: Transfer, ino: INodeNo, data: &[u8], write_flags: WriteFlags, reply: ReplyWrite) {
        let Transfer { tid, fh, offset, flags, lock_owner } = transfer;
        let is_writeback = write_flags.contains(WriteFlags::FUSE_WRITE_CACHE);
        // Use the flags of this request: fcntl(2) may have changed those of open(2), and RWF_DSYNC applies to a single write.
        let OpenMode { sync, append, direct, .. } = OpenMode::from_flags(flags.0);
        // The offset of an append is not known yet.
        if !is_writeback && is_misaligned(flags, data.len() as u64 | if append { 0 } else { offset }) {
            return reply.error(Errno::EINVAL);
        }
        let ino = to_ino(ino, self.root);
        let has_lost_lock = if is_writeback { self.failed_processes.may_have_mapped(ino) } else { self.failed_processes.has_thread(tid) };
        let file = self.used_file(fh).filter(|f| f.ino() == ino && !has_lost_lock);
        let Some(file) = file else { return reply.error(FAILED_HANDLE) };
        if (is_writeback || !append) && file.is_append_only.load(Ordering::Relaxed) {
            return reply.error(Errno::EPERM);
        }
        if !is_writeback && !is_whole(&file) {
            return reply.error(FAILED_HANDLE);
        }
        if !direct && !sync {
            file.written_by.add(lock_owner.map(|owner| owner.0));
        }
        let kill_priv = write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID);
        let options = WriteOptions { is_writeback, kill_priv, sync, direct, append: Some(append) };
        let reply = self.watch_transfer(tid, is_writeback, reply);
        let timer = file.inode.usage.begin(offset);
        luna_sys::lane::note_payload(data);
        self.fs.io.write_within_limit(&file, offset, data, options, reply.ticket(), move |got: Result<u32, FsError>| {
            reply_with(got, reply, |n, reply| timer.write(n, || reply.written(n)));
        });
    }
}
