//! Copies a write into the append buffer of its file (`file/write/appends.rs`). Never blocks.

use super::pending::{PendingWrite, WriteReply};
use super::plan::place_in_buffer;
use super::request::{Buffering, WriteRequest};
use crate::error::FsError;
use crate::file::blocks_of;
use crate::file::io::FileIo;
use crate::file::open::open_inode::OpenInode;
use crate::file::pages::{InodeAccess, PageUse};
use crate::file::write::append_buffer::{Place, PutResult};
use crate::metadata::rule::Rule;
use crate::volume::{Ticket, Wait};
use luna_dlm::Mode;
use luna_format::inode::{BODY_BYTES, MAX_SIZE};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The limit on buffered data across all files of a mount. Above it, writes are not buffered.
const MAX_BUFFERED_BYTES: u64 = 256 << 20;

impl FileIo {
    /// Whether a write of whole blocks inside the file replaces no data, and is part of an ascending series of such writes. The holes that the
    /// series skips need new leaves after the reply, so the volume must have room for them.
    fn continues_filling(&self, inode: &OpenInode, request: &WriteRequest) -> bool {
        if request.origin.buffering() != Buffering::AppendsAndHoles || inode.is_attached() {
            return false;
        }
        let (first, end) = request.blocks();
        let is_empty =
            Self::cached_mapping(inode, first, end).is_some_and(|mapping| mapping.runs().iter().all(|run| run.kind.data().is_none()));
        is_empty && inode.appends.note_filling(request.offset..request.end()) && self.volume.has_space_to_spare()
    }

    /// Allocates the blocks and copies the data, if the write suits the buffer and every lock and block that it needs is available.
    pub(super) fn try_buffer(
        &self,
        inode: &Arc<OpenInode>,
        request: &WriteRequest,
        data: &[u8],
        ticket: &Ticket,
    ) -> Option<(InodeAccess, PutResult)> {
        let has_lost_writes = || inode.write_losses.check(request.origin.known_losses()).is_err();
        if request.origin.buffering() == Buffering::Never || has_lost_writes() {
            return None;
        }
        let loaded_size = || Some(inode.cache.read()).filter(|cache| cache.loaded).map(|cache| cache.size);
        let first_guess = match loaded_size() {
            Some(size) => place_in_buffer(request, size, inode.appends.end())?,
            None => Place::Tail,
        };
        if first_guess == Place::Holes && !self.continues_filling(inode, request) {
            return None;
        }
        let access = inode.try_access(Mode::Ex, PageUse::None).filter(|_| self.is_marked_for_write(inode))?;
        let _no_pages = inode.pages.try_direct_write()?;
        let _io_guard = inode.io_lock.try_lock_to_append()?;
        self.volume.check_active().ok()?;
        // The size grows before the buffer closes, so it is read second.
        let buffer_end = inode.appends.end();
        let size = loaded_size().or_else(|| Some(self.map_range(inode, &access, 0, 1).ok()?.size))?;
        let place = place_in_buffer(request, size, buffer_end).filter(|place| *place != Place::Holes || first_guess == Place::Holes)?;
        let end = size.max(buffer_end);
        let pos = if request.is_append() { end } else { request.offset };
        let write_end = pos.checked_add(data.len() as u64).filter(|write_end| *write_end <= MAX_SIZE)?;
        if self.appended.load(Ordering::Acquire) > MAX_BUFFERED_BYTES {
            return None;
        }
        ticket.pin().ok()?;
        let (first, last) = blocks_of(pos, data.len() as u64);
        if !Self::cached_mapping(inode, first, last).is_some_and(|m| m.is_allocated()) {
            if self.map_range(inode, &access, first, last).ok()?.is_inline {
                // Small files stay inline. Only an empty file whose first write is too large for the inode is converted here.
                let outgrows_inode = end == 0 && write_end > BODY_BYTES as u64;
                if !outgrows_inode || !self.inline_to_extents(inode, &access, Wait::No).ok()? {
                    return None;
                }
            }
            self.allocate_range(inode, &access, end, (first, last), Wait::No).ok()??;
        }
        if !request.keeps(inode.cache.read().privileges) {
            return None;
        }
        inode.note_write(self.volume.now_ns());
        let size_if_allowed = || {
            let size = loaded_size();
            // A loss closes the buffer, so this sees every one that precedes the write.
            if !self.is_gate_closed() && !has_lost_writes() { size } else { None }
        };
        let put = self.put_and_record(inode, (pos, place), data, size_if_allowed)?;
        Some((access, PutResult { fills_last_block: place == Place::Holes && write_end == size, ..put }))
    }

    /// Copies the data into the buffer and, if the mount has a mirror, into the ring. It ends up in both or in neither.
    fn put_and_record(
        &self,
        inode: &OpenInode,
        (pos, place): (u64, Place),
        data: &[u8],
        size: impl Fn() -> Option<u64>,
    ) -> Option<PutResult> {
        let Some(mirror) = self.mirror.get() else {
            return inode.appends.put(&inode.io_lock, &self.appended, (pos, place), data, size, |_| ());
        };
        if inode.is_attached() {
            return None;
        }
        let mut draft = Some(mirror.ring.draft_buffered(pos, data)?);
        let put = inode.appends.put(&inode.io_lock, &self.appended, (pos, place), data, size, |entries| {
            if let Some(draft) = draft.take() {
                entries.extend(mirror.ring.publish_buffered(draft, self.origin_of_change(inode)));
            }
            if self.disabled.contains(Rule::KeepBufferedEntries) {
                self.release_buffered(inode, entries);
            }
        });
        if let Some(unused) = draft {
            mirror.ring.cancel(unused);
        }
        put
    }

    /// Replies immediately, unless the buffer is full; then the reply waits until part of the buffer has been written.
    ///
    /// The write that fills the last block of a file waits for the whole buffer. It is the last call whose error `qemu-img convert` notices.
    pub(super) fn reply_buffered(
        self: &Arc<Self>,
        inode: &Arc<OpenInode>,
        (_access, put): (InodeAccess, PutResult),
        write: PendingWrite<'_, impl WriteReply>,
    ) {
        self.counters.buffered.fetch_add(1, Ordering::Relaxed);
        if put.starts {
            self.write_full_chunks(Arc::clone(inode));
        }
        let len = write.request.len;
        let reply = write.reply;
        let reply = move |result: Result<(), FsError>| reply(result.map(|()| len));
        if put.fills_last_block {
            let io = Arc::clone(self);
            let inode = Arc::clone(inode);
            let known_losses = write.request.origin.known_losses();
            return self.pool.spawn_disk(move || {
                // On a full LUN, the data waits in the buffer.
                let _ = io.has_stuck_appends(&inode);
                reply(inode.write_losses.check(known_losses));
            });
        }
        if let Some(reply) = if put.is_full { inode.appends.delay(reply) } else { Some(reply) } {
            reply(Ok(()));
        }
    }
}
