//! Tokens, with which a caller proves that it can read the source of a snapshot or clone.
//!
//! A command sets an extended attribute on its target, so the kernel checks only the permissions of that file.

use super::Snapshots;
use super::state::TokenKey;
use crate::error::{FsError, Step};
use crate::metadata::inode;
use crate::metadata::transaction::Tx;
use crate::mount::file_identity::{File, Readers};
use luna_format::Ino;
use std::hash::BuildHasher;
use std::time::Duration;

/// How long a token is valid after it was read.
const TOKEN_TTL: Duration = Duration::from_mins(1);

impl Snapshots<'_> {
    /// The value of the extended attribute `user.luna.token`. `caller` is the user ID.
    ///
    /// # Errors
    /// The file was removed.
    pub fn token(&self, tx: &mut Tx<'_>, ino: Ino, caller: u32) -> Step<Vec<u8>> {
        let i = inode::get(tx, ino)?;
        Ok(self.token_of((ino, i.generation), Readers::of(i.mode, i.uid, i.gid), caller))
    }

    fn token_clock(&self) -> Duration {
        self.fs.volume.monotonic() + self.state.token_key.lock().clock_offset
    }

    pub(crate) fn save_token_key(&self) -> TokenKey {
        let mut key = *self.state.token_key.lock();
        key.clock_offset = self.token_clock();
        key
    }

    pub(crate) fn restore_token_key(&self, key: TokenKey) {
        *self.state.token_key.lock() = key;
    }

    pub(crate) fn token_of(&self, (ino, generation): (Ino, u64), readers: Readers, caller: u32) -> Vec<u8> {
        self.write_token((ino, generation), readers, self.token_clock() + TOKEN_TTL, caller).into_bytes()
    }

    pub(crate) fn write_token(&self, (ino, generation): (Ino, u64), readers: Readers, end: Duration, caller: u32) -> String {
        let Readers { mode, uid, gid } = readers;
        let end = end.as_secs();
        let seal = self.state.token_key.lock().hash_one((ino, generation, readers, end, caller));
        format!("{ino}:{generation}:{mode}:{uid}:{gid}:{end}:{seal:x}")
    }

    /// The file of a token that this caller has read on this mount, and when the token expires. The file may have changed since, which
    /// `require_same` detects. Does not read the inode: if another host writes the file, that would take its lock away once more.
    pub(super) fn verify_token(&self, token: &str, caller: u32) -> Result<(File, Duration), FsError> {
        let numbers: Vec<u64> = token.split(':').take(6).map_while(|part| part.parse().ok()).collect();
        let &[ino, generation, mode, uid, gid, end] = &numbers[..] else { return Err(FsError::Invalid("a token")) };
        let readers = Readers { mode: mode as u32, uid: uid as u32, gid: gid as u32 };
        let end = Duration::from_secs(end);
        if self.write_token((ino, generation), readers, end, caller) != token {
            return Err(FsError::Stale);
        }
        Ok((File { ino, generation, readers: Some(readers) }, end))
    }

    /// The file whose content the caller wants. A token shows only for a short time that the caller can read it: a directory above it may be
    /// closed to the caller, or the caller may leave a group.
    pub(super) fn source_of(&self, token: &str, caller: u32) -> Result<File, FsError> {
        let (file, end) = self.verify_token(token, caller)?;
        if self.token_clock() < end { Ok(file) } else { Err(FsError::Stale) }
    }
}
