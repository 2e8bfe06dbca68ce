//! Changes of ACLs and of the chattr(1) flags, and the checks of those that lie outside of the operations on names.

use super::Fs;
use super::file_identity::{File, require_same};
use crate::error::FsError;
use crate::file::OpenFile;
use crate::file::open::privileges::Privileges;
use crate::metadata::{acl, inode, protection};
use crate::op::{Cred, S_ISGID};
use crate::volume::Ticket;
use luna_format::Ino;
use luna_format::acl::{ACCESS, Acl};
use luna_format::inode::PROTECTION_FLAGS;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// What fallocate(2) or copy_file_range(2) does to a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ContentChange {
    /// It only allocates space.
    Allocate,
    /// It may replace data.
    Overwrite,
}

impl Fs {
    /// Sets the ACL in the attribute `name`, or removes it. As with chmod(2), a caller outside of the file's group clears its set-group-ID bit.
    pub(crate) fn set_acl(self: &Arc<Self>, file: File, name: &[u8], value: Option<&[u8]>, caller: &Cred) -> Result<(), FsError> {
        let list = value.map(|value| Acl::decode(value).ok_or(FsError::Invalid("ACL"))).transpose()?;
        self.run(|tx| {
            acl::set(tx, file.ino, name, list.as_ref())?;
            if name == ACCESS && list.is_some() && caller.lacks_group(inode::get(tx, file.ino)?.gid) {
                inode::update(tx, file.ino, |i| i.mode &= !S_ISGID)?;
            }
            require_same(tx, &[file])
        })
    }

    /// Sets the immutable and append-only flags. The kernel has checked `CAP_LINUX_IMMUTABLE`, but only against the flags that it read before,
    /// which another host may have changed since. So a change also needs root here.
    pub(crate) fn set_protection(self: &Arc<Self>, file: File, flags: u32, caller: &Cred) -> Result<(), FsError> {
        let ((), sequence) = self.volume.run_seq(|tx| {
            require_same(tx, &[file])?;
            if caller.uid != 0 && inode::get(tx, file.ino)?.flags & PROTECTION_FLAGS != flags {
                return Err(FsError::Permission.into());
            }
            protection::set(tx, file.ino, flags)
        })?;
        self.finish([file.ino], sequence)
    }

    /// Fails with EPERM if the file is immutable or append-only. May wait for other hosts.
    ///
    /// # Errors
    /// `Permission`, and errors of reading the inode.
    pub fn require_unprotected(&self, ino: Ino) -> Result<(), FsError> {
        self.run_reading([ino], |tx| protection::require_unprotected(&inode::get(tx, ino)?))
    }

    /// Checks the flags of a file before fallocate(2) or copy_file_range(2) changes it, and removes the privileges that a write would.
    /// `caller` is called only for a file that has privileges.
    pub(crate) fn prepare_change(
        &self,
        file: &OpenFile,
        change: ContentChange,
        ticket: &Ticket,
        caller: impl FnOnce() -> Cred,
    ) -> Result<(), FsError> {
        let ino = file.ino();
        if change == ContentChange::Overwrite && file.is_append_only.load(Ordering::Relaxed) {
            return Err(FsError::Permission);
        }
        // The discards of a guest take this path, and its writes do not check the flags either.
        if file.inode.is_attached() {
            return Ok(());
        }
        let privileges = self.run_reading([ino], |tx| {
            let i = inode::get(tx, ino)?;
            match change {
                ContentChange::Allocate => protection::require_mutable(&i)?,
                ContentChange::Overwrite => protection::require_unprotected(&i)?,
            }
            Privileges::of(tx, ino, &i)
        })?;
        if privileges == Privileges::NONE {
            return Ok(());
        }
        let caller = caller();
        ticket.pin()?;
        self.run(|tx| {
            privileges.lost_to_writer(caller.uid != 0).remove(tx, ino)?;
            inode::update(tx, ino, |i| i.mode &= if caller.lacks_group(i.gid) { !S_ISGID } else { !0 })
        })?;
        self.forget_attributes([ino]);
        self.io.empty_ring()
    }
}
