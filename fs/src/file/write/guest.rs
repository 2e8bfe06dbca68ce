//! Writes to a file that is attached as a block device. The flushes of its guest may not reach this process (`FlushBypass`). Then a change of the
//! map is answered only when it is durable.

use super::pending::{BoxedReply, WriteReply};
use crate::file::io::FileIo;
use crate::file::open_inode::OpenInode;
use crate::metadata::rule::Rule;
use luna_journal::Sequence;
use std::sync::Arc;

impl FileIo {
    /// The journal batch that a change of the file must wait for before its reply.
    pub(in crate::file) fn awaited_for_guest(&self, inode: &OpenInode) -> Option<Sequence> {
        let seq = inode.bypass.flush_bypasses.has_any().then(|| self.last_change_to_sync(inode)).flatten();
        seq.filter(|_| !self.disabled.contains(Rule::JournalBeforeGuestReply))
    }

    /// The reply of a write to an attached file.
    pub(super) fn reply_for_guest(self: &Arc<Self>, inode: &Arc<OpenInode>, reply: impl WriteReply) -> BoxedReply {
        let (io, inode) = (Arc::clone(self), Arc::clone(inode));
        Box::new(move |got| match io.awaited_for_guest(&inode).filter(|_| got.is_ok()) {
            None => reply(got),
            Some(seq) => {
                let volume = Arc::clone(&io.volume);
                io.pool.spawn_transaction(move || reply(volume.sync_records_to(seq).and(got)));
            }
        })
    }
}
