//! Moves the directory of an image to the namespace of its claim, so that the quota and the policy of that namespace apply to it.
//!
//! Invariants:
//! - The directory moves with one rename, which comes last. Its ID, its snapshots and its attachments stay valid, and an interrupted move
//!   can be repeated.
//! - A move never takes a quota over its limit, which would pause all VMs of the namespace.

use crate::error::{coded, is_out_of_space};
use crate::id::ImageId;
use crate::lock::NameLock;
use crate::store::Store;
use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::jobs::JobStore;
use luna_client::kubernetes::{IMAGE_NAME, Location, Record};
use luna_client::snapshots::names::dir_of;
use luna_client::vms::POLICIES_FILE;
use luna_client::{held_locks, quota};
use luna_format::BLOCK_U64;
use luna_format::attribute::{QuotaId, QuotaRequest};
use rustix::fs::{CWD, RenameFlags};
use serde::Deserialize;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The paths that an administrator has given to `luna protect`.
#[derive(Default, Deserialize)]
struct Policies {
    policies: Vec<Policy>,
    excluded: Vec<PathBuf>,
}

#[derive(Deserialize)]
struct Policy {
    directory: PathBuf,
}

/// Moves a clone before its VM starts, which may be before the controller has seen its real claim. A pod can use only the claims of its own
/// namespace. Returns the path of the image.
pub(crate) fn follow_pod(store: &Store, id: &ImageId, namespace: &str) -> Result<PathBuf> {
    let image = store.image(id)?;
    if dir_of(dir_of(&image)).ends_with(namespace) {
        return Ok(image);
    }
    // Any other pod has a second PersistentVolume for the image, or a claim that the controller is about to find.
    let belongs_to_pod = |record: &Record| record.has_temporary_claim() || record.namespace() == Some(namespace);
    let Some(record) = Record::read(&image)?.filter(belongs_to_pod) else { return Ok(image) };
    match NameLock::take(store, id.name()).and_then(|lock| move_to(store, &lock, id, namespace)) {
        Ok(()) => {}
        // A new disk must not escape a full quota, but a VM that has run under 0.4.0 must still start.
        Err(error) if record.follows_claim && is_out_of_space(&error) => return Err(error),
        Err(error) => tracing::warn!("the controller will move {id} later: {}", one_line(&error)),
    }
    store.image(id)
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
    let jobs = JobStore { root: store.mount.clone() };
    let source = jobs.relative(from);
    require_no_own_policy(&jobs, &source)?;
    let mut records = jobs.records()?;
    records.retain(|record| record.job.source == source);
    let _job_locks = records.iter().map(|record| jobs.lock_job(&record.job)).collect::<Result<Vec<_>>>()?;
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
        if !records.is_empty() {
            require_room_for_all_blocks(&from.join(IMAGE_NAME), dir_of(to))?;
        }
        charge(from, new_quota).and_then(|()| rename()).inspect_err(|_| _ = charge(from, old_quota))?;
    }
    store.sync()
}

/// Policies and exclusions go by paths, so the image would lose one that was made just for it.
fn require_no_own_policy(jobs: &JobStore, source: &str) -> Result<()> {
    let Policies { policies, excluded } = jobs.read(POLICIES_FILE)?.unwrap_or_default();
    let has_own = policies.iter().map(|policy| &policy.directory).chain(&excluded).any(|path| path.starts_with(source));
    ensure!(!has_own, "it has its own policy or exclusion; remove that with 'luna protect --remove', and set it again after the move");
    Ok(())
}

fn quota_of(path: &Path) -> Result<QuotaId> {
    Ok(quota::read(path)?.map(|quota| quota.id).unwrap_or_default())
}

/// Backups and replication keep snapshots outside the directory. Their blocks pass to the image when its former jobs end, whatever the limit.
fn require_room_for_all_blocks(image: &Path, namespace: &Path) -> Result<()> {
    let Some(quota) = quota::read(namespace)? else { return Ok(()) };
    let blocks = image.metadata()?.blocks() * 512 / BLOCK_U64;
    ensure!(
        quota.max_blocks.is_none_or(|max| quota.used_blocks + blocks <= max),
        coded!(ResourceExhausted, "it does not fit into the quota there")
    );
    Ok(())
}

/// The directory comes last, because it can be renamed into a quota as soon as it counts toward that.
fn charge(dir: &Path, quota: QuotaId) -> Result<()> {
    for entry in dir.read_dir()? {
        let entry = entry?;
        quota::write(&entry.path(), QuotaRequest::Charge(quota))
            .with_context(|| format!("cannot charge {} to the quota there", escaped(entry.file_name())))?;
    }
    Ok(quota::write(dir, QuotaRequest::Join(quota))?)
}
