//! `DeleteVolume`. The snapshots that Kubernetes or an administrator has taken stay, and so do backups and replicas.
//!
//! Invariant: the image's directory goes last, so a repeated call finds whatever is left to do.

use crate::config::Config;
use crate::error::{coded, if_exists, require};
use crate::id::ImageId;
use crate::lock::NameLock;
use crate::protocol::Reference;
use crate::store::{Store, regular_file};
use anyhow::{Context, Result, bail};
use luna_client::escape::escaped;
use luna_client::held_locks;
use luna_client::snapshots::attribute::SCHEDULE_MARK;
use luna_client::snapshots::names::is_snapshot_beside;
use luna_client::snapshots::new_file::remove_left;
use luna_client::snapshots::users;
use luna_inventory::jobs::JobStore;
use luna_inventory::kubernetes::{IMAGE_NAME, is_move};
use rustix::io::Errno;
use std::path::Path;

pub(crate) fn delete(config: &Config, request: &Reference) -> Result<()> {
    require("volume ID", &request.id)?;
    let Some(id) = ImageId::parse(&request.id) else { return Ok(()) };
    Store::with(config, id.label(), |store| {
        let _lock = NameLock::take(store, id.name())?;
        if let Some(dir) = store.directory_of(&id)? {
            let image = dir.join(IMAGE_NAME);
            if regular_file(&image)?.is_some() {
                require_unused(&image)?;
                remove_file(&image)?;
            }
            forget_protection(store, &dir)?;
            remove_scheduled_snapshots(&dir, &image)?;
            remove_if_empty(&dir)?;
        }
        store.sync()
    })
}

/// Unlinking an image would succeed even while a VM uses it.
fn require_unused(image: &Path) -> Result<()> {
    let Some(found) = users::wait_until_unused(image, true)? else { return Ok(()) };
    let host = users::other_hosts(&found).unwrap_or_else(|| "the controller's node".to_owned());
    bail!(coded!(FailedPrecondition, "{} is in use on {host}; stop its user first", escaped(image)))
}

/// Otherwise `luna protect` would report the claim as lost until an administrator confirms its deletion.
fn forget_protection(store: &Store, dir: &Path) -> Result<()> {
    let jobs = JobStore { root: store.mount.clone() };
    let source = jobs.relative(dir);
    for record in jobs.records()?.iter().filter(|record| record.job.source == source || is_move(&record.job.source, &source)) {
        let _lock = jobs.lock_job(&record.job)?;
        jobs.forget(&record.job)?;
    }
    Ok(())
}

/// No schedule would ever delete them, now that their image is gone.
fn remove_scheduled_snapshots(dir: &Path, image: &Path) -> Result<()> {
    for entry in dir.read_dir()? {
        let path = entry?.path();
        if !is_snapshot_beside(&path, image) {
            continue;
        }
        match rustix::fs::lgetxattr(&path, SCHEDULE_MARK, &mut [0_u8; 0][..]) {
            Ok(_) => remove_file(&path)?,
            Err(Errno::NODATA | Errno::NOENT) => {}
            Err(errno) => return Err(errno).with_context(|| format!("cannot read {}", escaped(&path))),
        }
    }
    Ok(())
}

pub(super) fn remove_file(path: &Path) -> Result<()> {
    held_locks::require_those_of_thread()?;
    if_exists(std::fs::remove_file(path)).map(drop).with_context(|| format!("cannot delete {}", escaped(path)))
}

/// Removes the directory of an image if nothing but abandoned drafts is left in it. That of a namespace stays, with its quota and policy.
pub(super) fn remove_if_empty(dir: &Path) -> Result<()> {
    remove_left(std::iter::once(dir));
    match rustix::fs::rmdir(dir) {
        Err(Errno::NOTEMPTY | Errno::NOENT) => Ok(()),
        removed => removed.with_context(|| format!("cannot delete {}", escaped(dir))),
    }
}
