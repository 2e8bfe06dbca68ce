//! Files that are created without a name (`O_TMPFILE`), and may get one with linkat(2).
//!
//! Invariant: only an orphan that was created here as such can be linked. The kernel cannot tell it from a file that another host has deleted.

use super::Fs;
use super::file_identity::{File, require_same};
use crate::error::FsError;
use crate::file::{OpenFile, OpenMode};
use crate::op::{self, Attr, Cred};
use crate::volume::{Ticket, Wait};
use luna_format::Ino;
use luna_journal::Sequence;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A reaper that happens to scan the orphans can free a new file before it is open.
const MAX_ATTEMPTS: u32 = 10;

impl Fs {
    /// Creates and opens a file without a name. May wait for other hosts.
    pub(crate) fn open_unnamed(
        self: &Arc<Self>,
        parent: File,
        mode: u32,
        how: OpenMode,
        cred: &Cred,
    ) -> Result<(Attr, Arc<OpenFile>), FsError> {
        for _ in 0..MAX_ATTEMPTS {
            let attr = self.run(|tx| {
                let attr = op::create_unnamed(tx, parent.ino, mode, cred)?;
                require_same(tx, &[parent]).map(|()| attr)
            })?;
            match self.open(attr.ino, how, Wait::Yes) {
                Ok(Some(file)) if file.inode.generation.load(Ordering::Acquire) == attr.generation => {
                    file.inode.is_unnamed.store(true, Ordering::Release);
                    return Ok((attr, file));
                }
                Ok(Some(other)) => self.close(other),
                Ok(None) | Err(FsError::Stale | FsError::IsDir) => {}
                Err(error) => {
                    (self.wake_reaper)(attr.ino);
                    return Err(error);
                }
            }
        }
        Err(FsError::Stale)
    }

    /// Whether [`Self::link_unnamed`] applies to this file. Never waits.
    pub(crate) fn is_unnamed(&self, ino: Ino) -> bool {
        self.inodes.find(ino).is_some_and(|open| open.is_unnamed.load(Ordering::Acquire) && open.opens.lock().total > 0)
    }

    /// Gives an open, unnamed file its first name. May wait for other hosts.
    pub(crate) fn link_unnamed(self: &Arc<Self>, file: File, parent: File, name: &[u8]) -> Result<(Attr, Sequence), FsError> {
        let open = self.inodes.get_used(file.ino).ok_or(FsError::NotFound)?;
        self.write_before_naming(file.ino, file.generation, &Ticket::default())?;
        let linked = self.volume.run_seq(|tx| {
            let attr = op::link_unnamed(tx, file.ino, parent.ino, name)?;
            require_same(tx, &[file, parent]).map(|()| attr)
        })?;
        open.is_unnamed.store(false, Ordering::Release);
        self.review_open_file(file.ino)?;
        Ok(linked)
    }
}
