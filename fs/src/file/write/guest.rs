//! Writes to an attached image. With FUSE bypass, the guest's flushes may not reach the daemon (`FlushBypass`). In that case, a write that
//! changes the extent map is acknowledged only when the change is durable.
//!
//! Invariant: a new modification time is durable before the first write of an attachment changes any data. Otherwise a backup that compares
//! times would skip the image after a crash.

use super::pending::{BoxedReply, WriteReply};
use super::request::{Origin, WriteRequest};
use crate::error::FsError;
use crate::file::io::FileIo;
use crate::file::open::open_inode::OpenInode;
use crate::file::pages::InodeAccess;
use crate::metadata::change_time::stamp;
use crate::metadata::inode;
use crate::metadata::rule::Rule;
use crate::volume::Wait;
use luna_journal::Sequence;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl FileIo {
    /// The journal batch that a change of the file must wait for before its reply.
    pub(in crate::file) fn awaited_for_guest(&self, inode: &OpenInode) -> Option<Sequence> {
        let seq = inode.bypass.flush_bypasses.has_any().then(|| self.last_change_to_sync(inode)).flatten();
        seq.filter(|_| !self.disabled.contains(Rule::JournalBeforeGuestReply))
    }

    /// Stores the current time as the modification time, and waits for the journal. The caller holds EX.
    pub(in crate::file) fn store_first_mtime(&self, inode: &OpenInode, access: &InodeAccess) -> Result<(), FsError> {
        let ran = self.transact(inode, access, Wait::Yes, |tx| {
            let now = tx.now_ns;
            inode::update(tx, inode.ino, |i| i.mtime_ns = stamp(i, now))
        })?;
        let ((), seq) = ran.ok_or(FsError::WouldBlock)?;
        self.volume.sync_records_to(seq)?;
        inode.bypass.has_old_mtime.store(false, Ordering::Release);
        Ok(())
    }

    /// Wraps the reply of a write to an attached image, so that it waits for the journal if necessary. Zeroes that were not written depend
    /// on the journal too: their hole may come from a discard that a crash would undo.
    pub(super) fn reply_for_guest(self: &Arc<Self>, inode: &Arc<OpenInode>, request: &WriteRequest, reply: impl WriteReply) -> BoxedReply {
        let io = Arc::clone(self);
        let inode = Arc::clone(inode);
        let needs_durable_holes = matches!(request.origin, Origin::AttachmentZeroes(_)) && request.is_sync();
        Box::new(move |result| {
            let awaited = if needs_durable_holes { io.last_change_to_sync(&inode) } else { io.awaited_for_guest(&inode) };
            let Some(seq) = awaited.filter(|_| result.is_ok()) else { return reply(result) };
            let volume = Arc::clone(&io.volume);
            io.pool.spawn_transaction(move || reply(volume.sync_records_to(seq).and(result)));
        })
    }
}
