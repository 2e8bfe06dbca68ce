//! The images of a recovery point while they arrive, in `.part/`.
//!
//! Invariant: a checkpoint is written only after all data before its position is durable, and it is removed before any of its images is replaced.
//! What lies behind the position may be torn, and is written again.

use super::catalog::{Original, Point};
use super::checksums;
use super::store::{RECEIVE_LOCK, Store};
use crate::rules::manifest::{Image, Manifest};
use crate::rules::message::{Ancestor, Begin, Bitmap, Method, PointId, Position, Ready};
use crate::rules::transfer::{BLOCK_BYTES, CHECKSUM_SPAN_BYTES};
use anyhow::{Context, Result, ensure};
use luna_client::snapshots::attribute::{make, path_of, token};
use luna_client::snapshots::changes::Changes;
use luna_client::snapshots::content_filter::{BaseContent, changed_runs};
use luna_client::{daemon, mounts};
use luna_control::{Command, reply::Defragmented};
use luna_format::attribute::MakeAction;
use luna_format::image::WORKING_COPY_PREFIX;
use luna_lun::AlignedBuf;
use rustix::fs::{FallocateFlags, OFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::time::{Duration, Instant};

const DIRECTORY: &str = ".part";
const CHECKPOINT_FILE: &str = ".checkpoint.json";
/// Defragmentation delays a recovery point by at most this long.
const MAX_DEFRAG_WAIT: Duration = Duration::from_mins(5);
const MAX_CHECKPOINT_BYTES: usize = 16 << 10;

/// How far a transfer has come.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Checkpoint {
    pub point: PointId,
    /// When the recovery point was taken, by the clock of this site.
    pub time_ms: i64,
    bases: Vec<Option<String>>,
    pub ready: Ready,
}

/// The directory for arriving images. Its user holds [`RECEIVE_LOCK`].
pub(crate) struct Staging(Store);

/// The open images of a transfer.
pub(crate) struct Incoming<'a> {
    staging: &'a Store,
    images: &'a [Image],
    /// Open for direct I/O, with which FUSE runs several writes to one file at a time.
    files: Vec<File>,
    pub checkpoint: Checkpoint,
    /// After that, a second fsync could succeed although data is lost.
    has_sync_failed: bool,
}

/// The name of an image while it arrives. Under its own name, the daemon would report it as deleted after each round, and undelete would retain it.
fn working_name(image: &Image) -> String {
    format!("{WORKING_COPY_PREFIX}{}", image.name)
}

/// The bytes of data in `image` that it does not share with an older snapshot.
fn written_since(snapshot: &File, image: &File, size: u64) -> Result<u64> {
    match Changes::between(&path_of(snapshot), &path_of(image), size) {
        // The two have no common origin.
        Err(error) if error.downcast_ref() == Some(&Errno::INVAL) => Ok(size),
        changes => changes?.map(|range| range.map(|range| if range.has_data { range.length } else { 0 })).sum(),
    }
}

/// Whether a transfer has begun, and has not finished.
pub(crate) fn has_partial(store: &Store) -> bool {
    store.entry(DIRECTORY).read_dir().is_ok_and(|mut entries| entries.next().is_some())
}

/// Frees the space of a transfer that can no longer finish, unless its receiver still runs.
pub(crate) fn discard_if_idle(store: &Store) -> Result<()> {
    if has_partial(store)
        && let Some(_turn) = store.try_lock(RECEIVE_LOCK)?
    {
        Staging::open(store)?.clear(&[])?;
    }
    Ok(())
}

impl Staging {
    pub(crate) fn open(store: &Store) -> Result<Self> {
        store.subdirectory(DIRECTORY).map(Self)
    }

    pub(crate) fn checkpoint(&self) -> Result<Option<Checkpoint>> {
        Ok(self.0.read(CHECKPOINT_FILE, MAX_CHECKPOINT_BYTES)?.and_then(|(bytes, _)| serde_json::from_slice(&bytes).ok()))
    }

    /// Removes the checkpoint, and all images but these.
    pub(crate) fn clear(&self, spared: &[Image]) -> Result<()> {
        let files = self.0.files()?;
        if files.iter().any(|(name, _)| name == CHECKPOINT_FILE) {
            self.0.remove(CHECKPOINT_FILE)?;
            self.0.sync()?;
        }
        files
            .iter()
            .filter(|(name, _)| spared.iter().all(|image| working_name(image) != *name))
            .try_for_each(|(name, _)| self.0.remove(name))
    }

    /// Continues the transfer of `point` from its checkpoint, or else prepares its images. `points` are those of `store`.
    pub(crate) fn begin<'a>(
        &'a self,
        store: &Store,
        points: &[Point],
        point: &'a Point,
        offer: &Begin,
        open_ancestor: &dyn Fn(&Ancestor) -> Option<File>,
    ) -> Result<Incoming<'a>> {
        let manifest: &Manifest = &point.manifest;
        let images = &manifest.images[..];
        ensure!(offer.bases.len() == images.len(), "wrong number of bases");
        let mut bases = offer.bases.clone();
        for (base, ancestor) in bases.iter_mut().zip(&offer.ancestors).filter(|(_, ancestor)| ancestor.is_some()) {
            // This matches no other base, so a transfer does not resume against the wrong one.
            *base = Some(crate::rules::checksum_text(&serde_json::to_vec(ancestor)?));
        }
        let incoming = |files, checkpoint| Incoming { staging: &self.0, images, files, checkpoint, has_sync_failed: false };
        if let Some(mut checkpoint) = self.checkpoint()?.filter(|checkpoint| checkpoint.point == point.id() && checkpoint.bases == bases)
            && let Some(files) = self.open_images(images)?
        {
            let Ready { methods, start, .. } = &mut checkpoint.ready;
            if methods.get(start.image) == Some(&Method::Compare) {
                start.offset -= start.offset % CHECKSUM_SPAN_BYTES;
            }
            return Ok(incoming(files, checkpoint));
        }
        // Another set's recovery points change between two attempts, and starting over from each new one might never finish.
        let is_repeated = self.checkpoint()?.is_some_and(|checkpoint| checkpoint.point == point.id());
        self.clear(images)?;
        let mut methods = Vec::new();
        for (index, (image, base)) in images.iter().zip(&bases).enumerate() {
            let base = match offer.ancestors.get(index) {
                Some(Some(_)) if is_repeated => None,
                Some(Some(ancestor)) => open_ancestor(ancestor),
                _ => points.iter().find(|old| Some(old.name()) == base.as_deref()).map_or(Ok(None), |old| old.open(store, &image.name))?,
            };
            methods
                .push(self.prepare(store, points, image, base).with_context(|| format!("cannot prepare {}", self.0.shown(&image.name)))?);
        }
        let files = self.open_images(images)?.context("an arriving image was deleted")?;
        let ready = Ready { methods, start: Position::default(), lacking: None, accepts_zstd: false };
        Ok(incoming(files, Checkpoint { point: point.id(), time_ms: point.time_ms, bases, ready }))
    }

    fn open_images(&self, images: &[Image]) -> Result<Option<Vec<File>>> {
        let mut files = Vec::new();
        for image in images {
            match self.0.open_file(&working_name(image), OFlags::RDWR | OFlags::DIRECT)? {
                Some(file) if file.metadata()?.len() == image.size => files.push(file),
                _ => return Ok(None),
            }
        }
        Ok(Some(files))
    }

    /// Gives the image the content that is closest to the new one, and its new size.
    fn prepare(&self, store: &Store, points: &[Point], image: &Image, base: Option<File>) -> Result<Method> {
        let name = &image.name;
        let working = working_name(image);
        let open = |point: &Point| point.open(store, name).transpose();
        let mut method = Method::Changes;
        let mut origin = base;
        if origin.is_none() {
            method = Method::Compare;
            origin = points.iter().rev().find_map(open).transpose()?;
        }
        if origin.is_none() {
            // The administrator has carried a copy here.
            origin = store.open_file(name, OFlags::RDONLY)?;
        }
        if origin.is_none()
            && let Some(earlier_attempt) = self.0.open_file(&working, OFlags::RDWR)?
        {
            earlier_attempt.set_len(image.size)?;
            return Ok(Method::Compare);
        }
        self.0.remove(&working)?;
        let file = self.0.create_file(&working)?;
        match origin {
            Some(origin) => make(&file, MakeAction::Clone(&token(&path_of(&origin))?))?,
            None => method = Method::Full,
        }
        file.set_len(image.size)?;
        Ok(method)
    }
}

impl Incoming<'_> {
    /// Writes the blocks that differ from the working copy. Rewriting an equal one would unshare it from the older recovery points. The
    /// position and the length must have been admitted.
    pub(crate) fn write(&self, at: Position, bytes: &[u8]) -> Result<()> {
        let has_base = self.checkpoint.ready.methods[at.image] != Method::Full;
        let base = has_base.then(|| BaseContent { file: &self.files[at.image], size: self.images[at.image].size });
        let runs = changed_runs(bytes, at.offset, base);
        runs.into_iter().try_for_each(|run| self.write_run(Position { offset: at.offset + run.start as u64, ..at }, &bytes[run]))
    }

    fn write_run(&self, at: Position, bytes: &[u8]) -> Result<()> {
        let (blocks, tail) = bytes.split_at(bytes.len() - bytes.len() % BLOCK_BYTES as usize);
        let file = &self.files[at.image];
        let buffer = AlignedBuf::padded_copy(blocks);
        file.write_all_at(buffer.bytes(), at.offset).with_context(|| self.cannot_write(at.image))?;
        if !tail.is_empty() {
            let buffered = File::options().write(true).open(path_of(file))?;
            buffered.write_all_at(tail, at.offset + blocks.len() as u64).with_context(|| self.cannot_write(at.image))?;
        }
        Ok(())
    }

    pub(crate) fn zero(&self, at: Position, length: u64) -> Result<()> {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        rustix::fs::fallocate(&self.files[at.image], flags, at.offset, length).with_context(|| self.cannot_write(at.image))
    }

    fn cannot_write(&self, image: usize) -> String {
        format!("cannot write {}", self.staging.shown(&self.images[image].name))
    }

    /// One bit for each of the sender's checksums that differs from the data here.
    pub(crate) fn differences(&self, at: Position, theirs: &[[u8; 32]]) -> Result<Bitmap> {
        let ours = checksums::compute(&self.files[at.image], checksums::spans(at.offset, theirs.len(), self.images[at.image].size))?;
        Ok(ours.iter().zip(theirs).map(|(ours, theirs)| ours != theirs).collect())
    }

    /// Makes all completed writes durable.
    pub(crate) fn sync(&mut self) -> Result<()> {
        ensure!(!self.has_sync_failed, "an earlier fsync has failed");
        self.has_sync_failed = true;
        self.files.iter().enumerate().try_for_each(|(image, file)| file.sync_data().with_context(|| self.cannot_write(image)))?;
        self.has_sync_failed = false;
        Ok(())
    }

    /// All writes before this position have completed.
    pub(crate) fn save_checkpoint(&mut self, position: Position) -> Result<()> {
        self.sync()?;
        self.checkpoint.ready.start = position;
        self.staging.write_json(CHECKPOINT_FILE, &self.checkpoint)?;
        self.staging.sync()
    }

    /// Runs the daily defragmentation, which the daemon starts by itself only for images that stay open. `last_pass` is the recovery point
    /// in `store` that the previous pass has produced.
    pub(crate) fn defragment(&self, store: &Store, last_pass: &Point) -> Result<()> {
        let deadline = Instant::now() + MAX_DEFRAG_WAIT;
        let mount = mounts::holding(&self.staging.path)?.context("the volume is not mounted")?;
        for (image, file) in self.images.iter().zip(&self.files) {
            let timeout = deadline.checked_duration_since(Instant::now()).context("it takes too long")?;
            // An image that has joined the set since then is new as a whole.
            let changed_bytes = last_pass.open(store, &image.name)?.map_or(Ok(image.size), |old| written_since(&old, file, image.size))?;
            let command = Command::DefragPass { ino: file.metadata()?.ino(), changed_bytes };
            daemon::ask_recent::<Defragmented>(&mount.dir, &command, timeout)?;
        }
        Ok(())
    }

    pub(crate) fn originals(&self) -> Vec<Original> {
        let original = |(image, file): (&Image, &File)| Original {
            path: path_of(file),
            shown: self.staging.path.join(working_name(image)),
            name: image.name.clone(),
        };
        self.images.iter().zip(&self.files).map(original).collect()
    }
}
