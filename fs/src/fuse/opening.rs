//! Opening files for the kernel.

use super::attr_ttl::read_needs;
use super::known::KnownInodes;
use crate::error::{FsError, Step};
use crate::file::{OpenFile, OpenMode};
use crate::metadata::transaction::{LockModes, Tx};
use crate::metadata::{acl, inode, protection};
use crate::mount::{Fs, open_disks};
use crate::op::{self, Attr, Cred};
use crate::volume::{RunResult, Ticket, Wait};
use fuser::FopenFlags;
use luna_format::Ino;
use luna_format::acl::ACCESS;
use luna_format::inode::{FLAG_APPEND_ONLY, FLAG_RETAINED, Inode};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The result of a request that creates a file and opens it.
pub(super) type Opened = Result<(Attr, Arc<OpenFile>), FsError>;

/// Tells the kernel whether to use its page cache for a handle.
pub(super) fn fopen_flags(known: &KnownInodes, file: &OpenFile) -> FopenFlags {
    if !file.how.cached {
        return FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_PARALLEL_DIRECT_WRITES;
    }
    // Pages filled while the inode is in use are invalidated in time. Older ones may be stale: without this flag the kernel drops them.
    if file.inode.pages.is_present() || known.has_final_pages(file.ino()) { FopenFlags::FOPEN_KEEP_CACHE } else { FopenFlags::empty() }
}

/// Lets the kernel keep the pages of a snapshot from now on. libvirt reads the header of each one in a pool at every refresh.
pub(super) fn note_release(known: &KnownInodes, file: &OpenFile) {
    if file.how.cached && file.inode.is_snapshot.load(Ordering::Acquire) {
        known.note_final_pages(file.ino(), file.inode.generation.load(Ordering::Acquire));
    }
}

/// Opens a file and checks that its inode number was not reused. The check comes second, because an open file keeps its number.
pub(super) fn open_checked(
    fs: &Arc<Fs>,
    known: &KnownInodes,
    ino: Ino,
    how: OpenMode,
    wait: Wait,
    ticket: &Ticket,
) -> Result<Option<Arc<OpenFile>>, FsError> {
    let Some(file) = fs.open_for(ticket, ino, how, wait)? else { return Ok(None) };
    let check = |tx: &mut Tx<'_>| {
        known.check_generation(tx, ino)?;
        let i = inode::get(tx, ino)?;
        // A file handle can still lead to a deleted image while the kernel has its inode. A process that has it open may reopen it.
        if i.flags & FLAG_RETAINED != 0 && file.inode.opens.lock().total == 1 {
            return Err(FsError::Stale.into());
        }
        fs.check_damage_at_open(tx, &file)?;
        open_disks::note_open(&file, &i);
        check_protection(&i, how)
    };
    match fs.volume.run_for(ticket, &LockModes::new(), &mut read_needs(ino), wait, check) {
        Ok(RunResult::Done(is_append_only, _)) => {
            file.is_append_only.store(is_append_only, Ordering::Relaxed);
            Ok(Some(file))
        }
        other => {
            fs.close(file);
            other.map(|_| None)
        }
    }
}

/// Checks that the flags of chattr(1) allow a handle, and returns whether it may only append.
fn check_protection(i: &Inode, how: OpenMode) -> Step<bool> {
    match how {
        OpenMode { write: false, .. } => {}
        OpenMode { append: true, .. } => protection::require_mutable(i)?,
        OpenMode { .. } => protection::require_unprotected(i)?,
    }
    Ok(i.flags & FLAG_APPEND_ONLY != 0)
}

/// For open(2) with O_CREAT if the file exists. The kernel takes it for a new file and does not check its permissions, so this function
/// does. It knows only the first group of the caller.
pub(super) fn check_existing(tx: &mut Tx<'_>, a: Attr, flags: i32, cred: &Cred) -> Step<Attr> {
    if a.mode & op::S_IFMT != op::S_IFREG {
        return Err(if op::is_dir(a.mode) { FsError::IsDir } else { FsError::Exists }.into());
    }
    let access = flags & libc::O_ACCMODE;
    let writes = access != libc::O_RDONLY || flags & libc::O_TRUNC != 0;
    let wanted = u32::from(access != libc::O_WRONLY) * 4 + u32::from(writes) * 2;
    let shift = if cred.uid == a.uid { 6 } else { 3 * u32::from(cred.gid == a.gid) };
    if writes {
        protection::require_unprotected(&inode::get(tx, a.ino)?)?;
    }
    let list = if cred.uid == a.uid { None } else { acl::get(tx, a.ino, ACCESS)? };
    let granted = list.map_or(a.mode >> shift, |list| list.assured_permissions(cred.uid, cred.gid, a.gid));
    let allowed = cred.uid == 0 || granted & wanted == wanted;
    if allowed { Ok(a) } else { Err(FsError::Access.into()) }
}
