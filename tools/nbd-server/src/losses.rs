//! What the server does when the disk below it could not store completed writes.
//!
//! Completed writes are in the page cache of this machine. If the disk rejects them, Linux counts them as stored, and reports the error to
//! one caller only. That caller may serve any host, and the lost data may be that of any other. So a failed flush or forced write is a power
//! failure for all clients: the instance token changes, and all connections end. Hosts with unflushed writes find this out when they connect
//! again, and the others go on.
//!
//! **Invariants.**
//! * No flush or forced write succeeds that ran while another one failed, or whose error the kernel has reported to another one. The kernel
//!   reports each error of the page cache once for each open file description, so the server asks a second one, [`Losses::witness`], which
//!   nothing else uses. That costs each flush and each forced write one system call, which neither reads nor writes.
//! * Without plain writes since the last loss there is nothing to lose. Then the request gets the error, and no connection ends. So a disk
//!   that keeps failing ends the connections only as long as clients go on writing.
//! * After a loss, clients read what the disk has, not what it should have: the page cache is dropped before they can connect.
//!
//! Not covered: an error of the disk's own cache is in no page cache, so only the request that has met it knows it. Another flush that begins
//! and ends before the thread of that request runs again is believed.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use rustix::fs::Advice;

use crate::shared::{Losses, Shared};
use luna_lun::is_write_protected;
use luna_lun::syscall::{is_no_space, missed_error};

impl Losses {
    pub(crate) fn new(path: PathBuf, file: &File) -> io::Result<Self> {
        // not `path`: another file may have its name by now
        let witness = File::open(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
        Ok(Self { path, witness, failures: AtomicU64::new(0), has_plain_writes: AtomicBool::new(true), turn: Mutex::default() })
    }

    /// The exported file.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Call before each plain write.
    pub(crate) fn note_plain_write(&self) {
        // reading costs less than writing to memory that all connections share
        if !self.has_plain_writes.load(Ordering::SeqCst) {
            self.has_plain_writes.store(true, Ordering::SeqCst);
        }
    }

    /// The error of the page cache since the last call.
    fn missed_error(&self) -> Option<io::Error> {
        missed_error(&self.witness)
    }
}

impl Shared {
    /// Runs a flush or a forced write. Returns its result for the client. `Err`: the connection must end without a reply.
    pub(crate) fn store(&self, cut: &AtomicBool, mut request: impl FnMut() -> io::Result<()>) -> io::Result<io::Result<()>> {
        let losses = &self.losses;
        loop {
            let before = losses.failures.load(Ordering::SeqCst);
            let result = request();
            let _turn = losses.turn.lock();
            let missed = match &self.volatile {
                Some(volatile) => volatile.missed_error(),
                None => losses.missed_error(),
            };
            if cut.load(Ordering::SeqCst) && missed.is_none() && result.is_ok() {
                return Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the server has ended this connection"));
            }
            let error = match (&missed, &result) {
                (None, Ok(())) if losses.failures.load(Ordering::SeqCst) == before => return Ok(result),
                // it ran while another request failed
                (None, Ok(())) => continue,
                // the write has found no space or was refused, so nothing was accepted
                (None, Err(error)) if is_no_space(error) || is_write_protected(error) => return Ok(result),
                (Some(error), _) | (None, Err(error)) => error,
            };
            losses.failures.fetch_add(1, Ordering::SeqCst);
            if losses.has_plain_writes.swap(false, Ordering::SeqCst) {
                self.lose_writes(error);
                return Err(io::Error::new(io::ErrorKind::ConnectionAborted, "completed writes are lost"));
            }
            if result.is_err() {
                return Ok(result);
            }
        }
    }

    /// Tells all clients that completed writes may be lost.
    fn lose_writes(&self, error: &io::Error) {
        let file = self.losses.path.display();
        let text = "the disk could not store completed writes; all clients are disconnected, and hosts with unflushed writes stop";
        tracing::error!(%file, %error, "{text}; check the disk");
        self.registry.note_loss(|| {
            // The rejected pages still have the new content, and would lose it at any time. Others may be rejected now: their writers learn of
            // this loss, so a further error means nothing.
            let _ = rustix::fs::fdatasync(&self.file);
            let _ = self.losses.missed_error();
            let _ = rustix::fs::fadvise(&self.file, 0, None, Advice::DontNeed);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Listen, ServeOptions, Server, start};
    use luna_lun::Durability;
    use luna_lun::syscall::{flush_error, force_once};

    /// Runs `work` with a server whose simulated cache fails when it is told to.
    fn with_server(work: impl FnOnce(&Server)) {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path();
        let mut options = ServeOptions::new(dir.join("disk"), Listen::Unix(dir.join("nbd.sock")));
        (options.create_bytes, options.power_cut_cache) = (Some(1 << 20), Some(16));
        let server = start(options).unwrap();
        work(&server);
    }

    /// A request meets the error of the disk, and its thread does not go on yet.
    fn meet_error(shared: &Shared) {
        let volatile = shared.volatile().unwrap();
        volatile.fail_next_flush(1);
        assert!(volatile.flush(&shared.file, shared.size()).is_err());
    }

    #[test]
    fn a_flush_beside_a_failed_one_is_not_believed() {
        with_server(|server| {
            let (shared, cut) = (&*server.shared, AtomicBool::new(false));
            let token = shared.instance();
            meet_error(shared);
            assert!(shared.store(&cut, || Ok(())).is_err(), "the kernel has reported the error to another request");
            assert_ne!(shared.instance(), token, "a client that connects now must learn of the loss");
            // nothing has been written since: the request is repeated, and no connection ends
            let mut runs = 0;
            let twice = shared.store(&cut, || {
                runs += 1;
                if runs == 1 {
                    meet_error(shared);
                }
                Ok(())
            });
            assert!(twice.unwrap().is_ok() && runs == 2);
            // another request has examined the error first
            let counted = shared.store(&cut, || {
                runs += 1;
                if runs == 3 {
                    meet_error(shared);
                    assert!(shared.store(&cut, || Ok(())).unwrap().is_ok());
                }
                Ok(())
            });
            assert!(counted.unwrap().is_ok() && runs == 4);
        });
    }

    #[test]
    fn a_write_without_space_loses_nothing_but_a_flush_does() {
        with_server(|server| {
            let (shared, cut) = (&*server.shared, AtomicBool::new(false));
            let no_space = || io::Error::from_raw_os_error(libc::ENOSPC);
            let full = shared.store(&cut, || force_once(|_| Err(no_space()), || Ok(())).map(drop));
            assert_eq!(full.unwrap().unwrap_err().raw_os_error(), Some(libc::ENOSPC));
            assert_eq!(shared.registry.losses(), 0);
            // the write cache of a thin device: the error is in no page cache, so only this request has it
            let token = shared.instance();
            assert!(shared.store(&cut, || Err(flush_error(no_space()))).is_err());
            assert_ne!(shared.instance(), token, "other hosts must learn of the loss");
            // a forced write meets the same error: there is space for its data, but not for the flush in it
            shared.losses.note_plain_write();
            let token = shared.instance();
            let write = |durability| if durability == Durability::Fua { Err(no_space()) } else { Ok(4096) };
            assert!(shared.store(&cut, || force_once(write, || Ok(())).map(drop)).is_err());
            assert_ne!(shared.instance(), token, "other hosts must learn of the loss that a forced write has found");
        });
    }

    #[test]
    fn the_kernel_reports_no_error_of_a_good_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        std::fs::write(&path, [1; 8192]).unwrap();
        let file = File::open(&path).unwrap();
        std::fs::remove_file(&path).unwrap();
        assert!(Losses::new(path, &file).unwrap().missed_error().is_none());
    }
}
