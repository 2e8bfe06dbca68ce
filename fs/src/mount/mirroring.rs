//! Connects a file system to its mirror, and keeps the handles of applications in it.

use super::Fs;
use crate::file::mirror::table::{Entry, Handle};
use crate::file::{Mirror, OpenFile};
use crate::metadata::rule::Rule;
use luna_format::Ino;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

fn describe(fs: &Fs, file: &OpenFile, number: u64, request: u64) -> Entry {
    Entry::Handle(Handle {
        number,
        generation: file.inode.generation.load(SeqCst),
        flags: file.how.flags(),
        is_append_only: file.is_append_only.load(SeqCst),
        is_disk: file.is_disk.load(SeqCst),
        is_standing_by: fs.is_standing_by(file),
        request,
    })
}

impl Fs {
    /// From now on, nothing that is acknowledged depends on this process. Call it while no request is in progress, and only when all changes
    /// of the previous daemon are durable.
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
        let number = mirror.new_handle_number();
        let entry = describe(self, &file, number, request);
        mirror.table.lock().add(file.ino(), entry);
        self.files.insert_as(number, file);
        number
    }

    /// Like [`Self::add_handle`], for an existing file. Until [`Self::note_use`], the handle may be the destination of a migration.
    /// That is never so for one that uses the page cache, which other handles may have filled.
    pub(crate) fn add_unused_handle(self: &Arc<Self>, file: Arc<OpenFile>, request: u64) -> u64 {
        let Some(mirror) = self.io.mirror.get().filter(|_| !file.how.cached) else { return self.add_handle(file, request) };
        let ino = file.ino();
        // Until a migration has ended, QEMU has the image open read-only.
        let may_await_migration = file.how.direct || file.is_disk.load(SeqCst);
        file.is_unused.store(true, SeqCst);
        let number = self.add_handle(file, request);
        mirror.table.lock().add(ino, Entry::UnusedHandle { number });
        if may_await_migration {
            let fs = Arc::clone(self);
            self.pool.spawn_background(move || fs.note_source(ino, number));
        }
        number
    }

    /// The destination of a live migration takes no lock until it takes over, so only its source tells it from a VM without locks.
    fn note_source(&self, ino: Ino, handle: u64) {
        let (Some(mirror), Ok(Some(writer))) = (self.io.mirror.get(), self.remote_qemu_writer(ino)) else { return };
        let mut table = mirror.table.lock();
        if table.entries_of(ino).any(|entry| entry == Entry::UnusedHandle { number: handle }) {
            table.add(ino, Entry::Source { handle, writer });
        }
    }

    /// Call it before a request changes the file through this handle, or fills the page cache.
    pub fn note_use(&self, file: &OpenFile, number: u64) {
        if let Some(mirror) = self.io.mirror.get().filter(|_| file.is_unused.load(SeqCst) && !self.io.disabled.contains(Rule::NoteUse)) {
            mirror.table.lock().remove(file.ino(), |entry| entry == Entry::UnusedHandle { number });
            file.is_unused.store(false, SeqCst);
        }
    }

    /// Adds the open files and the attached images of a running mount to its new mirror.
    pub(crate) fn mirror_open_files(&self, mirror: &Mirror) {
        for (number, file) in self.files.all() {
            mirror.reserve_handle_number(number);
            let entry = describe(self, &file, number, 0);
            mirror.table.lock().add(file.ino(), entry);
        }
        for inode in self.inodes.all().iter().filter(|inode| inode.is_attached()) {
            mirror.table.lock().add(inode.ino, Entry::Attachment);
        }
    }

    /// Closes a handle, which may have failed or been closed before.
    pub fn close_handle(self: &Arc<Self>, ino: Ino, number: u64) {
        if let Some(mirror) = self.io.mirror.get() {
            mirror.table.lock().remove(ino, |entry| entry.handle() == Some(number));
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
