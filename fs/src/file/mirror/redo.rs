//! Repeats the changes that a failed daemon has left in the ring. It does not matter which of them have survived.
//!
//! Invariants:
//! - The redo leaves no writer epoch and keeps the ring as it is, so that another daemon can start over if this one fails too.
//! - Repeated writes change neither times nor privileges, because an application may have set those after the original write.

use crate::error::{FsError, Step};
use crate::file::allocation::fallocate::{FALLOC_KEEP_SIZE, FALLOC_ZERO_RANGE, Zeroing};
use crate::file::io::FileIo;
use crate::file::mirror::attributes::{AttributeChange, Fate};
use crate::file::mirror::redo_plan::newest_content;
use crate::file::mirror::ring::{Change, Content};
use crate::file::open::open_inode::OpenInode;
use crate::file::pages::InodeAccess;
use crate::metadata::attribute_history::Attributes;
use crate::metadata::change_time::stamp;
use crate::metadata::rule::Rule;
use crate::metadata::transaction::{Effect, Tx};
use crate::metadata::{acl, inode};
use crate::volume::Wait;
use luna_format::{BLOCK_U64, Ino};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

const MAX_WRITES_IN_FLIGHT: usize = 64;

/// How much of a file's changes is in effect after its redo.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Redone {
    All,
    /// A change of attributes is missing, because another host has changed the inode since.
    ContentOnly,
}

fn attributes_of(change: &Change) -> Option<&AttributeChange> {
    if let Content::Attributes(attributes) = &change.content { Some(attributes) } else { None }
}

fn redo_attributes(tx: &mut Tx<'_>, ino: Ino, changes: &[Change]) -> Step<Redone> {
    let Some(newest) = changes.iter().rev().find_map(attributes_of) else { return Ok(Redone::All) };
    let sets_mtime = changes.iter().rev().map_while(attributes_of).any(|change| change.sets_mtime);
    let change = AttributeChange { sets_mtime, ..newest.clone() };
    let stored = Attributes::of(&inode::get(tx, ino)?);
    let fate = if tx.meta.disabled.contains(Rule::RedoOnlyUndoneAttributes) { Fate::Undone } else { change.fate(&stored) };
    if fate == Fate::Undone {
        inode::update(tx, ino, |inode| change.new.store(inode))?;
        if change.new.mode != stored.mode {
            acl::copy_within_mode(tx, ino, ino)?;
        }
        tx.effect(Effect::Inode(ino));
    }
    Ok(if fate == Fate::Contested { Redone::ContentOnly } else { Redone::All })
}

/// Shows backups that the file has changed. The modification time stays if an application may have set it after the last write.
fn stamp_after_redo(tx: &mut Tx<'_>, ino: Ino, last: &Change) -> Step<()> {
    let now_ns = tx.now_ns;
    inode::update(tx, ino, |inode| {
        let has_later_change = inode.mtime_ns != inode.ctime_ns && last.time_ns.is_some_and(|time_ns| inode.ctime_ns > time_ns);
        stamp(inode, now_ns);
        if !has_later_change && attributes_of(last).is_none() {
            inode.mtime_ns = inode.ctime_ns;
        }
    })
}

impl FileIo {
    /// `changes` are oldest first. The caller has held EX since it checked the writer epoch, and nothing else uses the file.
    pub(crate) fn redo(self: &Arc<Self>, inode: &Arc<OpenInode>, changes: &[Change]) -> Result<Redone, FsError> {
        let Some(last) = changes.last().filter(|_| !self.disabled.contains(Rule::Redo)) else { return Ok(Redone::All) };
        let access = InodeAccess::Borrowed;
        let (redone, _) =
            self.transact(inode, &access, Wait::Yes, |tx| redo_attributes(tx, inode.ino, changes))?.ok_or(FsError::WouldBlock)?;
        let marked_epoch = inode.marked_epoch.swap(u32::MAX, SeqCst);
        self.keep_times(inode, !self.disabled.contains(Rule::KeepTimesInRedo));
        let step = if self.disabled.contains(Rule::RedoOnlyNewest) { 1 } else { changes.len() };
        let result = changes.chunks(step).try_for_each(|changes| self.apply(inode, changes));
        self.keep_times(inode, false);
        inode.marked_epoch.store(marked_epoch, SeqCst);
        self.transact(inode, &access, Wait::Yes, |tx| stamp_after_redo(tx, inode.ino, last))?;
        result.map(|()| redone)
    }

    fn keep_times(&self, inode: &OpenInode, keeps: bool) {
        inode.keeps_times.store(keeps, SeqCst);
        let inodes = &mut self.volume.meta.lock().inodes_keeping_times;
        if keeps {
            inodes.insert(inode.ino);
        } else {
            inodes.remove(&inode.ino);
        }
    }

    fn apply(self: &Arc<Self>, inode: &Arc<OpenInode>, changes: &[Change]) -> Result<(), FsError> {
        let growing = changes.iter().filter(|change| !matches!(change.content, Content::Zeroes(mode) if mode & FALLOC_KEEP_SIZE != 0));
        let min_size = growing.map(|change| change.range.end).max().unwrap_or(0);
        let mut parts = newest_content(changes);
        // Discards come first if there are any, because the writes may need their space.
        if parts.iter().all(|part| matches!(part.content, Content::Data(_))) {
            self.redo_appends(inode, &mut parts)?;
        }
        self.volume.until_space(|| self.redo_zeroes(inode, min_size, &parts))?;
        parts.chunks(MAX_WRITES_IN_FLIGHT).try_for_each(|batch| self.redo_writes(inode, batch))
    }

    /// Writes and removes the parts that continue the end of the file. They go one at a time, so that a failure leaves no gap of zeroes.
    fn redo_appends(self: &Arc<Self>, inode: &Arc<OpenInode>, parts: &mut Vec<Change>) -> Result<(), FsError> {
        let mut size = self.map_range(inode, &InodeAccess::Borrowed, 0, 1)?.size;
        while let Some(index) = parts.iter().position(|part| part.range.contains(&size)) {
            size = parts[index].range.end;
            self.redo_writes(inode, &[parts.remove(index)])?;
        }
        Ok(())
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
