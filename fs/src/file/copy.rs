//! copy_file_range(2) inside the daemon: the application never sees the data.
//!
//! Invariant: the locks of the two inodes are never held at the same time. Otherwise two copies in opposite directions would deadlock. So
//! the copy is not atomic, and may be short. A hole is copied as a hole only past the end of the target file.

use crate::error::FsError;
use crate::file::OpenFile;
use crate::file::io::FileIo;
use crate::file::pages::InodeAccess;
use crate::volume::Wait;
use luna_dlm::Mode;
use luna_format::BLOCK_U64;
use luna_format::inode::MAX_SIZE;
use parking_lot::{Condvar, Mutex};
use std::sync::Arc;

/// Bytes copied per step.
const STEP_BYTES: u64 = 1 << 20;
/// Bytes copied per call, so that the application can handle signals between two calls.
const MAX_BYTES_PER_CALL: u64 = 64 << 20;

impl FileIo {
    /// Copies up to `len` bytes and returns how many were copied. Waits for locks.
    pub(crate) fn copy_range(
        self: &Arc<Self>,
        (from, mut at): (&OpenFile, u64),
        (to, mut target): (&OpenFile, u64),
        len: u64,
    ) -> Result<u64, FsError> {
        let mut left = len.min(MAX_BYTES_PER_CALL);
        let mut copied = 0;
        while left > 0 {
            match self.copy_step((from, at), (to, target), left.min(STEP_BYTES)) {
                Ok(0) => break,
                Ok(n) => {
                    at += n;
                    target += n;
                    left -= n;
                    copied += n;
                }
                Err(_) if copied > 0 => break,
                Err(e) => return Err(e),
            }
        }
        Ok(copied)
    }

    fn copy_step(self: &Arc<Self>, (from, at): (&OpenFile, u64), (to, target): (&OpenFile, u64), len: u64) -> Result<u64, FsError> {
        let hold = |f: &OpenFile, mode| {
            let got = self.volume.locks.hold(f.inode.handle.name(), mode);
            got.map(InodeAccess::Held).map_err(|e| FsError::Withdrawn(e.to_string()))
        };
        let source = {
            let access = hold(from, from.read_mode())?;
            let _io_guard = self.lock_shared(&from.inode);
            let mapping = self.map_range(&from.inode, &access, at / BLOCK_U64, (at + len).div_ceil(BLOCK_U64))?;
            let left = mapping.size.saturating_sub(at).min(len);
            if left == 0 {
                return Ok(0);
            }
            let empty = !mapping.is_inline && !mapping.runs().is_empty() && mapping.runs().iter().all(|r| r.kind.data().is_none());
            (left, empty)
        };
        let (n, empty) = source;
        if empty && self.extend_with_hole(to, target, n)? {
            return Ok(n);
        }
        let bytes = self.read_wait(from, at, n as u32)?;
        if bytes.is_empty() {
            return Ok(0);
        }
        // Release the lock between attempts. Other hosts could be waiting for it while they hold the lock of a directory in which files
        // must be deleted to make space.
        self.volume.until_space(|| self.write_internal(&to.inode, &hold(to, Mode::Ex)?, target, &bytes)).map(u64::from)
    }

    /// If the file ends at or before `from`, extends it by a hole up to `from + n`. Returns `false` if it has data there, which the caller
    /// must overwrite. The size is read and changed under one lock: otherwise another host could append in between and lose its data.
    fn extend_with_hole(&self, file: &OpenFile, from: u64, n: u64) -> Result<bool, FsError> {
        let end = from.checked_add(n).filter(|end| *end <= MAX_SIZE).ok_or(FsError::TooBig)?;
        let done = self.with_ex(&file.inode, Wait::Yes, |access| {
            if from < self.map_range(&file.inode, access, 0, 1)?.size {
                return Ok(Some(false));
            }
            self.mark_under(&file.inode, access, Wait::Yes)?;
            Ok(self.grow(&file.inode, access, end, Wait::Yes)?.map(|()| true))
        })?;
        done.ok_or(FsError::WouldBlock)
    }

    /// Reads and waits for the result. Not for FUSE threads.
    pub(crate) fn read_wait(self: &Arc<Self>, file: &OpenFile, offset: u64, len: u32) -> Result<Vec<u8>, FsError> {
        let slot = Arc::new((Mutex::new(None), Condvar::new()));
        let theirs = Arc::clone(&slot);
        self.read(file, offset, len, false, move |got: Result<&[u8], FsError>| {
            let (result, is_ready) = &*theirs;
            *result.lock() = Some(got.map(<[u8]>::to_vec));
            is_ready.notify_one();
        });
        self.poll_completions();
        let (result, is_ready) = &*slot;
        let mut answer = result.lock();
        loop {
            if let Some(got) = answer.take() {
                return got;
            }
            is_ready.wait(&mut answer);
        }
    }
}
