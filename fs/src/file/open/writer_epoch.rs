//! The mark by which an evicted host learns that another one has used a file since. Times cannot show that, because an overwrite stores none.
//!
//! Invariant: the current writer epoch is durable in the inode before a host uses the file as a writer. That costs one journal record per file
//! and eviction.
//!
//! There is one exception, so that running VMs never wait for the recovery of another host. Until that ends, a host may go on writing under
//! a lock from before the eviction. The evicted host did not have EX then, so it has nothing to repeat in that file.

use crate::error::FsError;
use crate::file::io::FileIo;
use crate::file::open::open_inode::OpenInode;
use crate::file::pages::InodeAccess;
use crate::metadata::inode;
use crate::metadata::rule::Rule;
use crate::metadata::transaction::{LockModes, Tx};
use crate::volume::{Needs, RunResult, Ticket, Wait};
use luna_dlm::Mode;
use std::sync::atomic::Ordering::SeqCst;

impl FileIo {
    /// Whether data may be written without a new mark. The caller holds the inode lock.
    pub(in crate::file) fn is_marked_for_write(&self, inode: &OpenInode) -> bool {
        let required = self.volume.cluster.writer_epochs().recovered.max(inode.granted_epoch.load(SeqCst));
        inode.marked_epoch.load(SeqCst) >= required || self.disabled.contains(Rule::MarkAtWrite)
    }

    /// Marks a file whose lock the caller holds. Returns `false` if that needs EX, or more waiting than `wait` allows.
    pub(crate) fn mark_under(&self, inode: &OpenInode, access: &InodeAccess, wait: Wait) -> Result<bool, FsError> {
        self.store_mark(inode, Some(access), wait, &Ticket::default())
    }

    /// [`Self::mark_under`] for a change of the size or the allocation.
    pub(in crate::file) fn mark_for_resize(&self, inode: &OpenInode, access: &InodeAccess, wait: Wait) -> Result<bool, FsError> {
        Ok(self.disabled.contains(Rule::MarkAtResize) || self.mark_under(inode, access, wait)?)
    }

    /// Marks a file. Returns `false` if that needs more waiting than `wait` allows.
    pub(crate) fn mark(&self, inode: &OpenInode, wait: Wait, ticket: &Ticket) -> Result<bool, FsError> {
        self.store_mark(inode, None, wait, ticket)
    }

    fn store_mark(&self, inode: &OpenInode, access: Option<&InodeAccess>, wait: Wait, ticket: &Ticket) -> Result<bool, FsError> {
        if inode.marked_epoch.load(SeqCst) >= self.volume.cluster.writer_epochs().current {
            return Ok(true);
        }
        let given = access.map_or_else(LockModes::new, |access| access.held_locks(&inode.handle));
        let mut needs = Needs::from_iter(access.is_none().then(|| (*inode.handle.name(), Mode::Cr)));
        let store = |tx: &mut Tx<'_>| {
            if access.is_some_and(|access| access.mode() != Mode::Ex) && inode::get(tx, inode.ino)?.writer_epoch < tx.writer_epoch {
                return Ok(None);
            }
            // Otherwise this host would take its own mark for that of a rival.
            self.follow_writer_epoch();
            inode::store_writer_epoch(tx, inode.ino).map(|()| Some(tx.writer_epoch))
        };
        let RunResult::Done(Some(epoch), _) = self.volume.run_for(ticket, &given, &mut needs, wait, store)? else { return Ok(false) };
        let sequence = self.inodes.last_mark.load(SeqCst);
        if sequence > self.volume.journal.durable() && !self.disabled.contains(Rule::MarkDurably) {
            if wait != Wait::Yes {
                return Ok(false);
            }
            self.volume.sync_records_to(sequence)?;
        }
        // From now on, a journal without the mark shows that the LUN was reverted.
        self.trim_ring();
        inode.marked_epoch.fetch_max(epoch, SeqCst);
        Ok(true)
    }

    /// Notes in the mirror that this host is still serving its files in the current epoch.
    pub(crate) fn follow_writer_epoch(&self) {
        if let Some(mirror) = self.mirror.get() {
            mirror.follow_writer_epoch(self.volume.cluster.writer_epochs().current);
        }
    }
}
