//! What administrators and backups do beside the guests: undelete, `luna freeze`, `luna split`, the daily defragmentation, and
//! the comparison behind `luna export`.
//!
//! None of this may change the content of a file, so the oracle only learns of a restored name, and of what a freeze has made durable.

use super::guest::GuestContext;
use super::oracle::data::{CELL, CELLS};
use super::oracle::names::{Got, Op};
use super::report::{Feature, JobReport, Make};
use super::work::{Call, Maintenance};
use luna_dlm::Threads as _;
use luna_format::attribute::INHERITED;
use luna_format::inode::FLAG_SNAPSHOT;
use luna_format::retained::Cause;
use luna_format::{BLOCK_BYTES, Ino};
use luna_fs::file::OpenFile;
use luna_fs::metadata::{extent, inode};
use luna_fs::{FsError, Runtime as _};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Snapshots can make an image share its blocks again as fast as a split copies them.
const MAX_SPLIT_STEPS: u32 = 8;
/// The blocks of a deleted snapshot are usually free after this time.
const SWEEP_TIME: Duration = Duration::from_millis(100);

impl GuestContext {
    pub(super) fn maintain(&self, task: &Maintenance) {
        let result = match task {
            Maintenance::Undelete { directory, name } => self.undelete(*directory, name),
            Maintenance::Quiesce { duration_ms } => self.quiesce(Duration::from_millis(*duration_ms)),
            Maintenance::Refill { root } => self.refill(*root),
            Maintenance::Split(image) => self.split(*image),
            Maintenance::DefragPass { image, directory } => self.defragment_in_place(*image, *directory),
            Maintenance::Export { image, directory, changes } => self.export(*image, *directory, changes),
        };
        match result {
            // The file is a snapshot, or its inode number has been reused.
            Ok(()) | Err(FsError::Invalid("not an image that can have snapshots" | "not snapshots or clones of the same image")) => {}
            Err(error) => _ = self.errno(task, &error),
        }
    }

    fn with_open<T>(&self, ino: Ino, body: impl FnOnce(&Arc<OpenFile>) -> Result<T, FsError>) -> Result<T, FsError> {
        let file = self.fs.open_wait(ino, libc::O_RDONLY | libc::O_DIRECT)?;
        let result = body(&file);
        self.fs.close_file(file);
        result
    }

    /// Deletes a name, and gives it to any retained image.
    fn undelete(&self, directory: Ino, name: &str) -> Result<(), FsError> {
        self.name(Op::Unlink(directory, name.to_owned()));
        let mut images = self.fs.undelete().list()?;
        // Truncated content is retained in a new inode, which the oracle does not know.
        images.retain(|image| image.note.as_ref().is_some_and(|note| note.cause != Cause::Truncated));
        let Some(image) = images.get(self.id() as usize % images.len().max(1)).map(|image| image.attr) else { return Ok(()) };
        self.with_open(image.ino, |_| {
            if self.name(Op::Restore((image.ino, image.generation), directory, name.to_owned())) == Some(Got::Done) {
                self.report(JobReport::Used(Feature::Undelete));
                self.fs.review_open_file(image.ino)?;
                self.session(image.ino, libc::O_RDONLY | libc::O_DIRECT, &[Call::Read(0, CELLS)]);
            }
            Ok(())
        })
    }

    /// Replaces the file that fills the volume or the quota, if there is one. The new one needs the space that the old one retains.
    fn refill(&self, root: Ino) -> Result<(), FsError> {
        let Some(Got::Ino(filler, _)) = self.name(Op::Lookup(root, "full".into())) else { return Ok(()) };
        // An empty file would not be retained.
        self.session(filler, libc::O_RDWR, &[Call::Reserve(0, 8)]);
        self.name(Op::Unlink(root, "full".into()));
        self.fs.volume.retention().count_retained_blocks()?;
        self.fill(root);
        Ok(())
    }

    /// One host's part of `luna freeze`. The other hosts keep running, as they do until the request has reached them.
    fn quiesce(&self, duration: Duration) -> Result<(), FsError> {
        if self.is_quiescing.swap(true, Ordering::Relaxed) {
            return Ok(());
        }
        let result = self.quiesce_alone(duration);
        self.is_quiescing.store(false, Ordering::Relaxed);
        result
    }

    fn quiesce_alone(&self, duration: Duration) -> Result<(), FsError> {
        self.fs.flush_caches()?;
        let id = self.id();
        self.report(JobReport::SyncBegins(id));
        let batch = self.fs.volume.journal.running();
        let held = self.fs.hold_writes();
        // Its own wait would be in real time.
        self.fs.finish_writes(Duration::ZERO)?;
        self.runtime.sleep(duration);
        held.stop_metadata();
        self.fs.write_back_metadata()?;
        self.fs.flush_lun()?;
        self.report(JobReport::SyncedAll(id, batch.min(self.fs.volume.journal.durable())));
        self.report(JobReport::Used(Feature::Quiesce));
        self.runtime.sleep(duration);
        Ok(())
    }

    fn split(&self, image: Ino) -> Result<(), FsError> {
        self.with_open(image, |_| {
            for step in 0..MAX_SPLIT_STEPS {
                let next = self.fs.snapshots().report(image, format!("{INHERITED}0").as_bytes(), 0)?;
                self.fs.snapshots().make_version(image, &[b"split ", &next[..]].concat(), 0)?;
                if next.starts_with(b"end") {
                    if step > 0 {
                        self.report(JobReport::Used(Feature::Split));
                    }
                    break;
                }
            }
            self.session(image, libc::O_RDONLY | libc::O_DIRECT, &[Call::Read(0, CELLS)]);
            Ok(())
        })
    }

    /// Displaces some blocks, frees their homes, and runs the daily pass while a guest overwrites the same blocks once more.
    fn defragment_in_place(&self, image: Ino, directory: Ino) -> Result<(), FsError> {
        const FLAGS: i32 = libc::O_RDWR | libc::O_DIRECT;
        let writes = [9, 2, 13, 5].map(|block| Call::Write(block * 8, block * 8 + 8));
        self.with_open(image, |_| {
            let snapshot = format!("daily{}", self.id());
            self.session(image, FLAGS, &[Call::Write(0, CELLS)]);
            self.make_version(Make::Snapshot, image, directory, snapshot.clone());
            self.session(image, FLAGS, &writes);
            self.name(Op::Unlink(directory, snapshot));
            self.runtime.sleep(SWEEP_TIME);

            let guest = self.clone();
            let calls: Vec<Call> = writes.iter().flat_map(|write| [Call::Pause(1 + self.id() % 8), write.clone()]).collect();
            self.runtime.spawn(Box::new(move || guest.session(image, FLAGS, &calls)));
            if self.fs.defragmenter().defragment_within_budget(image, (CELLS * CELL) as u64)?.moved_bytes > 0 {
                self.report(JobReport::Used(Feature::DefragPass));
            }
            self.session(image, FLAGS, &[Call::Read(0, CELLS)]);
            Ok(())
        })
    }

    /// Takes a snapshot before and after some changes, checks an incremental backup between them, and deletes the first one.
    fn export(&self, image: Ino, directory: Ino, changes: &[Call]) -> Result<(), FsError> {
        self.with_open(image, |_| {
            let take = |name: &str| {
                self.make_version(Make::Snapshot, image, directory, name.to_owned());
                if let Some(Got::Ino(ino, _)) = self.name(Op::Lookup(directory, name.to_owned())) {
                    Ok(ino)
                } else {
                    Err(FsError::NotFound)
                }
            };
            let base = format!("base{}", self.id());
            let result = self.with_open(take(&base)?, |old| {
                self.session(image, libc::O_RDWR | libc::O_DIRECT, changes);
                self.with_open(take(&format!("next{}", self.id()))?, |new| self.check_increment(old, new))
            });
            self.name(Op::Unlink(directory, base));
            result
        })
    }

    /// The old snapshot and the listed changes must add up to the new snapshot.
    fn check_increment(&self, old: &Arc<OpenFile>, new: &Arc<OpenFile>) -> Result<(), FsError> {
        if self.fs.run(|tx| Ok(inode::get(tx, old.ino())?.flags & inode::get(tx, new.ino())?.flags & FLAG_SNAPSHOT == 0))? {
            return Ok(());
        }
        let read = |file| self.fs.pread(file, 0, (CELLS * CELL) as u32, |_| ());
        let expected = read(new)?;
        let mut restored = read(old)?;
        restored.resize(expected.len(), 0);
        let has_changed = restored != expected;
        let mut position = Some(0);
        while let Some(from) = position {
            let (changes, next) = self.fs.run(|tx| extent::compare(tx, old.ino(), new.ino(), from))?;
            for change in changes {
                let offset = |block: u64| (block as usize * BLOCK_BYTES).min(expected.len());
                let range = offset(change.start)..offset(change.start + change.len);
                if change.has_data {
                    restored[range.clone()].copy_from_slice(&expected[range]);
                } else {
                    restored[range].fill(0);
                }
            }
            position = next;
        }
        if restored != expected {
            self.report(JobReport::Failed(format!("the changes from snapshot {} to {} are incomplete", old.ino(), new.ino())));
        } else if has_changed {
            self.report(JobReport::Used(Feature::Export));
        }
        Ok(())
    }
}
