//! Set-ID bits and file capabilities, which a change of a file's content must remove.
//!
//! The kernel leaves this to the daemon (`FUSE_HANDLE_KILLPRIV_V2`), because its view of a file may be older than another host's change.
//! Every writer removes capabilities. A writer with `CAP_FSETID` keeps the set-ID bits.

use crate::error::{FsError, Step, Stop};
use crate::metadata::transaction::{Effect, Tx};
use crate::metadata::{inode, xattr};
use luna_format::Ino;
use luna_format::inode::{Inode, S_ISGID, S_ISUID, S_IXGRP};

const CAPABILITIES: &[u8] = b"security.capability";

/// What a file has, or what a change removes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Privileges {
    pub(crate) set_id: bool,
    pub(crate) capabilities: bool,
}

impl Privileges {
    pub(crate) const NONE: Self = Self { set_id: false, capabilities: false };

    /// What the file has.
    pub(crate) fn of(tx: &mut Tx<'_>, ino: Ino, i: &Inode) -> Step<Self> {
        let capabilities = match xattr::get_unchecked(tx, ino, CAPABILITIES) {
            Ok(_) => true,
            Err(Stop::Error(FsError::NoAttribute)) => false,
            Err(stop) => return Err(stop),
        };
        Ok(Self { set_id: i.mode & (S_ISUID | S_ISGID) != 0, capabilities })
    }

    /// The part of these privileges that a writer removes.
    pub(crate) fn lost_to_writer(self, is_unprivileged: bool) -> Self {
        Self { set_id: self.set_id && is_unprivileged, ..self }
    }

    /// Removes these privileges from the file. Needs EX, unless there are none.
    pub(crate) fn remove(self, tx: &mut Tx<'_>, ino: Ino) -> Step<()> {
        if self.capabilities {
            match xattr::remove_unchecked(tx, ino, CAPABILITIES) {
                Ok(()) | Err(Stop::Error(FsError::NoAttribute)) => {}
                Err(stop) => return Err(stop),
            }
        }
        if self.set_id {
            inode::update(tx, ino, |i| i.mode &= if i.mode & S_IXGRP != 0 { !(S_ISUID | S_ISGID) } else { !S_ISUID })?;
            tx.effect(Effect::Inode(ino));
        }
        Ok(())
    }
}
