//! Identifies a file across transactions, so that an operation notices if the inode number was reused or the permissions changed meanwhile.

use crate::error::{FsError, Step};
use crate::metadata::inode;
use crate::metadata::transaction::Tx;
use luna_format::Ino;

/// Who can read a file: its read permissions, owner and group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Deserialize, serde::Serialize)]
pub(crate) struct Readers {
    pub(super) mode: u32,
    pub(super) uid: u32,
    pub(super) gid: u32,
}

impl Readers {
    pub(crate) fn of(mode: u32, uid: u32, gid: u32) -> Self {
        Self { mode: mode & 0o444, uid, gid }
    }
}

/// A file as it was when the command began.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct File {
    pub(crate) ino: Ino,
    pub(crate) generation: u64,
    /// Who could read it when the caller proved its access. `None` if the caller has it open or may write it.
    pub(crate) readers: Option<Readers>,
}

impl File {
    pub(crate) fn new(ino: Ino, generation: u64) -> Self {
        Self { ino, generation, readers: None }
    }
}

/// A command may wait for seconds until a failed host is recovered. Meanwhile a file may be removed, and its number used for another one. Or
/// the caller may have lost the right to read it.
pub(super) fn require_same(tx: &mut Tx<'_>, files: &[File]) -> Step<()> {
    for file in files {
        let i = inode::get(tx, file.ino)?;
        if i.generation != file.generation || file.readers.is_some_and(|then| then != Readers::of(i.mode, i.uid, i.gid)) {
            return Err(FsError::Stale.into());
        }
    }
    Ok(())
}
