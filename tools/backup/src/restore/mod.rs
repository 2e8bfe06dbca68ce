//! Restores the files of a backup below a directory that stands for the root of the volume.
//!
//! Invariants:
//! - No file is replaced. One that already has the content of the backup is accepted, so an interrupted restore can be repeated, and linked
//!   clones get one backing file.
//! - The checksums are verified first, and a file gets its name only when it is complete and durable.

use super::manifest::{Manifest, SavedFile};
use super::restore_mark::RestoreMark;
use super::set::{BackupSet, sync_directory};
use super::{holds, qemu_img, verify};
use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::{escaped, lossy_path};
use luna_client::failure::one_line;
use luna_client::images::vm::{Role, resolve_reference};
use luna_client::images::{data_files, references};
use luna_client::jobs::STORE_DIRECTORY;
use luna_client::local_time::{from_unix_ms, parse_local};
use luna_client::progress;
use luna_client::snapshots::names::dir_of;
use luna_client::snapshots::new_file::remove_left;
use luna_client::temporary::{Unfinished, hidden_name};
use luna_export::SECTOR_BYTES;
use rustix::fs::{Mode, OFlags};
use serde::Serialize;
use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// One file after a restore.
#[derive(Debug, Serialize)]
pub struct RestoredFile {
    /// Where it is.
    #[serde(serialize_with = "lossy_path")]
    pub path: PathBuf,
    /// `false` if it already had the right content.
    pub created: bool,
}

/// The newest backup, the one with the name `at`, or the last one up to that time.
pub fn choose<'a>(set: &'a BackupSet, at: Option<&str>) -> Result<&'a Manifest> {
    let Some(at) = at else {
        if let Some(unreadable) = set.unreadable.last().filter(|_| set.is_newest_unreadable()) {
            bail!("{unreadable}; that may be the newest backup, so choose one with --at");
        }
        return set.backups.last().context("there is no backup");
    };
    if let Some(named) = set.backups.iter().find(|backup| backup.name == at) {
        return Ok(named);
    }
    let limit = parse_local(at).with_context(|| format!("'{}' is neither a backup nor a time such as '2026-12-27 11:30'", escaped(at)))?;
    let is_earlier = |backup: &&Manifest| backup.time_ms / 1000 <= limit.as_second();
    let count = set.backups.iter().take_while(is_earlier).count();
    if let Some(other) = set.backups[count..].iter().rfind(is_earlier) {
        bail!(
            "the clock was wrong for {} or for {}; give --at the name of a backup instead of a time",
            set.backups[count].name,
            other.name
        );
    }
    let earlier = set.backups[..count].last();
    earlier.with_context(|| format!("there is no backup from before {}", from_unix_ms(limit.as_millisecond()).unwrap_or_default()))
}

/// The name of the backup whose restore into this directory has not finished.
fn unfinished(set: &BackupSet, into: &Path) -> Option<String> {
    RestoreMark::of(set.backups.last()?, into)?.read()
}

/// Like [`choose`], but only the name of another backup overrides the choice of an interrupted restore.
pub fn choose_or_resume<'a>(set: &'a BackupSet, at: Option<&str>, into: &Path) -> Result<&'a Manifest> {
    let named = |name: &str| set.backups.iter().find(|backup| backup.name == name);
    let Some(name) = unfinished(set, into).filter(|_| at.and_then(named).is_none()) else { return choose(set, at) };
    let shown = escaped(&name);
    let begun = named(&name)
        .with_context(|| format!("a restore of {shown} has begun, but that backup is not here; give --at the name of another one"))?;
    if at.is_some() {
        let chosen = &choose(set, at)?.name;
        ensure!(*chosen == name, "a restore of {shown} has begun, but --at now means {chosen}; give --at one of these names");
    }
    progress::notice(format!("continuing the interrupted restore of the backup {name}"));
    Ok(begun)
}

/// The VMs that need files of others come last, so that each disk gets the content of its own backup.
pub fn sort_for_restore(sets: &mut [BackupSet]) {
    sets.sort_by_key(|set| set.backups.last().map(|newest| newest.files.iter().filter(|file| file.role == Role::Dependency).count()));
}

/// Restores one backup, and ends its [`holds::hold_for_restore`]. With `accepts_damage`, a wrong checksum is only a warning.
pub fn restore(set: &BackupSet, backup: &Manifest, into: &Path, accepts_damage: bool) -> Result<Vec<RestoredFile>> {
    let restored = restore_held(set, backup, into, accepts_damage);
    holds::end_restores(set, into, unfinished(set, into).as_deref());
    restored
}

fn restore_held(set: &BackupSet, backup: &Manifest, into: &Path, accepts_damage: bool) -> Result<Vec<RestoredFile>> {
    if let Some(Err(error)) = verify::verify(set, std::slice::from_ref(backup))?.pop() {
        ensure!(accepts_damage, "{}; choose another backup with --at, or accept damaged data with --force", one_line(&error));
        progress::warn(one_line(&error));
    }
    fs::create_dir_all(into).with_context(|| format!("cannot create {}", escaped(into)))?;
    let into = into.canonicalize()?;
    let mut restored = Vec::new();
    for file in &backup.files {
        let path = into.join(&file.path);
        // Whoever can write to the share has chosen this path. A policy in Luna's own directory would make root run its commands.
        ensure!(!file.path.split('/').any(|name| name == STORE_DIRECTORY), "{} would be among Luna's own files", escaped(&path));
        if let Some(link) = path.ancestors().find(|above| above.is_symlink()) {
            bail!("{} is a symbolic link; choose another directory with --into", escaped(link));
        }
        let existing = path.symlink_metadata().ok();
        if let Some(existing) = &existing {
            let is_equal =
                existing.is_file() && existing.len() == file.size && qemu_img::is_equal(&set.top_of(file), file.chain.len(), &path)?;
            ensure!(is_equal, "{} exists with other content; stop its VM and move it away, or choose another --into", escaped(&path));
        }
        restored.push(RestoredFile { path, created: existing.is_none() });
    }
    let mark = RestoreMark::of(backup, &into);
    let was_begun = mark.as_ref().and_then(RestoreMark::read).is_some();
    if let Some(mark) = mark.as_ref().filter(|_| restored.iter().any(|target| target.created)) {
        create_directories(backup, &into, &mark.relative_path)?;
        mark.set(backup)?;
    }
    let mut new_files = backup.files.iter().zip(&restored).filter(|(_, target)| target.created);
    let created = new_files.clone().try_for_each(|(file, target)| {
        create_directories(backup, &into, &file.path)
            .and_then(|()| create(&set.top_of(file), file, &target.path))
            .with_context(|| format!("cannot restore {}", escaped(&target.path)))
    });
    // A failure that has changed nothing must not stop the jobs of the disks that are already there.
    let is_partial = created.is_err() && (was_begun || new_files.any(|(_, target)| target.path.try_exists().unwrap_or(true)));
    created.and(mark.filter(|_| !is_partial).as_ref().map_or(Ok(()), RestoreMark::clear))?;
    warn_of_other_references(&restored);
    Ok(restored)
}

fn create_directories(backup: &Manifest, into: &Path, file: &str) -> Result<()> {
    for relative in file.match_indices('/').map(|(end, _)| &file[..end]).filter(|relative| !into.join(relative).exists()) {
        let directory = into.join(relative);
        DirBuilder::new().mode(0o700).create(&directory)?;
        let opened = File::from(rustix::fs::open(&directory, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?);
        backup.directories.get(relative).map_or(Ok(()), |rights| rights.apply(&opened))?;
        sync_directory(dir_of(&directory))?;
    }
    Ok(())
}

fn create(export: &Path, file: &SavedFile, path: &Path) -> Result<()> {
    let directory = dir_of(path);
    remove_left([directory].into_iter());
    let hidden = directory.join(hidden_name());
    let mut new = Unfinished::create(hidden, 0o600)?.context("another command has removed its temporary file; try again")?;
    new.file.set_len(file.size.checked_next_multiple_of(SECTOR_BYTES).context("its size is invalid")?)?;
    qemu_img::convert(export, file.chain.len(), &new.file)?;
    new.file.set_len(file.size)?;
    file.rights.apply(&new.file)?;
    new.file.sync_all()?;
    new.rename(path)?;
    sync_directory(directory)?;
    Unfinished::keep(vec![new]);
    Ok(())
}

/// An absolute name in a header still leads to the original location.
fn warn_of_other_references(restored: &[RestoredFile]) {
    for RestoredFile { path, .. } in restored {
        for name in references(path, path).unwrap_or_default() {
            if restored.iter().all(|other| other.path != resolve_reference(path, &name)) {
                let advice = if data_files(path).is_ok_and(|written| written.contains(&name)) {
                    "a VM would write to that file, so change that path in the header before you start it"
                } else {
                    "check that file, or change the name with 'qemu-img rebase -u'"
                };
                progress::warn(format!("{} refers to {}, which is not one of the restored files; {advice}", escaped(path), escaped(&name)));
            }
        }
    }
}
