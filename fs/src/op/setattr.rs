//! Changes permissions, owner and times. Sizes are changed in `file::truncate`.

use super::attr::{Attr, Cred};
use super::{S_IFMT, S_ISGID, S_ISUID, S_IXGRP, is_dir};
use crate::error::Step;
use crate::metadata::change_time::stamp;
use crate::metadata::transaction::{Effect, Tx};
use crate::metadata::{acl, inode, lock_names, protection};
use luna_dlm::Mode;
use luna_format::Ino;

/// A time for `setattr`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum When {
    /// Current time of this host.
    Now,
    /// Nanoseconds since 1970.
    Set(i64),
}

/// The attributes to change; `None`: keep.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SetAttr {
    /// Permission bits. File type bits are ignored.
    pub mode: Option<u32>,
    /// Owner's user ID.
    pub uid: Option<u32>,
    /// Group ID.
    pub gid: Option<u32>,
    /// Access time.
    pub atime: Option<When>,
    /// Modification time.
    pub mtime: Option<When>,
    /// Change time; `None`: current time. It never becomes earlier.
    pub ctime: Option<When>,
}

/// Changes attributes. As chown(2) says, a new owner or group clears the setuid bit of a file, and the setgid bit if
/// the group may execute the file. Exception: the caller also sets the mode.
pub fn setattr(tx: &mut Tx<'_>, ino: Ino, set: &SetAttr, cred: &Cred) -> Step<Attr> {
    tx.need(lock_names::inode(ino), Mode::Ex)?;
    if *set == SetAttr::default() {
        return super::getattr(tx, ino);
    }
    let old = inode::get(tx, ino)?;
    let is_touch = *set == SetAttr { atime: Some(When::Now), mtime: Some(When::Now), ..SetAttr::default() };
    if is_touch { protection::require_mutable(&old) } else { protection::require_unprotected(&old) }?;
    let now = tx.now_ns;
    let at = |w: When| match w {
        When::Now => now,
        When::Set(ns) => ns,
    };
    inode::update(tx, ino, |i| {
        i.uid = set.uid.unwrap_or(i.uid);
        i.gid = set.gid.unwrap_or(i.gid);
        match set.mode {
            Some(mode) => {
                i.mode = (i.mode & S_IFMT) | (mode & 0o7777);
                if !is_dir(i.mode) && cred.lacks_group(i.gid) {
                    i.mode &= !S_ISGID;
                }
            }
            None if (set.uid.is_some() || set.gid.is_some()) && !is_dir(i.mode) => {
                i.mode &= if i.mode & S_IXGRP != 0 { !(S_ISUID | S_ISGID) } else { !S_ISUID };
            }
            None => {}
        }
        i.atime_ns = set.atime.map_or(i.atime_ns, at);
        i.mtime_ns = set.mtime.map_or(i.mtime_ns, at);
        let changed = stamp(i, now);
        if let Some(When::Set(ns)) = set.ctime {
            i.ctime_ns = changed.max(ns);
        }
    })?;
    if set.mode.is_some() {
        acl::copy_within_mode(tx, ino, ino)?;
    }
    tx.effect(Effect::Inode(ino));
    super::getattr(tx, ino)
}
