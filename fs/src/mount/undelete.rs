//! What `luna undelete` asks for: lists, restores and purges retained images. Only root can, through the control socket.
//!
//! Invariants:
//! - A restore replaces no file and follows no symbolic link.
//! - An image returns to its old path only through directories that belong to their former owner or to root. Missing ones are recreated
//!   with their former owner and permissions. Otherwise a user who creates a directory of that name could get at another user's data.

use super::Fs;
use super::open_disks::DeletedDisk;
use crate::error::{FsError, Step, Stop};
use crate::metadata::transaction::Tx;
use crate::metadata::{acl, inode, retained, xattr};
use crate::op::{self, Attr, Cred, SetAttr};
use crate::volume::Freed;
use luna_format::acl::{ACCESS, DEFAULT};
use luna_format::attribute::CSI_RECORD;
use luna_format::inode::{FLAG_REAPING, FLAG_RETAINED, Inode};
use luna_format::retained::{Ancestor, Note, printable};
use luna_format::{BLOCK_U64, Ino, Slot};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A deleted image that can be restored.
#[derive(Clone, Debug)]
pub struct RetainedImage {
    /// Its attributes. The retention period starts at the change time.
    pub attr: Attr,
    /// The bytes that it shares with no other image.
    pub exclusive_bytes: u64,
    /// `None` if there was no room for a note, or if it is damaged.
    pub note: Option<Note>,
    /// A host has it open, so it neither expires nor gives up its space.
    pub is_open: bool,
}

/// Why an image was not restored or purged.
#[derive(Debug, thiserror::Error)]
pub enum UndeleteError {
    /// It has expired, or was restored or freed.
    #[error("it is no longer retained")]
    NotRetained,
    /// Its note does not say where it was.
    #[error("its original path is unknown; choose a new one with --to")]
    UnknownPath,
    /// The name is taken.
    #[error("a file with that name exists; choose another name with --to")]
    Exists,
    /// The directory with this name has another owner now.
    #[error("the directory '{0}' now belongs to another user; choose the destination with --to")]
    OtherOwner(String),
    /// What has this name is missing, or is not a directory.
    #[error("'{0}' is not a directory; choose another destination with --to")]
    NotDirectory(String),
    /// A host has it open.
    #[error("a process still has it open; 'luna disks' shows on which host")]
    InUse,
    /// Any other reason.
    #[error(transparent)]
    Fs(#[from] FsError),
}

/// The operations of `luna undelete`.
pub struct Undelete<'a> {
    fs: &'a Arc<Fs>,
}

impl Fs {
    /// Lists, restores and purges retained images.
    pub fn undelete(self: &Arc<Self>) -> Undelete<'_> {
        Undelete { fs: self }
    }
}

impl Undelete<'_> {
    /// Called once a second. Starts the background round for retained images on a worker thread, because it may wait for other hosts.
    pub(super) fn start_retention_round(&self) {
        let retention = self.fs.volume.retention();
        retention.review_hand_over_wait(self.fs.snapshots().is_freeing());
        if retention.claim_round() {
            let fs = Arc::clone(self.fs);
            self.fs.pool.spawn_background(move || fs.volume.retention().run_claimed_round());
        }
    }

    /// The retained images of all slots, in no particular order. May wait for other hosts.
    ///
    /// # Errors
    /// An orphan directory cannot be read, or this host has withdrawn.
    pub fn list(&self) -> Result<Vec<RetainedImage>, FsError> {
        let mut images = Vec::new();
        for slot in 0..self.fs.volume.sb().slots as Slot {
            for (ino, generation) in self.fs.volume.retention().list(slot)? {
                let (i, note) = match self.read_retained(ino, generation) {
                    Ok(found) => found,
                    Err(UndeleteError::Fs(error @ FsError::Withdrawn(_))) => return Err(error),
                    Err(UndeleteError::NotRetained) => continue,
                    Err(error) => {
                        tracing::warn!(ino, %error, "cannot read a retained image");
                        continue;
                    }
                };
                let exclusive_bytes = exclusive_bytes(&i);
                let is_open = self.fs.is_open_elsewhere(ino)? != Some(false);
                images.push(RetainedImage { attr: Attr::of(ino, &i), exclusive_bytes, note, is_open });
            }
        }
        Ok(images)
    }

    /// The value of [`CSI_RECORD`], if a listed image has one that can be read. May wait for other hosts.
    pub fn csi_record(&self, image: &RetainedImage) -> Option<Vec<u8>> {
        let ino = image.attr.ino;
        self.fs.run_reading([ino], |tx| xattr::get_unchecked(tx, ino, CSI_RECORD.as_bytes())).ok()
    }

    fn read_retained(&self, ino: Ino, generation: u64) -> Result<(Inode, Option<Note>), UndeleteError> {
        let read = |tx: &mut Tx<'_>| {
            let i = inode::get(tx, ino)?;
            if i.generation != generation || i.flags & (FLAG_RETAINED | FLAG_REAPING) != FLAG_RETAINED {
                return Err(FsError::Stale.into());
            }
            Ok((i, retained::read_note(tx, ino)?))
        };
        self.fs.run_reading([ino], read).map_err(explain)
    }

    /// Gives a retained image its old path, or the path `to` below the root of the volume. The change is durable when this returns.
    ///
    /// # Errors
    /// See [`UndeleteError`]. Recreated directories stay.
    pub fn restore(&self, ino: Ino, generation: u64, to: Option<&[u8]>) -> Result<(), UndeleteError> {
        let (_, note) = self.read_retained(ino, generation)?;
        self.open_and_relink(ino, generation, note, to)
    }

    /// Describes a deleted disk that some host has reported as open. `None` if it can no longer be restored.
    pub fn describe_open(&self, disk: &DeletedDisk) -> Option<RetainedImage> {
        let i = self.fs.run_reading([disk.ino], |tx| inode::get(tx, disk.ino)).ok()?;
        (i.generation == disk.generation && retained::is_restorable(&i)).then(|| RetainedImage {
            attr: Attr::of(disk.ino, &i),
            exclusive_bytes: exclusive_bytes(&i),
            note: disk.note(),
            is_open: true,
        })
    }

    /// Like [`Self::restore`], for a disk that still exists only because some host has it open.
    ///
    /// # Errors
    /// `NotRetained` if it was closed and is being freed. Otherwise see [`UndeleteError`].
    pub fn restore_open(&self, disk: &DeletedDisk, to: Option<&[u8]>) -> Result<(), UndeleteError> {
        self.open_and_relink(disk.ino, disk.generation, disk.note(), to)
    }

    fn open_and_relink(&self, ino: Ino, generation: u64, note: Option<Note>, to: Option<&[u8]>) -> Result<(), UndeleteError> {
        // An open image is not given up for the space that its own name and directories need.
        let file = self.fs.open_wait(ino, libc::O_RDONLY).map_err(explain)?;
        let restored = self.relink(ino, generation, note, to);
        self.fs.close(file);
        restored
    }

    fn relink(&self, ino: Ino, generation: u64, note: Option<Note>, to: Option<&[u8]>) -> Result<(), UndeleteError> {
        let mut parent = self.fs.run(|tx| op::getattr(tx, tx.sb.root_ino))?;
        let mut changed = vec![ino, parent.ino];
        let name = match (to, note) {
            (Some(path), _) => {
                let mut parts: Vec<&[u8]> = path.split(|byte| *byte == b'/').collect();
                let name = parts.pop().unwrap_or_default();
                for part in parts {
                    parent = self.enter(&parent, part, None)?;
                }
                changed.push(parent.ino);
                name.to_vec()
            }
            (None, Some(Note { name, ancestors: Some(ancestors), .. })) => {
                for ancestor in &ancestors {
                    parent = self.enter(&parent, &ancestor.name, Some(ancestor))?;
                    changed.push(parent.ino);
                }
                name
            }
            (None, _) => return Err(UndeleteError::UnknownPath),
        };
        let restore = |tx: &mut Tx<'_>| {
            self.require_unchanged(tx, &parent)?;
            op::restore(tx, ino, generation, parent.ino, &name)
        };
        let ((), sequence) = self.fs.volume.run_seq(restore).map_err(explain)?;
        self.fs.volume.retention().forget(ino);
        self.fs.index_if_marked(ino, generation);
        self.fs.review_open_file(ino)?;
        Ok(self.fs.finish(changed, sequence)?)
    }

    /// Looks up a directory. `former` is what it was at the deletion; with that, it is recreated if it is missing.
    fn enter(&self, parent: &Attr, name: &[u8], former: Option<&Ancestor>) -> Result<Attr, UndeleteError> {
        let found = self.fs.run(|tx| {
            self.require_unchanged(tx, parent)?;
            match (op::lookup(tx, parent.ino, name), former) {
                (Err(Stop::Error(FsError::NotFound)), Some(former)) => recreate(tx, parent.ino, former).map(Some),
                (Err(Stop::Error(FsError::NotFound)), None) => Ok(None),
                (found, _) => found.map(Some),
            }
        })?;
        let directory = found.filter(|attr| op::is_dir(attr.mode)).ok_or_else(|| UndeleteError::NotDirectory(printable(name)))?;
        if former.is_some_and(|former| directory.uid != former.uid && directory.uid != 0) {
            return Err(UndeleteError::OtherOwner(printable(name)));
        }
        Ok(directory)
    }

    /// Fails if the directory's inode number has been reused, or if the mount is ending.
    fn require_unchanged(&self, tx: &mut Tx<'_>, directory: &Attr) -> Step<()> {
        if self.fs.stopping.load(Ordering::Acquire) {
            return Err(FsError::ended().into());
        }
        match inode::get(tx, directory.ino) {
            Ok(i) if i.generation == directory.generation => Ok(()),
            Ok(_) | Err(Stop::Error(FsError::Stale)) => Err(FsError::NotFound.into()),
            Err(stop) => Err(stop),
        }
    }

    /// Frees a retained image now. When this returns, its blocks are free, and discarded if the mount discards.
    ///
    /// # Errors
    /// `NotRetained`, `InUse`, and errors of the LUN.
    pub fn purge(&self, ino: Ino, generation: u64) -> Result<(), UndeleteError> {
        match self.fs.volume.retention().free_retained(ino, generation, None)? {
            Freed::Done { path, .. } => {
                tracing::info!(path, "a retained image was purged");
                self.fs.volume.reclaim_all()?;
                Ok(self.fs.volume.discard_backlog()?)
            }
            Freed::InUse => Err(UndeleteError::InUse),
            Freed::NotRetained | Freed::Changed => Err(UndeleteError::NotRetained),
        }
    }
}

fn exclusive_bytes(i: &Inode) -> u64 {
    i.blocks.saturating_add_signed(-i.inherited).saturating_mul(BLOCK_U64)
}

fn recreate(tx: &mut Tx<'_>, parent: Ino, former: &Ancestor) -> Step<Attr> {
    let root = Cred::default();
    let created = op::mkdir(tx, parent, &former.name, 0, &root)?;
    // What the directory inherits now could admit users whom it kept out before.
    acl::set(tx, created.ino, ACCESS, None)?;
    acl::set(tx, created.ino, DEFAULT, None)?;
    let attributes = SetAttr { mode: Some(former.mode), uid: Some(former.uid), gid: Some(former.gid), ..SetAttr::default() };
    op::setattr(tx, created.ino, &attributes, &root)
}

fn explain(error: FsError) -> UndeleteError {
    match error {
        FsError::Stale => UndeleteError::NotRetained,
        FsError::Exists => UndeleteError::Exists,
        other => other.into(),
    }
}
