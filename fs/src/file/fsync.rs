//! fsync(2) of files and directories.
//!
//! Invariant: after the reply everything written before the call is durable, even if another host wrote it.
//!
//! **A target that has lost its cache.** The host that wrote the lost data learns it from its next flush, and withdraws. A flush of a host
//! that only reads the file succeeds. So after a loss, its first fsync of each handle takes the lock from the hosts that write the file. A
//! host flushes before it gives up a lock, and if that fails, the lock is released by its recovery. So the fsync fails if a host has failed
//! since the loss, or since the file was opened. It need not have been a writer of this file: one error too many is better than one too
//! few.
//!
//! This check does not apply to a file that this host writes, such as the image of a local VM. There, only the loss of this host's own data
//! is an error.
//!
//! A failure that came before the loss does not count. To know the order, each host flushes once when another one has failed: a connection
//! without requests does not notice a loss.

use crate::error::FsError;
use crate::file::OpenFile;
use crate::file::io::FileIo;
use crate::file::open::losses::{HandleCache, KnownLosses};
use crate::file::open::open_inode::OpenInode;
use crate::metadata::lock_names;
use crate::metadata::rule::Rule;
use crate::volume::{Ticket, Wait};
use luna_dlm::{Mode, Name};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// No lease is longer than this, so by then every host that wrote before a cache loss has flushed or was evicted. A handle that is opened
/// later need not check with the other hosts, and a later host failure has another cause.
const LOSS_SETTLING_TIME: Duration = Duration::from_hours(2);

impl FileIo {
    pub(crate) fn new_handle_cache(&self) -> HandleCache {
        let known = self.follow_losses();
        let is_settled = self.volume.monotonic().saturating_sub(known.noticed) > LOSS_SETTLING_TIME;
        HandleCache { losses: AtomicU64::new(if is_settled { known.count } else { 0 }), failure: self.volume.cluster.newest_failure() }
    }

    /// Called every second. If a host has failed, finds out whether the target had lost its cache before.
    pub(crate) fn follow_failures(&self) {
        let failure = self.volume.cluster.newest_failure();
        let known = self.cache_losses.0.lock().newest_failure;
        if failure != known && self.volume.disk.flush().is_ok() {
            self.follow_losses();
            self.cache_losses.0.lock().newest_failure = failure;
        }
    }

    pub(super) fn follow_losses(&self) -> KnownLosses {
        let count = self.volume.disk.cache_losses();
        let mut known = self.cache_losses.0.lock();
        if known.count != count {
            known.count = count;
            known.failure_before = known.newest_failure;
            known.noticed = self.volume.monotonic();
        }
        *known
    }

    /// Fails if this host only reads the file, and the target may have lost data of another host. `None`: it would have to wait for that
    /// host, but `wait` is [`Wait::No`].
    fn check_other_hosts(&self, file: &OpenFile, wait: Wait, ticket: &Ticket) -> Result<Option<()>, FsError> {
        let known = self.follow_losses();
        // The usage counters alone are not enough, because they are updated after the reply.
        let has_written = file.inode.recently_written.load(Ordering::Relaxed) || file.inode.usage.has_written();
        if has_written || file.cache.losses.load(Ordering::Acquire) == known.count {
            return Ok(Some(()));
        }
        let name = file.inode.handle.name();
        if self.volume.locks.try_hold(name, Mode::Pr).is_none() {
            if wait != Wait::Yes {
                return Ok(None);
            }
            drop(self.volume.hold_for(ticket, name, Mode::Pr)?);
        }
        ticket.pin()?;
        file.cache.losses.store(known.count, Ordering::Release);
        let is_lost = self.volume.cluster.newest_failure() > known.failure_before.max(file.cache.failure);
        if is_lost { Err(FsError::Lost) } else { Ok(Some(())) }
    }

    /// fsync(2) and fdatasync(2) of an open file. Also fails if data was lost before. For the result, see [`Self::sync_file`].
    ///
    /// A loss is reported only once, so an abandoned request leaves it for the next one.
    pub(crate) fn sync_handle(&self, file: &OpenFile, data_only: bool, wait: Wait, ticket: &Ticket) -> Result<Option<()>, FsError> {
        file.has_flushed.store(true, Ordering::Relaxed);
        if self.sync_file(&file.inode, data_only, wait, ticket)?.is_none() || self.check_other_hosts(file, wait, ticket)?.is_none() {
            return Ok(None);
        }
        ticket.pin()?;
        if self.can_write_through {
            file.inode.flush_pattern.note_flush();
        }
        self.report_lost(file).map(Some)
    }

    /// Fails if appended data of the file was lost, once for each handle.
    pub(crate) fn report_lost(&self, file: &OpenFile) -> Result<(), FsError> {
        self.losses.check(file.ino(), &file.known_lost, true)
    }

    /// The error that the next fsync(2) of this handle will report.
    pub(crate) fn lost(&self, file: &OpenFile) -> Option<FsError> {
        self.losses.check(file.ino(), &file.known_lost, false).err()
    }

    /// Fails if appended data of the file was lost and that has not been reported to any application.
    pub(crate) fn report_unknown_loss(&self, ino: luna_format::Ino) -> Result<(), FsError> {
        self.losses.check(ino, &self.losses.reported(ino).into(), true)
    }

    /// Another host may have changed the inode and not written back yet. It does so when it releases its EX lock, so getting CR is enough.
    /// Returns `false` if that would have to wait, but `wait` is [`Wait::No`].
    fn wait_for_write_back(&self, name: &Name, wait: Wait, ticket: &Ticket) -> Result<bool, FsError> {
        if self.volume.locks.try_hold(name, Mode::Cr).is_some() {
            return Ok(true);
        }
        if wait == Wait::Yes {
            drop(self.volume.hold_for(ticket, name, Mode::Cr)?);
        }
        Ok(wait == Wait::Yes)
    }

    /// fsync(2) and fdatasync(2): makes the data and the metadata that leads to it durable, whichever host wrote them. `None`: it would
    /// have to wait for another host, but `wait` is [`Wait::No`].
    pub(crate) fn sync_file(&self, inode: &Arc<OpenInode>, data_only: bool, wait: Wait, ticket: &Ticket) -> Result<Option<()>, FsError> {
        if !self.wait_for_write_back(inode.handle.name(), wait, ticket)? {
            return Ok(None);
        }
        if !self.disabled.contains(Rule::FlushAppendsOnFsync) && !self.flush_appends(inode, wait) {
            return Ok(None);
        }
        if !data_only && inode.pending_mtime.load(Ordering::Acquire) != 0 {
            if inode.handle.available_mode() == Mode::Ex {
                self.write_mtime(inode, Wait::No)?;
            } else {
                self.publish_mtime(inode);
            }
        }
        // Below PR, other hosts may have written since the last flush without this host's knowledge, and so may the kernel through a direct
        // mapping. Both cases require a flush.
        let is_bypassed = inode.bypass.passthroughs.has_any() && !self.disabled.contains(Rule::FlushDirectWritesOnFsync);
        if is_bypassed || !inode.handle.available_mode().covers(Mode::Pr) {
            self.volume.note_data_write_of(inode.ino);
        }
        self.sync_own_changes(inode, data_only).map(Some)
    }

    /// Makes the data of a file that this host has sent to the LUN durable, with the metadata that leads to it.
    pub(crate) fn sync_own_changes(&self, inode: &OpenInode, data_only: bool) -> Result<(), FsError> {
        let name = inode.handle.name();
        // The transaction of an unacknowledged write may be the only one that has the modification time of earlier writes.
        let seq = if data_only { self.volume.meta.lock().last_awaited_change(name) } else { self.volume.last_change(name) }.unwrap_or(0);
        self.volume.sync_file_to(inode.ino, seq.max(inode.awaited_change.load(Ordering::SeqCst)))
    }

    /// fsync(2) of a directory: makes its entries durable. `None`: it would have to wait for another host, but `wait` is [`Wait::No`].
    pub(crate) fn sync_dir(&self, ino: luna_format::Ino, wait: Wait, ticket: &Ticket) -> Result<Option<()>, FsError> {
        if !self.wait_for_write_back(&lock_names::inode(ino), wait, ticket)? {
            return Ok(None);
        }
        let seq = self.volume.last_change(&lock_names::inode(ino)).unwrap_or(0);
        self.volume.sync_records_to(seq).map(Some)
    }

    /// Puts the pending modification time into the value block of the lock. Other hosts that share the file read it there.
    pub(crate) fn publish_mtime(&self, inode: &OpenInode) {
        if let Some(value) = inode.mtime_value() {
            self.volume.locks.contribute(&lock_names::inode(inode.ino), &value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::OpenMode;
    use crate::op::{self, Cred};
    use crate::testkit::hosts::{hosts, quiet_hosts};
    use crate::volume::Abandonable;

    #[test]
    fn abandoned_requests_on_a_file_stop_waiting_for_another_host() {
        let hosts = hosts(2, |_| None);
        let fs = Arc::clone(&hosts[0].fs);
        let root = fs.volume.sb().root_ino;
        let create = |name: &[u8]| fs.run(|tx| op::create(tx, root, name, 0o644, 0, &Cred::default())).expect("create").ino;
        let closed = create(b"closed");
        let file = fs.open_wait(create(b"open"), libc::O_WRONLY).expect("open");
        let take = |ino| hosts[1].fs.volume.locks.hold(&lock_names::inode(ino), Mode::Ex).expect("the lock");
        let _holds = [root, closed, file.ino()].map(take);
        let request = Arc::new(Abandonable::new(()));
        request.abandon();
        let ticket = Ticket::new(request);
        let waiter = std::thread::spawn(move || {
            [
                fs.open_for(&ticket, closed, OpenMode::from_flags(libc::O_RDONLY), Wait::Yes).map(drop),
                fs.io.sync_handle(&file, false, Wait::Yes, &ticket).map(drop),
                fs.io.sync_dir(root, Wait::Yes, &ticket).map(drop),
                fs.io.fallocate_for(&ticket, &file, 0, 0, 4096, Wait::Yes).map(drop),
            ]
        });
        luna_wait::wait_until("the thread is free", Duration::from_mins(1), || waiter.is_finished()).expect("ends");
        let results = waiter.join().expect("no panic");
        assert!(results.iter().all(|result| matches!(result, Err(FsError::Interrupted))), "{results:?}");
    }

    #[test]
    fn an_abandoned_fsync_or_rename_leaves_a_loss_unreported() {
        let hosts = quiet_hosts(1);
        let fs = &hosts[0].fs;
        let root = fs.volume.sb().root_ino;
        let a = fs.run(|tx| op::create(tx, root, b"f", 0o644, 0, &Cred::default())).expect("create");
        let file = fs.open_wait(a.ino, libc::O_WRONLY).expect("open");
        fs.io.losses.add(a.ino, a.generation, &FsError::Lost);
        let request = Arc::new(Abandonable::new(()));
        request.abandon();
        let ticket = Ticket::new(request);
        std::assert_matches!(fs.io.sync_handle(&file, false, Wait::Yes, &ticket), Err(FsError::Interrupted));
        std::assert_matches!(fs.write_before_rename(root, b"f", &ticket), Err(FsError::Interrupted));
        std::assert_matches!(fs.fsync(&file), Err(FsError::Lost));
        fs.close(file);
    }
}
