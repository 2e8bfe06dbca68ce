//! Keeps acknowledged changes from being lost with the daemon, on a mount that has a mirror or the option `sync`.
//!
//! Invariant: before the reply to a change of a file's content, either the change is in the ring, or the file's metadata is durable and the
//! ring has no older write to it. Before the reply to a change of attributes, that change is in the ring or durable.

use crate::error::{FsError, Step};
use crate::file::extent_cache::Coverage;
use crate::file::io::FileIo;
use crate::file::mirror::Mirror;
use crate::file::mirror::attributes::AttributeChange;
use crate::file::mirror::ring::{BufferedEntry, Origin};
use crate::file::mirror::table::Entry;
use crate::file::open::open_inode::OpenInode;
use crate::file::open::privileges::Privileges;
use crate::file::write::pending::{BoxedReply, WriteReply};
use crate::file::write::request::WriteRequest;
use crate::metadata::attribute_history::Attributes;
use crate::metadata::extent::{Run, RunKind};
use crate::metadata::inode;
use crate::metadata::rule::Rule;
use crate::metadata::transaction::Tx;
use luna_format::Ino;
use luna_format::inode::MAX_SIZE;
use luna_journal::Sequence;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};

/// Whether a write will probably change no metadata. A wrong guess costs a copy or a wait, but is safe.
fn seems_overwrite(inode: &OpenInode, request: &WriteRequest) -> bool {
    let cache = inode.cache.read();
    let (first, end) = request.blocks();
    let is_written = |run: &Run| matches!(run.kind, RunKind::Written(_));
    request.alignment.overwrites_in_place()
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
    keeps_mode && !request.origin.is_mapped_pages() && request.end() <= MAX_SIZE
}

/// Keeps the present handles of a file from being resumed, because only this daemon knows that their next fsync must fail.
fn note_lost_appends(mirror: &Mirror, ino: Ino) {
    let mut table = mirror.table.lock();
    let entries: Vec<Entry> = table.entries_of(ino).collect();
    for entry in &entries {
        let Entry::Handle(handle) = entry else { continue };
        let note = Entry::LostAppends { handle: handle.number };
        if !entries.contains(&note) {
            table.add(ino, note);
        }
    }
}

/// The result of [`FileIo::give_up_buffered`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::file) enum GivenUp {
    LeftInRing,
    Lost,
}

/// A change of attributes whose transaction has not been committed yet.
pub(crate) struct AttributeDraft {
    change: AttributeChange,
    origin: Origin,
}

impl FileIo {
    pub(in crate::file) fn origin_of_change(&self, inode: &OpenInode) -> Origin {
        Origin { ino: inode.ino, generation: inode.generation.load(SeqCst), time_ns: self.volume.now_ns() }
    }

    /// Drops the durable entries from the ring.
    pub(crate) fn trim_ring(&self) {
        if let Some(mirror) = self.mirror.get() {
            let journal = &self.volume.journal;
            mirror.ring.trim(if self.disabled.contains(Rule::TrimOnlyDurable) { journal.running() } else { journal.durable() });
        }
    }

    /// Makes all changes durable, which empties the ring except for buffered appends. Does nothing without a mirror.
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

    /// Wraps the reply to an unbuffered write at a known offset. The data must be copied now, because the buffer of the request is gone by then.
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
                    mirror.ring.publish(draft, io.origin_of_change(&inode), &inode.last_change);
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

    /// Records an unbuffered write with O_APPEND, now that its offset is known. The caller still holds its locks.
    pub(in crate::file) fn record_append(&self, inode: &OpenInode, offset: u64, data: &[u8], kept_privileges: bool) -> Result<(), FsError> {
        let Some(mirror) = self.mirror.get().filter(|_| !self.disabled.contains(Rule::RecordUnbufferedAppends)) else { return Ok(()) };
        let is_repeatable = kept_privileges && !inode.is_attached();
        let Some(draft) = is_repeatable.then(|| mirror.ring.draft_write(offset, data)).flatten() else { return self.empty_ring() };
        mirror.ring.publish(draft, self.origin_of_change(inode), &inode.last_change);
        Ok(())
    }

    /// The data of these entries has left the append buffer. Call it before the buffer closes, or a later write could leave the ring first.
    pub(in crate::file) fn release_buffered(&self, inode: &OpenInode, entries: &mut Vec<BufferedEntry>) {
        if let Some(mirror) = self.mirror.get() {
            mirror.ring.assign_batch(std::mem::take(entries), &inode.last_change);
        }
    }

    /// Deals with buffered data that cannot be written: either the next daemon repeats it, or an application gets an error.
    pub(in crate::file) fn give_up_buffered(&self, inode: &OpenInode, error: &FsError) -> GivenUp {
        let Some(mirror) = self.mirror.get() else { return GivenUp::Lost };
        if error.is_loss_of_volume() && !self.volume.is_ending() {
            // No later request may see the file without this data.
            self.volume.withdraw(&error.to_string());
            return GivenUp::LeftInRing;
        }
        if !self.disabled.contains(Rule::NoteLostAppends) {
            note_lost_appends(mirror, inode.ino);
        }
        GivenUp::Lost
    }

    /// The next daemon would not know that the present handles of this file must fail.
    pub(crate) fn exclude_handles_from_resume(&self, ino: Ino) {
        if let Some(mirror) = self.mirror.get() {
            note_lost_appends(mirror, ino);
        }
    }

    /// Whether a change of this file's attributes may go into the ring instead of waiting for the journal.
    ///
    /// Another host makes such an entry unrepeatable by any change of the inode (`attributes.rs`). So the ring takes only the changes of a
    /// file that is being written, as by `tar` or `cp -p`, and never those of a file with locks, such as the image of a running VM.
    fn may_record_attributes(&self, ino: Ino, writer_epoch: u32) -> bool {
        let Some(inode) = self.inodes.find(ino) else { return false };
        // Without the mark, a host that has failed earlier could repeat an older change, which would then pass for a later one.
        let is_marked = inode.marked_epoch.load(SeqCst) >= writer_epoch || self.disabled.contains(Rule::RecordAttributesOnlyIfMarked);
        is_marked && inode.writers.load(SeqCst) > 0 && !inode.has_posix_locks.load(SeqCst)
    }

    /// Describes the change of attributes that a transaction has made, if it belongs in the ring.
    pub(crate) fn draft_attributes(&self, tx: &mut Tx<'_>, ino: Ino, sets_mtime: bool) -> Step<Option<AttributeDraft>> {
        let earlier = tx.meta.attributes_after_crash(ino).filter(|_| tx.changed() > 0 && self.may_record_attributes(ino, tx.writer_epoch));
        let Some(earlier) = earlier else { return Ok(None) };
        let changed = inode::get(tx, ino)?;
        // An overwrite reaches the LUN at once, and must not be readable there under the earlier mode.
        if earlier.iter().any(|state| state.mode & !changed.mode & (libc::S_IRGRP | libc::S_IROTH) != 0) {
            return Ok(None);
        }
        let origin = Origin { ino, generation: changed.generation, time_ns: changed.ctime_ns };
        Ok(Some(AttributeDraft { change: AttributeChange { new: Attributes::of(&changed), earlier, sets_mtime }, origin }))
    }

    /// Replies to a change of attributes as soon as it is in the ring, or else as [`Self::after_journal`] does.
    pub(crate) fn record_attributes(
        self: &Arc<Self>,
        draft: Option<AttributeDraft>,
        batch: Sequence,
        reply: impl FnOnce(Result<(), FsError>) + Send + 'static,
    ) {
        // Without a lease, this host may have been evicted, and another one may have changed the inode already.
        let mirror = self.mirror.get().filter(|_| !self.is_synchronous.load(Relaxed) && !self.volume.cluster.awaits_lease());
        let is_recorded = mirror.zip(draft).is_some_and(|(mirror, AttributeDraft { change, origin })| {
            self.disabled.contains(Rule::RecordAttributes) || mirror.ring.publish_attributes(&change, origin, batch)
        });
        if is_recorded { reply(Ok(())) } else { self.after_journal(reply)(Ok(())) }
    }

    /// Records that fallocate(2) has zeroed a range. The caller still holds its locks.
    pub(in crate::file) fn record_zeroes(&self, inode: &OpenInode, range: Range<u64>, mode: i32) -> Result<(), FsError> {
        let Some(mirror) = self.mirror.get().filter(|mirror| !inode.is_attached() && self.needs_entries(mirror, inode)) else {
            return Ok(());
        };
        let Some(draft) = mirror.ring.draft_zeroes(range, mode) else { return self.empty_ring() };
        mirror.ring.publish(draft, self.origin_of_change(inode), &inode.last_change);
        Ok(())
    }
}
