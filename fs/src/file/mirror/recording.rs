//! Keeps acknowledged changes from being lost with the daemon, on a mount that has a mirror or the option `sync`.
//!
//! Invariant: before the reply to a change of a file's content, either the change is in the ring, or the file's metadata is durable and the
//! ring has no older entry for it.

use crate::error::FsError;
use crate::file::extent_cache::Coverage;
use crate::file::io::FileIo;
use crate::file::mirror::Mirror;
use crate::file::open::open_inode::OpenInode;
use crate::file::open::privileges::Privileges;
use crate::file::write::pending::{BoxedReply, WriteReply};
use crate::file::write::request::WriteRequest;
use crate::metadata::extent::{Run, RunKind};
use crate::metadata::rule::Rule;
use luna_format::inode::MAX_SIZE;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};

/// Whether a write will probably change no metadata. A wrong guess costs a copy or a wait, but is safe.
fn seems_overwrite(inode: &OpenInode, request: &WriteRequest) -> bool {
    let cache = inode.cache.read();
    let (first, end) = request.blocks();
    let is_written = |run: &Run| matches!(run.kind, RunKind::Written(_));
    request.is_whole()
        && request.end() <= cache.size
        && match cache.extents.lookup(first, end) {
            Coverage::One(run) => is_written(&run),
            Coverage::Many(runs) => runs.iter().all(is_written),
            Coverage::Unknown => false,
        }
}

/// Whether a plain write of the same data to the same offset has the whole effect of this one.
fn can_repeat(inode: &OpenInode, request: &WriteRequest) -> bool {
    let cache = inode.cache.read();
    let keeps_mode = cache.loaded && cache.privileges == Privileges::NONE;
    keeps_mode && !request.append && !request.is_writeback && request.end() <= MAX_SIZE
}

impl FileIo {
    /// Drops the durable entries from the ring.
    pub(crate) fn trim_ring(&self) {
        if let Some(mirror) = self.mirror.get() {
            let journal = &self.volume.journal;
            mirror.ring.trim(if self.disabled.contains(Rule::TrimOnlyDurable) { journal.running() } else { journal.durable() });
        }
    }

    /// Makes all changes durable, which empties the ring. Does nothing without a mirror.
    pub(crate) fn empty_ring(&self) -> Result<(), FsError> {
        if self.mirror.get().is_some() {
            self.volume.sync_records_to(self.volume.journal.running())?;
            self.trim_ring();
        }
        Ok(())
    }

    /// Makes all changes and their data durable if the mount has the option `sync`. Call it before the reply to any change but a write.
    pub(crate) fn sync_if_synchronous(&self) -> Result<(), FsError> {
        if self.is_synchronous.load(Relaxed) { self.volume.sync_all() } else { Ok(()) }
    }

    /// Wraps the reply to a change that the ring cannot hold, so that it waits for the journal with a mirror or the option `sync`.
    pub(crate) fn after_journal<T: Send + 'static, F: FnOnce(Result<T, FsError>) + Send + 'static>(
        self: &Arc<Self>,
        reply: F,
    ) -> impl FnOnce(Result<T, FsError>) + Send + use<T, F> {
        let io = (self.mirror.get().is_some() || self.is_synchronous.load(Relaxed)).then(|| Arc::clone(self));
        move |result| match io.filter(|_| result.is_ok()) {
            Some(io) => {
                Arc::clone(&io.pool).spawn_transaction(move || reply(io.sync_if_synchronous().and_then(|()| io.empty_ring()).and(result)))
            }
            None => reply(result),
        }
    }

    /// Whether a crash could undo a write to this file, or a redo could overwrite it.
    fn needs_entries(&self, mirror: &Mirror, inode: &OpenInode) -> bool {
        let is_above_ring = || inode.last_change.load(SeqCst) > mirror.ring.trimmed();
        if is_above_ring() {
            self.trim_ring();
        }
        is_above_ring()
    }

    /// Wraps the reply to a write. The data must be copied now, because the buffer of the request is gone by then.
    pub(in crate::file) fn record_write(
        self: &Arc<Self>,
        mirror: &Mirror,
        inode: &Arc<OpenInode>,
        (request, data): (&WriteRequest, &[u8]),
        reply: impl WriteReply,
    ) -> BoxedReply {
        if self.disabled.contains(Rule::RecordOverwrites) && seems_overwrite(inode, request) {
            return Box::new(reply);
        }
        let wants_copy = (self.needs_entries(mirror, inode) || !seems_overwrite(inode, request)) && can_repeat(inode, request);
        let draft = wants_copy.then(|| mirror.ring.draft_write(request.offset, data)).flatten();
        let io = Arc::clone(self);
        let inode = Arc::clone(inode);
        Box::new(move |result| {
            match (io.mirror.get(), draft) {
                (Some(mirror), Some(draft)) if result.is_ok() => {
                    mirror.ring.publish(draft, inode.ino, inode.generation.load(SeqCst), &inode.last_change);
                }
                (Some(mirror), Some(draft)) => mirror.ring.cancel(draft),
                (Some(mirror), None) if io.needs_entries(mirror, &inode) && !io.disabled.contains(Rule::JournalIfRingIsFull) => {
                    return io.after_journal(reply)(result);
                }
                _ => {}
            }
            reply(result);
        })
    }

    /// Records that fallocate(2) has zeroed a range. The caller still holds its locks.
    pub(in crate::file) fn record_zeroes(&self, inode: &OpenInode, range: Range<u64>, mode: i32) -> Result<(), FsError> {
        let Some(mirror) = self.mirror.get().filter(|mirror| !inode.is_attached() && self.needs_entries(mirror, inode)) else {
            return Ok(());
        };
        let Some(draft) = mirror.ring.draft_zeroes(range, mode) else { return self.empty_ring() };
        mirror.ring.publish(draft, inode.ino, inode.generation.load(SeqCst), &inode.last_change);
        Ok(())
    }
}
