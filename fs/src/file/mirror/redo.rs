//! Repeats the changes that a failed daemon has left in the ring. It does not matter which of them have survived.
//!
//! Invariant: the redo leaves no writer epoch and keeps the ring as it is, so that another daemon can start over if this one fails too.

use crate::error::FsError;
use crate::file::allocation::fallocate::{FALLOC_KEEP_SIZE, FALLOC_ZERO_RANGE, Zeroing};
use crate::file::io::FileIo;
use crate::file::mirror::redo_plan::newest_content;
use crate::file::mirror::ring::{Change, Content};
use crate::file::open::open_inode::OpenInode;
use crate::file::pages::InodeAccess;
use crate::metadata::rule::Rule;
use crate::volume::Wait;
use luna_format::BLOCK_U64;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

const MAX_WRITES_IN_FLIGHT: usize = 64;

impl FileIo {
    /// `changes` are oldest first. The caller has held EX since it checked the writer epoch, and nothing else uses the file.
    pub(crate) fn redo(self: &Arc<Self>, inode: &Arc<OpenInode>, changes: &[Change]) -> Result<(), FsError> {
        if changes.is_empty() || self.disabled.contains(Rule::Redo) {
            return Ok(());
        }
        let marked_epoch = inode.marked_epoch.swap(u32::MAX, SeqCst);
        let step = if self.disabled.contains(Rule::RedoOnlyNewest) { 1 } else { changes.len() };
        let result = changes.chunks(step).try_for_each(|changes| self.apply(inode, changes));
        inode.marked_epoch.store(marked_epoch, SeqCst);
        result
    }

    fn apply(self: &Arc<Self>, inode: &Arc<OpenInode>, changes: &[Change]) -> Result<(), FsError> {
        let growing = changes.iter().filter(|change| !matches!(change.content, Content::Zeroes(mode) if mode & FALLOC_KEEP_SIZE != 0));
        let min_size = growing.map(|change| change.range.end).max().unwrap_or(0);
        let parts = newest_content(changes);
        self.volume.until_space(|| self.redo_zeroes(inode, min_size, &parts))?;
        parts.chunks(MAX_WRITES_IN_FLIGHT).try_for_each(|batch| self.redo_writes(inode, batch))
    }

    fn redo_zeroes(&self, inode: &Arc<OpenInode>, min_size: u64, parts: &[Change]) -> Result<(), FsError> {
        let access = InodeAccess::Borrowed;
        let _io_guard = self.lock_exclusive(inode);
        self.grow(inode, &access, min_size, Wait::Yes)?.ok_or(FsError::WouldBlock)?;
        let size = self.map_range(inode, &access, 0, 1)?.size.next_multiple_of(BLOCK_U64);
        for Change { range, content, .. } in parts.iter().filter(|part| part.range.start < size) {
            if let Content::Zeroes(mode) = content {
                let how = Zeroing { keeps_space: mode & FALLOC_ZERO_RANGE != 0, deferred: None };
                self.zero_range(inode, &access, range.start..range.end.min(size), how, Wait::Yes)?.ok_or(FsError::WouldBlock)?;
            }
        }
        Ok(())
    }

    fn redo_writes(self: &Arc<Self>, inode: &Arc<OpenInode>, batch: &[Change]) -> Result<(), FsError> {
        let writes = batch.iter().filter_map(|change| match &change.content {
            Content::Data(data) => Some((change.range.start, data)),
            _ => None,
        });
        self.start_writes_and_wait(writes, |(offset, data), reply| self.write_borrowed(inode, offset, data, reply))
    }
}
