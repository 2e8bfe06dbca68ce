//! Creates snapshots and clones of images that may be in use, and rolls images back.

use super::Snapshots;
use super::at_rest::AtRest;
use super::state::PendingGroup;
use crate::error::{FsError, Step};
use crate::metadata::rule::Rule;
use crate::metadata::transaction::Tx;
use crate::metadata::version::{self, require_empty};
use crate::metadata::{acl, inode, orphan, protection, xattr};
use crate::mount::file_identity::{File, require_same};
use luna_format::Ino;
use luna_format::attribute::{self, MakeAction, MakeRequest};
use luna_format::inode::{FLAG_SNAPSHOT, FLAG_SWEEP};
use luna_journal::Sequence;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long a rollback waits for the last close of its image to finish.
const MAX_CLOSE_WAIT: Duration = Duration::from_secs(1);

/// The most rollbacks that can wait to be reported.
const MAX_UNREPORTED_ROLLBACKS: usize = 100;

/// The most images in one group snapshot.
const MAX_GROUP_IMAGES: usize = 32;
/// The time within which all images of a group must be announced.
const GROUP_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) const TOKEN: &[u8] = attribute::TOKEN.as_bytes();
pub(crate) const MAKE: &[u8] = attribute::MAKE.as_bytes();

/// Creates a snapshot without a name, which stays as long as it has clones.
fn create_hidden_snapshot(tx: &mut Tx<'_>, image: Ino) -> Step<Ino> {
    let hidden = orphan::create(tx, image)?;
    version::snapshot(tx, image, hidden)?;
    Ok(hidden)
}

/// Gives a new snapshot or clone the ACL of its source. The command then gives it the source's mode, whose group bits would mean something else
/// without the ACL. A caller who may only write to the target must not change its ACL.
fn copy_acl(tx: &mut Tx<'_>, source: Ino, target: Ino, caller: u32) -> Step<()> {
    if caller == 0 || caller == inode::get(tx, target)?.uid { acl::copy_within_mode(tx, source, target) } else { Ok(()) }
}

impl Snapshots<'_> {
    /// Handles a write of the extended attribute `user.luna.make`. `caller` is the user ID.
    ///
    /// # Errors
    /// Those of [`Self::create`], [`Self::clone_image`] and [`Self::roll_back`]; `Stale`: a file was removed, or the token has expired.
    pub fn make_version(&self, ino: Ino, command: &[u8], caller: u32) -> Result<(), FsError> {
        let request = MakeRequest::parse(command).ok_or(FsError::Invalid("a command for versions"))?;
        let source = |token| self.source_of(token, caller);
        // These do more than one transaction. A snapshot or a clone is pinned by its commit.
        if matches!(request.action, MakeAction::Rollback(_) | MakeAction::Split(_) | MakeAction::EndSplit(_)) {
            self.fs.io.begin_changes(&self.ticket)?;
        }
        let seq = match request.action {
            MakeAction::Snapshot(token) => self.snapshot_files(&[(source(token)?, self.fs.file(ino)?)], caller)?,
            MakeAction::GroupSnapshot { token, group, count } => {
                self.announce_snapshot(source(token)?, ino, (caller, group))?;
                let Some(count) = count else { return Ok(()) };
                self.snapshot_announced((caller, group), count)?
            }
            MakeAction::Clone(token) => {
                let from = source(token)?;
                self.clone_file(from, self.fs.file(ino)?, |tx| copy_acl(tx, from.ino, ino, caller))?
            }
            // An ancestor has data that the source has lost since, and that its readers may never have been meant to see.
            MakeAction::CloneAncestor { .. } if caller != 0 => return Err(FsError::Access),
            MakeAction::CloneAncestor { token, generations } => self.clone_ancestor(source(token)?, generations, self.fs.file(ino)?)?,
            MakeAction::Rollback(token) => {
                let image = self.fs.file(ino)?;
                let snapshot = source(token)?;
                self.roll_back_file(image, snapshot)?;
                let mut done = self.state.rolled_back.lock();
                done.push((ino, snapshot.ino));
                done.truncate(MAX_UNREPORTED_ROLLBACKS);
                return Ok(());
            }
            MakeAction::CheckRollback(token) => return self.check_rollback(self.fs.file(ino)?, source(token)?),
            MakeAction::Split(from) => return self.copy_inherited(ino, from),
            MakeAction::EndSplit(proof) => return self.leave_versions(ino, proof),
        };
        if request.defers_sync { Ok(()) } else { self.fs.make_durable(seq) }
    }

    /// Adds an image and its future snapshot, the new file `target`, to a group snapshot.
    fn announce_snapshot(&self, image: File, target: Ino, group: (u32, u64)) -> Result<(), FsError> {
        // Check now, so that the command can name the file that does not qualify.
        let target = self.fs.run(|tx| {
            version::require_image(tx, image.ino)?;
            require_empty(tx, target)?;
            Ok(File::new(target, inode::get(tx, target)?.generation))
        })?;
        let now = self.fs.volume.monotonic();
        let mut announced = self.state.announced.lock();
        announced.retain(|_, pending| now.saturating_sub(pending.since) < GROUP_TIMEOUT);
        let PendingGroup { pairs, .. } = announced.entry(group).or_insert_with(|| PendingGroup { since: now, pairs: Vec::new() });
        if pairs.len() == MAX_GROUP_IMAGES {
            return Err(FsError::Invalid("too many images"));
        }
        pairs.push((image, target));
        Ok(())
    }

    /// Whether a command has announced only some images of a group snapshot so far.
    pub fn has_incomplete_group(&self) -> bool {
        let now = self.fs.volume.monotonic();
        self.state.announced.lock().values().any(|pending| now.saturating_sub(pending.since) < GROUP_TIMEOUT)
    }

    fn snapshot_announced(&self, group: (u32, u64), count: usize) -> Result<Sequence, FsError> {
        let pairs = self.state.announced.lock().remove(&group).map_or_default(|pending| pending.pairs);
        if pairs.len() != count {
            // The others are on another mount, or were announced too long ago.
            return Err(FsError::Stale);
        }
        let (caller, _) = group;
        self.snapshot_files(&pairs, caller)
    }

    /// Atomically snapshots several images. Each pair is an image and the new, empty file that becomes its snapshot.
    ///
    /// # Errors
    /// One of the files does not qualify, or the volume is full. Then there is no snapshot.
    pub fn create(&self, pairs: &[(Ino, Ino)]) -> Result<(), FsError> {
        let files = |(image, target): &(Ino, Ino)| Ok((self.fs.file(*image)?, self.fs.file(*target)?));
        let seq = self.snapshot_files(&pairs.iter().map(files).collect::<Result<Vec<_>, FsError>>()?, 0)?;
        self.fs.make_durable(seq)
    }

    fn snapshot_files(&self, files: &[(File, File)], caller: u32) -> Result<Sequence, FsError> {
        let (images, new): (Vec<Ino>, Vec<Ino>) = files.iter().map(|(image, target)| (image.ino, target.ino)).unzip();
        let take_snapshots = |tx: &mut Tx<'_>| {
            files.iter().try_for_each(|(image, target)| {
                require_same(tx, &[*image, *target])?;
                // A rollback keeps the former content of a damaged image in a file that it has marked beforehand.
                if !self.fs.is_damaged(tx, target.ino)? {
                    self.fs.require_whole(tx, image.ino)?;
                }
                version::snapshot(tx, image.ino, target.ino)?;
                copy_acl(tx, image.ino, target.ino, caller)
            })
        };
        let seq = self.change_at_rest(AtRest { images: &images, new: &new, closed: None }, take_snapshots)?;
        for target in &new {
            let snapshot = self.fs.inodes.get_or_insert(*target, &self.fs.volume.locks);
            snapshot.is_snapshot.store(true, Ordering::Release);
            self.sweep_if_needed(*target)?;
        }
        self.fs.forget_attributes(images.into_iter().chain(new));
        Ok(seq)
    }

    /// If the image was being swept, its new snapshot has its deadlist now.
    fn sweep_if_needed(&self, snapshot: Ino) -> Result<(), FsError> {
        if self.fs.run(|tx| Ok(inode::get(tx, snapshot)?.flags & FLAG_SWEEP != 0))? {
            self.fs.freeing().sweep_soon(self.fs.inodes.get_or_insert(snapshot, &self.fs.volume.locks));
        }
        Ok(())
    }

    /// Makes `target`, a new and empty file, a clone of an image or snapshot.
    ///
    /// # Errors
    /// One of the files does not qualify, or the volume is full.
    pub fn clone_image(&self, from: Ino, target: Ino) -> Result<(), FsError> {
        let seq = self.clone_file(self.fs.file(from)?, self.fs.file(target)?, |_| Ok(()))?;
        self.fs.make_durable(seq)
    }

    /// Clones the version that lies `generations` origins above `descendant`.
    fn clone_ancestor(&self, descendant: File, generations: u32, new: File) -> Result<Sequence, FsError> {
        const NO_FORK: FsError = FsError::Invalid("no ancestor with several children");
        let mut ancestor = descendant;
        for _ in 0..generations {
            let origin_of = |tx: &mut Tx<'_>| {
                require_same(tx, &[ancestor])?;
                match inode::get(tx, ancestor.ino)?.origin {
                    0 => Err(NO_FORK.into()),
                    origin => Ok(File::new(origin, inode::get(tx, origin)?.generation)),
                }
            };
            ancestor = self.fs.run_reading([ancestor.ino], origin_of)?;
        }
        // A deleted version with a single child is about to be handed over to it. The count includes the new clone.
        self.clone_file(ancestor, new, |tx| if inode::get(tx, ancestor.ino)?.children > 2 { Ok(()) } else { Err(NO_FORK.into()) })
    }

    /// Clones `source` into `new`, and runs `then` in the same transaction.
    pub(crate) fn clone_file(&self, source: File, new: File, mut then: impl FnMut(&mut Tx<'_>) -> Step<()>) -> Result<Sequence, FsError> {
        let from = source.ino;
        let target = new.ino;
        let mut then = |tx: &mut Tx<'_>| inode::store_writer_epoch(tx, target).and_then(|()| then(tx));
        let seq = if self.fs.run(|tx| Ok(inode::get(tx, from)?.flags & FLAG_SNAPSHOT != 0))? {
            self.change_at_rest(AtRest { images: &[], new: &[target], closed: None }, |tx| {
                require_same(tx, &[source, new])?;
                self.fs.require_whole(tx, from)?;
                require_empty(tx, target)?;
                version::inherit(tx, target, from)?;
                then(tx)
            })?
        } else {
            let mut hidden = 0;
            let fork = |tx: &mut Tx<'_>| {
                require_same(tx, &[source, new])?;
                self.fs.require_whole(tx, from)?;
                hidden = match version::unchanged_hidden_origin(tx, from)? {
                    Some(origin) => origin,
                    None => create_hidden_snapshot(tx, from)?,
                };
                require_empty(tx, target)?;
                version::inherit(tx, target, hidden)?;
                then(tx)
            };
            let files = AtRest { images: &[from], new: &[target], closed: None };
            let seq = self.change_at_rest(files, fork)?;
            self.sweep_if_needed(hidden)?;
            seq
        };
        self.fs.forget_attributes([target]);
        Ok(seq)
    }

    /// Rolls `image` back to a snapshot. Its current content is lost.
    ///
    /// # Errors
    /// `Busy`: an application has the image open.
    pub fn roll_back(&self, image: Ino, from: Ino) -> Result<(), FsError> {
        self.roll_back_file(self.fs.file(image)?, self.fs.file(from)?)
    }

    pub(crate) fn roll_back_file(&self, to: File, snapshot: File) -> Result<(), FsError> {
        let image = to.ino;
        let from = snapshot.ino;
        let mut end = self.fs.volume.monotonic() + MAX_CLOSE_WAIT;
        let mut may_detach = self.fs.volume.cluster.may_have_idle_attachments();
        let seq = loop {
            let change = self.change_at_rest(AtRest { images: &[image], new: &[], closed: Some(image) }, |tx| {
                require_same(tx, &[to, snapshot])?;
                protection::require_unprotected(&inode::get(tx, image)?)?;
                if !self.fs.io.disabled.contains(Rule::MarkAtRollback) {
                    inode::store_writer_epoch(tx, image)?;
                }
                self.fs.require_whole(tx, from)?;
                xattr::remove_if_present(tx, image, attribute::LOST_WRITES.as_bytes())?;
                let hidden = orphan::create(tx, image)?;
                version::roll_back(tx, image, from, hidden)
            });
            if matches!(change, Err(FsError::Busy)) && std::mem::take(&mut may_detach) {
                // A rollback that would fail anyway must not cost any host its attachment.
                self.check_rollback(to, snapshot)?;
                self.fs.volume.cluster.detach_idle(image);
                end = self.fs.volume.monotonic() + MAX_CLOSE_WAIT;
            }
            match change {
                // The kernel reports a close(2) asynchronously.
                Err(FsError::Busy) if self.fs.volume.monotonic() < end => self.fs.volume.sleep(Duration::from_millis(10)),
                other => break other?,
            }
        };
        self.fs.io.losses.forget(image);
        self.fs.finish([image], seq)
    }

    /// Fails if these files do not qualify for a rollback. Changes nothing, and does not check whether the image is open.
    fn check_rollback(&self, image: File, snapshot: File) -> Result<(), FsError> {
        self.fs.run_reading([image.ino, snapshot.ino], |tx| {
            require_same(tx, &[image, snapshot])?;
            version::require_image(tx, image.ino)?;
            protection::require_unprotected(&inode::get(tx, image.ino)?)?;
            self.fs.require_whole(tx, snapshot.ino)?;
            let is_snapshot = inode::get(tx, snapshot.ino)?.flags & FLAG_SNAPSHOT != 0;
            if is_snapshot { Ok(()) } else { Err(FsError::Invalid("not a snapshot").into()) }
        })
    }
}
