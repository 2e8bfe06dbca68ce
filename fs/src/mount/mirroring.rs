//! Connects a file system to its mirror, and keeps the handles of applications in it.

use super::Fs;
use crate::file::mirror::table::{Entry, Handle};
use crate::file::{Mirror, OpenFile};
use luna_format::Ino;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

impl Fs {
    /// From now on, nothing that is acknowledged depends on this process. Call it before the first request, and only when all changes of
    /// the previous daemon are durable.
    pub fn use_mirror(&self, mirror: Arc<Mirror>) {
        mirror.ring.clear_inherited();
        crate::file::populate_zeroes();
        self.volume.meta.lock().attribute_history.get_or_insert_default();
        self.sync_names();
        let _ = self.io.mirror.set(mirror);
        self.io.follow_writer_epoch();
    }

    /// Returns the number by which the kernel refers to an open file. `request` is the ID of the request that has opened it.
    pub(crate) fn add_handle(&self, file: Arc<OpenFile>, request: u64) -> u64 {
        let Some(mirror) = self.io.mirror.get() else { return self.files.insert(file) };
        // The file may have been marked in an epoch that has only just begun.
        self.io.follow_writer_epoch();
        let handle = Handle {
            number: mirror.new_handle_number(),
            generation: file.inode.generation.load(SeqCst),
            flags: file.how.flags(),
            is_append_only: file.is_append_only.load(SeqCst),
            is_disk: file.is_disk.load(SeqCst),
            request,
        };
        mirror.table.lock().add(file.ino(), Entry::Handle(handle));
        self.files.insert_as(handle.number, file);
        handle.number
    }

    /// Closes a handle, which may have failed or been closed before.
    pub fn close_handle(self: &Arc<Self>, ino: Ino, number: u64) {
        if let Some(mirror) = self.io.mirror.get() {
            mirror.table.lock().remove(ino, |entry| match entry {
                Entry::Handle(handle) => handle.number == number,
                Entry::Lock(lock) => lock.handle == number,
                _ => entry == Entry::FailedHandle { number },
            });
        }
        if let Some(file) = self.files.remove(number) {
            self.close(file);
        }
    }

    /// Closes what the previous daemon has opened for a request, because the kernel never got the reply.
    pub(crate) fn close_unanswered(self: &Arc<Self>, request: u64) {
        let entries = self.io.mirror.get().map(|mirror| mirror.table.lock().entries());
        for (ino, entry) in entries.unwrap_or_default() {
            match entry {
                Entry::Handle(handle) if handle.request == request => self.close_handle(ino, handle.number),
                _ => {}
            }
        }
    }
}
