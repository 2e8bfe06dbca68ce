//! Moves the directory of an image to the namespace of its claim, so that the quota and the policy of that namespace apply to it.
//!
//! Invariants:
//! - The directory moves with one rename, which comes last. Its ID, its snapshots and its attachments stay valid, and an interrupted move
//!   can be repeated.
//! - A move never takes a quota over its limit, which would pause all VMs of the namespace.

use crate::error::{coded, if_exists, is_out_of_space};
use crate::id::ImageId;
use crate::lock::NameLock;
use crate::protection::PausedJobs;
use crate::store::Store;
use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::snapshots::attribute::is_snapshot;
use luna_client::snapshots::names::dir_of;
use luna_client::{held_locks, quota};
use luna_format::BLOCK_U64;
use luna_format::attribute::{QuotaId, QuotaRequest};
use luna_inventory::disks::{SpaceReader, freed_together};
use luna_inventory::kubernetes::{Location, Record};
use rustix::fs::{CWD, RenameFlags};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Moves a clone before its VM starts, which may be before the controller has seen its real claim. A pod can use only the claims of its own
/// namespace. Returns the path of the image.
pub(crate) fn follow_pod(store: &Store, id: &ImageId, namespace: &str) -> Result<PathBuf> {
    let image = store.image(id)?;
    if dir_of(dir_of(&image)).ends_with(namespace) {
        return Ok(image);
    }
    if Record::read(&image)?.is_none_or(|record| record.claim.is_none()) {
        return Ok(image);
    }
    let lock = NameLock::take(store, id.name())?;
    let record = Record::read(&store.image(id)?)?.unwrap_or_default();
    // Any other pod has a second PersistentVolume for the image, or a claim that the controller is about to find.
    if record.has_temporary_claim() || record.namespace() == Some(namespace) {
        match move_to(store, &lock, id, namespace) {
            Ok(()) => return store.image(id),
            // A new disk must not escape a full quota, but a VM that has already run must still start and migrate.
            Err(error) if record.follows_claim && is_out_of_space(&error) => return Err(error),
            Err(error) => tracing::warn!("the controller will move {id} later: {}", one_line(&error)),
        }
    }
    let image = store.image(id)?;
    if record.follows_claim {
        Record { follows_claim: false, ..record }.write(&image)?;
        store.sync()?;
    }
    Ok(image)
}

/// An image that an administrator has named stays where it was put.
pub(crate) fn move_to(store: &Store, _lock: &NameLock, id: &ImageId, namespace: &str) -> Result<()> {
    let image = store.image(id)?;
    let from = dir_of(&image);
    let to = store.dir.join(namespace).join(id.name());
    if from == to || Location::parse(from.strip_prefix(&store.mount)?).is_none() {
        return Ok(());
    }
    move_directory(store, from, &to).with_context(|| format!("cannot move {} to the namespace {namespace}", escaped(from)))?;
    tracing::info!("moved {} to the namespace {namespace}", escaped(from));
    Ok(())
}

fn move_directory(store: &Store, from: &Path, to: &Path) -> Result<()> {
    let jobs = PausedJobs::of(&store.mount, from)?;
    jobs.require_continuation_in(to)?;
    store.create_directory(dir_of(to))?;
    let rename = || {
        held_locks::require_those_of_thread()?;
        Ok(rustix::fs::renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE)?)
    };
    let old_quota = quota_of(from)?;
    let new_quota = quota_of(dir_of(to))?;
    let has_own_quota = old_quota.dir == from.metadata()?.ino();
    if has_own_quota || old_quota == new_quota {
        rename()?;
    } else {
        let files = files_of(from, &jobs)?;
        require_room(&files, dir_of(to))?;
        charge(&files, from, new_quota).and_then(|()| rename()).inspect_err(|_| _ = charge(&files, from, old_quota))?;
    }
    store.sync()
}

fn quota_of(path: &Path) -> Result<QuotaId> {
    Ok(quota::read(path)?.map_or_default(|quota| quota.id))
}

fn entries_of(dir: &Path) -> Result<Vec<PathBuf>> {
    if_exists(dir.read_dir())?.into_iter().flatten().map(|entry| Ok(entry?.path())).collect()
}

/// Includes the snapshots of its jobs. Their blocks pass to the image when those jobs end, whatever the limit of its quota.
fn files_of(dir: &Path, jobs: &PausedJobs) -> Result<Vec<PathBuf>> {
    let mut files = entries_of(dir)?;
    for directory in jobs.snapshot_directories() {
        for path in entries_of(&directory)? {
            if path.symlink_metadata()?.is_file() && is_snapshot(&path)? {
                files.push(path);
            }
        }
    }
    Ok(files)
}

/// The daemon refuses a file that does not fit, but the files before it would fill the quota for a moment, in each attempt.
fn require_room(files: &[PathBuf], namespace: &Path) -> Result<()> {
    let Some(quota) = quota::read(namespace)? else { return Ok(()) };
    let uncharged: Vec<PathBuf> = files.iter().filter(|file| quota_of(file).is_ok_and(|own| own != quota.id)).cloned().collect();
    let blocks = freed_together(&SpaceReader::quick(), &uncharged, &[], None).unwrap_or(0) / BLOCK_U64;
    let fits = quota.max_blocks.is_none_or(|max| quota.used_blocks + blocks <= max);
    ensure!(fits, coded!(ResourceExhausted, "it does not fit into the quota there"));
    Ok(())
}

/// The directory comes last, because it can be renamed into a quota as soon as it counts toward that.
fn charge(files: &[PathBuf], dir: &Path, quota: QuotaId) -> Result<()> {
    for file in files {
        quota::write(file, QuotaRequest::Charge(quota)).with_context(|| format!("cannot charge {} to the quota there", escaped(file)))?;
    }
    Ok(quota::write(dir, QuotaRequest::Join(quota))?)
}
